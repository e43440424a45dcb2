"""Which worker has leased which messages, as the API shows it."""

import pytest

from raftq.queues.commands import Lease
from raftq.queues.versions import VERSION_MAX
from raftq.replication.commands import SetVersion
from tests.api.conftest import Client

MESSAGES = "/v1/queues/jobs/messages"


@pytest.mark.parametrize("path", ["/v1/queues/jobs/lease", "/q/jobs/take?lease=60"])
async def test_a_leased_message_shows_its_worker_and_since_when(client: Client, path: str) -> None:
    [message_id] = await client.enqueue(1)
    begun_ms = client.replica.clock_ms
    await client("POST", path, headers={"Raftq-Worker": "worker-3"})
    client.replica.clock_ms += 5_000
    [listed] = (await client("GET", f"{MESSAGES}?state=leased")).json["messages"]
    shown = (await client("GET", f"{MESSAGES}/{message_id}")).json
    for message in (listed, shown):
        assert (message["worker"], message["leased_at_ms"]) == ("worker-3", begun_ms)


async def test_a_message_without_a_lease_has_no_worker(client: Client) -> None:
    await client.enqueue(1)
    [message] = (await client("GET", MESSAGES)).json["messages"]
    assert (message["worker"], message["leased_at_ms"]) == (None, None)


@pytest.mark.machine_version(7)
async def test_a_lease_from_before_the_records_of_workers_has_no_worker(client: Client) -> None:
    [message_id] = await client.enqueue(1)
    client.replica.apply(Lease("default/jobs", 1, None))
    client.replica.apply(SetVersion(VERSION_MAX))
    assert (await client("GET", f"{MESSAGES}/{message_id}")).json["worker"] is None
