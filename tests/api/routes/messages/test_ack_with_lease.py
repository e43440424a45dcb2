import asyncio

import msgspec
import pytest

from raftq.api.coalescing.job_rounds import JobRounds
from raftq.api.interfaces import Limits
from raftq.queues import commands
from raftq.replication.replica import OutcomeUnknown, Overloaded
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import LEASE, proposed
from tests.support.waiting import until


@pytest.fixture(autouse=True, params=["alone", "in a round"])
def path(request, monkeypatch):
    if request.param == "in a round":
        monkeypatch.setattr(JobRounds, "is_crowded", property(lambda _: True, lambda *_: None), raising=False)


async def leased_receipts(client: Client, *bodies, count=1) -> list[str]:
    await client.enqueue(*bodies)
    return [(await client.lease())[0]["receipt"] for _ in range(count)]


def done(*receipts) -> list[dict[str, str]]:
    return [{"receipt": receipt, "status": "done"} for receipt in receipts]


def bodies(reply) -> list[str]:
    return [message["body"] for message in reply.json["messages"]]


def queue(client: Client):
    return client.replica.stale().queue("default/jobs")


def refuse_once(client: Client, kind: type, error: Exception, *, applies=False) -> None:
    """Make the next command of this type fail with `error`. A request whose round is refused proposes it again."""
    replica, propose = client.replica, client.replica.propose

    def failing(command, *sender):
        if not isinstance(command, kind):
            return propose(command, *sender)
        if isinstance(error, OutcomeUnknown) or not isinstance(command, commands.AckSingles | commands.LeaseSingles):
            replica.propose = propose
        if applies:
            replica.apply(command)
        future = asyncio.get_running_loop().create_future()
        future.set_exception(error)
        return future

    replica.propose = failing


@pytest.mark.sweep
@pytest.mark.parametrize("settings", [{}, {"max_leased": 1}, {"partitions": 2}, {"partitions": 2, "max_leased": 1}])
async def test_one_request_acks_a_job_and_leases_the_next_and_can_be_repeated(client: Client, settings) -> None:
    await client("PUT", "/v1/queues/jobs", settings)
    [receipt] = await leased_receipts(client, "a", "a")
    request = {"ack": [receipt], "request_id": "r"}
    first = await client("POST", LEASE, request)
    assert (first.json["acked"], bodies(first)) == (done(receipt), ["a"])
    assert (await client("POST", LEASE, request)).json == first.json
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [first.json["messages"][0]["receipt"]]})
    repeated = await client("POST", LEASE, request)
    assert (repeated.json["acked"], bodies(repeated)) == (done(receipt), [])


async def test_both_commands_are_proposed_before_either_is_committed(client: Client) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    client.replica.gate = asyncio.Event()
    request = asyncio.ensure_future(client.lease(ack=[receipt]))
    await until(lambda: len(client.replica.withheld) == 2)
    client.replica.gate.set()
    assert len(await request) == 1


async def test_the_ack_does_not_wait_for_the_next_message(client: Client) -> None:
    [receipt] = await leased_receipts(client, "a")
    poll = asyncio.ensure_future(client("POST", LEASE, {"ack": [receipt], "wait_seconds": 20}))
    await until(lambda: queue(client).acked == 1)
    assert not poll.done()
    await client.enqueue("b")
    assert ((await poll).json["acked"], bodies(await poll)) == (done(receipt), ["b"])


async def test_receipts_that_are_gone_repeated_or_foreign_do_not_prevent_the_lease(client: Client) -> None:
    first, second, released = await leased_receipts(client, "a", "b", "c", count=3)
    await client("POST", "/v1/queues/jobs/release", {"receipts": [released]})
    reply = await client("POST", LEASE, {"ack": [second, "99.1.0", released, first, second], "request_id": "r"})
    assert [result["status"] for result in reply.json["acked"]] == ["done", "gone", "gone", "done", "done"]
    assert bodies(reply) == ["c"]


async def test_the_id_of_an_empty_poll_can_ack_other_receipts(client: Client) -> None:
    for receipt in await leased_receipts(client, "a", "b", count=2):
        assert (await client("POST", LEASE, {"ack": [receipt], "request_id": "r"})).json["acked"] == done(receipt)
    assert queue(client).acked == 2


async def test_a_repetition_reports_the_ack_long_after_the_deadline(client: Client) -> None:
    [receipt] = await leased_receipts(client, "a")
    request = {"ack": [receipt], "request_id": "r", "request_seconds": 3600}
    await client("POST", LEASE, request)
    client.replica.later(3000)
    assert (await client("POST", LEASE, request)).json["acked"] == done(receipt)


@pytest.mark.parametrize(("fields", "field"), [({"ack": ["1-0-1"]}, "ack[1]"), ({"ack": [], "max": 0}, "max")])
async def test_an_invalid_request_neither_acks_nor_leases(client: Client, fields, field) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    reply = await client("POST", LEASE, fields | {"ack": [receipt, *fields["ack"]]})
    assert (reply.status, reply.json["field"]) == (422, field)
    assert (queue(client).leased, queue(client).ready) == (1, 1)


async def test_an_empty_list_acks_nothing(client: Client) -> None:
    await client.enqueue("a")
    assert "acked" not in (await client("POST", LEASE, {"ack": []})).json


async def test_msgpack_responses_report_the_ack(client: Client) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    headers = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
    reply = await client("POST", LEASE, data=msgspec.msgpack.encode({"ack": [receipt]}), headers=headers)
    assert reply.msgpack["acked"] == done(receipt)


@pytest.mark.parametrize(
    ("error", "status", "applied"), [(Overloaded(), 429, "no"), (OutcomeUnknown(), 503, "unknown")]
)
async def test_a_failed_lease_reports_the_ack_separately(client: Client, error, status, applied) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    refuse_once(client, commands.Lease, error)
    reply = await client("POST", LEASE, {"ack": [receipt]})
    assert (reply.status, reply.json["applied"], reply.json["acked"]) == (status, applied, done(receipt))


async def test_a_poll_that_may_not_wait_still_acks(serve: Serve) -> None:
    client = await serve(Limits(waits=1))
    [receipt] = await leased_receipts(client, "a")
    assert client.node.api.shared.admission.long_polls.try_acquire("127.0.0.1")
    reply = await client("POST", LEASE, {"ack": [receipt], "wait_seconds": 5})
    assert (reply.status, reply.json["acked"], queue(client).acked) == (429, done(receipt), 1)


async def test_an_ack_with_an_unknown_outcome_is_reported_as_unknown_even_if_the_lease_is_refused(client) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    refuse_once(client, commands.Lease, Overloaded())
    refuse_once(client, commands.Ack, OutcomeUnknown(), applies=True)
    reply = await client("POST", LEASE, {"ack": [receipt]})
    assert (reply.status, reply.json["applied"], "acked" in reply.json) == (503, "unknown", False)


@pytest.mark.parametrize("request_id", [None, "r"])
async def test_a_failed_ack_strands_no_leased_message(client: Client, request_id) -> None:
    [receipt] = await leased_receipts(client, "a", "b")
    refuse_once(client, commands.Ack, Overloaded())
    request = {"ack": [receipt], "request_id": request_id}
    assert (await client("POST", LEASE, request)).json["applied"] == "unknown"
    repeated = await client("POST", LEASE, request)
    assert (repeated.json["acked"], bodies(repeated)) == (done(receipt), ["b"])
    assert len(proposed(client, commands.Release)) == (request_id is None)


async def test_a_redirect_during_the_wait_reports_the_ack(client: Client) -> None:
    [receipt] = await leased_receipts(client, "a")
    request = asyncio.create_task(client("POST", LEASE, {"ack": [receipt], "wait_seconds": 30}))
    await until(client.node.api.shared.waiters.waiting)
    client.node.follow("http://127.0.0.1:1")
    client.node.api.shared.waiters.wake_all()
    reply = await request
    assert (reply.status, reply.json["acked"]) == (307, done(receipt))
    assert reply.headers["Location"] == f"http://127.0.0.1:1{LEASE}"


async def test_under_max_leased_a_waiting_worker_gets_the_lease_that_the_ack_frees(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1})
    [receipt] = await leased_receipts(client, "a", "b")
    poll = asyncio.create_task(client("POST", LEASE, {"wait_seconds": 30}))
    await until(client.node.api.shared.waiters.waiting)
    reply = await client("POST", LEASE, {"ack": [receipt]})
    assert (bodies(reply), reply.json["acked"]) == ([], done(receipt))
    assert bodies(await poll) == ["b"]
