"""Which worker has leased which messages, as the API shows it."""

from __future__ import annotations

import pytest

from raftq.queues.commands import Lease, LeaseBy
from raftq.replication.commands import SetVersion
from tests.api.conftest import Client

MESSAGES = "/v1/queues/jobs/messages"


@pytest.fixture
def eight(client: Client) -> Client:
    client.replica.apply(SetVersion(8))
    return client


@pytest.mark.parametrize("path", ["/v1/queues/jobs/lease", "/q/jobs/take?lease=60"])
async def test_a_leased_message_shows_its_worker_and_since_when(eight: Client, path: str) -> None:
    [message_id] = await eight.enqueue(1)
    begun_ms = eight.replica.clock_ms
    await eight("POST", path, headers={"Raftq-Worker": "worker-3"})
    eight.replica.clock_ms += 5_000
    [listed] = (await eight("GET", f"{MESSAGES}?state=leased")).json["messages"]
    shown = (await eight("GET", f"{MESSAGES}/{message_id}")).json
    for message in (listed, shown):
        assert (message["worker"], message["leased_at_ms"]) == ("worker-3", begun_ms)


async def test_a_message_without_a_lease_has_no_worker(eight: Client) -> None:
    await eight.enqueue(1)
    [message] = (await eight("GET", MESSAGES)).json["messages"]
    assert (message["worker"], message["leased_at_ms"]) == (None, None)


async def test_no_worker_is_kept_while_older_nodes_are_in_the_cluster(client: Client) -> None:
    """Older nodes would exit on the newer lease command that records the worker."""
    client.replica.apply(SetVersion(7))
    [message_id] = await client.enqueue(1)
    await client.lease()
    assert [type(one) for one in client.replica.applied if isinstance(one, Lease)] == [Lease]
    assert (await client("GET", f"{MESSAGES}/{message_id}")).json["worker"] is None
    client.replica.apply(SetVersion(8))
    await client.enqueue(2)
    await client.lease()
    assert type(client.replica.applied[-1]) is LeaseBy
