"""Every way to get a receipt gives it a check, and every way to use a receipt verifies the check."""

import re
from typing import Any

import pytest

from raftq.api.http import identifiers
from raftq.queues import commands, keys, versions
from raftq.queues.replies import Leased, LeasedRange
from raftq.replication.commands import SetVersion
from raftq.requests import RECEIPT_PATTERN
from tests.api.conftest import Client, Serve
from tests.api.lagging_follower import Lag
from tests.api.routes.messages.helpers import proposed, swap_leased_messages
from tests.api.streams.stream_handler_helpers import opener
from tests.support.waiting import until

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client(serve: Serve) -> Client:
    client = await serve()
    await client.enqueue("a", "b")
    return client


async def lease_by(client: Client, way: str) -> str:
    """Lease one message, and return its receipt."""
    if way == "curl":
        return (await client("POST", "/q/jobs/take?lease=30")).headers["Raftq-Receipt"]
    if way == "push":
        async with opener() as connect:
            stream = await connect(client)
            await stream.ask({"op": "subscribe", "queue": "jobs", "credit": 1})
            await until(lambda: stream.pushed)
            return str(stream.pushed[0]["receipt"])
    if way == "msgpack":
        reply = await client("POST", f"{JOBS}/lease", {}, headers={"Accept": "application/msgpack"})
        return str(reply.msgpack["messages"][0]["receipt"])
    if way == "retry":
        await client.lease(request_id="r")
    return str((await client.lease(request_id="r"))[0]["receipt"])


async def ack_by(client: Client, way: str, receipt: str) -> bool:
    """Ack the receipt, and return whether that succeeded."""
    fields: dict[str, Any] = {"receipts": [receipt]}
    if way == "curl":
        return (await client("POST", f"/q/jobs/ack/{receipt}")).status < 300
    if way == "transaction":
        reply = await client("POST", "/v1/transactions", {"operations": [{"ack": {"queue": "jobs", **fields}}]})
        assert receipt in reply.data.decode()
        return reply.status == 200
    if way == "stream":
        async with opener() as connect:
            [response] = await (await connect(client)).ask({"op": "ack", "queue": "jobs", **fields})
    else:
        response = (await client("POST", f"{JOBS}/ack", fields | ({"results": [1]} if way == "result" else {}))).json
    assert response["results"][0]["receipt"] == receipt
    return bool(response["results"][0]["status"] == "done")


ACK_WAYS = ["json", "result", "stream", "curl", "transaction"]


@pytest.mark.sweep
@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize(
    ("lease", "ack"), list(zip(["json", "msgpack", "push", "curl", "retry"], ACK_WAYS, strict=True))
)
async def test_an_ack_removes_only_the_message_that_its_worker_received(
    client: Client, lease: str, ack: str, is_damaged: bool
) -> None:
    receipt = await lease_by(client, lease)
    await client.lease()
    if is_damaged:
        swap_leased_messages(client.replica)
    assert await ack_by(client, ack, receipt) is not is_damaged
    assert client.replica.stale().queue("default/jobs").leased == 1 + is_damaged  # type: ignore[union-attr]


@pytest.mark.machine_version(versions.RECEIPT_CHECKS - 1)
async def test_receipts_from_before_the_upgrade_stay_valid_next_to_checked_ones(serve: Serve) -> None:
    client = await serve()
    await client.enqueue("a", "b", "c")
    old = client.replica.apply(commands.Lease("default/jobs", 1, None)).reply
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    new = await client.lease(max=2)
    receipts = [new[1]["receipt"], f"{old.queue_number}.{old.lease_id}.0", new[0]["receipt"]]
    assert [receipt.startswith(f"{old.queue_number}.") for receipt in receipts] == [False, True, False]
    assert [old.lease_id, *(message["fence"] for message in new)] == [1, 2, 2]
    reply = await client("POST", f"{JOBS}/ack", {"receipts": receipts, "request_id": "r"})
    assert reply.json["results"] == [{"receipt": receipt, "status": "done"} for receipt in receipts]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["json", "stream", "transaction"])
async def test_a_follower_that_has_not_applied_the_upgrade_accepts_a_check(
    client: Client, serve: Serve, way: str
) -> None:
    follower = await serve()
    follower.session.headers["Raftq-Forward"] = "proxy"
    Lag(follower.node, client.node)
    assert await ack_by(follower, way, await lease_by(client, "json"))
    assert "CheckedSlots" in repr(proposed(client, commands.QueueCommand)[-1])


def test_the_longest_receipt_matches_the_published_pattern() -> None:
    for first in range(1, 200):
        leased = Leased(keys.QUEUE_MAX, 2**53, [LeasedRange(0, first, 1_000, 1, 0)], 0)
        receipt = f"{identifiers.receipt_prefix(leased)}.999"
        assert re.match(RECEIPT_PATTERN, receipt)
        [(number, [lease])] = identifiers.parse_receipts([receipt]).items()
        assert (number, identifiers.original_receipts(number, lease)) == (keys.QUEUE_MAX, [receipt])
