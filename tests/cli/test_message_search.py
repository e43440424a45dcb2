"""`raftq messages find` searches the archives of all nodes, or says that it could not."""

# ruff: noqa: F811 - imported fixtures

import msgspec
import pytest

from raftq import AsyncClient
from raftq.client.models import ClusterNode
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture


@pytest.mark.sweep
@pytest.mark.parametrize("responds", [True, False])
async def test_a_queue_that_only_another_node_has_archived_is_searched_or_the_gap_is_named(site, monkeypatch, responds):
    await site.client.ack("jobs", await site.lease(group="ada"))
    get, members = AsyncClient._get, await site.client.cluster()
    members.nodes.append(ClusterNode(id="other", api_url=""))

    async def with_other_node(client, path, kind, consistency="linearizable", **query):
        found = members if path == "/v1/cluster" else await get(client, path, kind, consistency, **query)
        if path != "/v1/archive":
            return found
        is_other = consistency == "stale" and responds
        return msgspec.structs.replace(found, **{"node": "other"} if is_other else {"queues": []})

    monkeypatch.setattr(AsyncClient, "_get", with_other_node)
    monkeypatch.setattr(AsyncClient, "cluster", lambda client: with_other_node(client, "/v1/cluster", None))
    ended = await site.raftq("messages", "find", "--group", "ada")
    assert ("acked" in ended.out, "the archive of other could not be listed" in ended.error) == (responds, not responds)


@pytest.mark.parametrize(
    ("grants", "warns"), [("consume:*", True), ("admin:* read:jobs", True), ("admin:* consume:*", False)]
)
async def test_a_search_warns_if_its_token_hides_queues_or_archives(site, monkeypatch, grants, warns):
    read = AsyncClient.read
    token = {"grants": [dict(zip(("scope", "names"), grant.split(":"), strict=True)) for grant in grants.split()]}

    async def with_token(client, path, *arguments, **options):
        return {"token": token} if path == "/v1/token" else await read(client, path, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "read", with_token)
    ended = await site.raftq("messages", "find", "ada")
    assert "no message has the text ada" in ended.error
    assert ("the search may be incomplete" in ended.error) == warns
