"""How many requests the plan of `raftq apply` needs. A CI runner may be far from the cluster."""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import IMPATIENT, Node

QUEUES = ("mails", "orders", "reports")


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url, patience=IMPATIENT) as client:
        yield client


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Path -> how often a client has read it."""
    counts = Counter[str]()
    get = AsyncClient._get

    async def counting_get(self: AsyncClient, path: str, *arguments: Any, **query: Any) -> Any:
        counts[path] += 1
        return await get(self, path, *arguments, **query)

    monkeypatch.setattr(AsyncClient, "_get", counting_get)
    return counts


async def plan_for_all(raftq: Raftq, settings: str) -> dict[str, Any]:
    """Return the change of each queue, if the file gives all of them these settings."""
    tables = "".join(f"[queues.{queue}]\n{settings}\n" for queue in QUEUES)
    (raftq.folder / "queues.toml").write_text(f'name = "shop"\n{tables}')
    planned = await raftq("apply", "queues.toml", "--dry-run", "--json")
    return {change["name"]: change for change in planned.json["changes"] + planned.json["adoptions"]}


async def test_each_queue_is_planned_by_its_own_limits(raftq: Raftq, client: AsyncClient) -> None:
    await client.queue("mails").define(result_seconds=60)
    await client.queue("orders").define()
    await client._raise_limits("orders", {"result_seconds": 60})

    named = await plan_for_all(raftq, "result_seconds = 60")
    assert {name: change["action"] for name, change in named.items()} == {"orders": "adopt", "reports": "create"}
    reset = await plan_for_all(raftq, 'result_seconds = "default"')
    assert {name: change["action"] for name, change in reset.items()} == {"mails": "change", "reports": "create"}


@pytest.mark.sweep
@pytest.mark.parametrize("value", ["60", '"default"'])
async def test_the_limits_of_a_queue_are_read_once(
    raftq: Raftq, client: AsyncClient, reads: Counter[str], value: str
) -> None:
    for queue in QUEUES:
        await client.queue(queue).define(result_seconds=60)

    await plan_for_all(raftq, f"result_seconds = {value}")
    assert [reads[f"/v1/queues/{queue}/limits"] for queue in QUEUES] == [1, 1, 1]
