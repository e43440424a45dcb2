"""The status of a message by its id: its progress, its result, why it is dead, and its cancellation."""

import asyncio
from typing import Any

import msgspec
import pytest

from raftq.api.http.responses import JSON as JSON_TYPE
from raftq.api.http.responses import MSGPACK
from raftq.queues.commands import RevokeToken
from raftq.replication.replica import DiskReserve
from tests.api.conftest import Client
from tests.api.streams.stream_handler_helpers import JSON, opener
from tests.api.token_helpers import bearer

JOBS = "/v1/queues/jobs"

each_way = pytest.mark.parametrize("way", ["route", "stream", "transaction"])


@pytest.fixture
async def client(client: Client) -> Client:
    assert (await client("PUT", JOBS, {"result_seconds": 60})).json["result_seconds"] == 60
    return client


async def ack(client: Client, way: str, *messages: Any, **fields: Any) -> Any:
    given = {"queue": "jobs", "receipts": [message["receipt"] for message in messages], **fields}
    if way == "stream":
        async with opener(JSON) as connect:
            return (await (await connect(client)).ask({"op": "ack", **given}))[0]
    if way == "transaction":
        return (await client("POST", "/v1/transactions", {"operations": [{"ack": given}]})).json
    del given["queue"]
    return (await client("POST", f"{JOBS}/ack", given)).json


async def status(client: Client, message: str, query: str = "?wait=0") -> Any:
    reply = await client("GET", f"{JOBS}/messages/{message}{query}")
    assert reply.status == 200, reply
    return reply.json


@each_way
async def test_an_acked_message_has_its_result(client: Client, way: str) -> None:
    first, second, third = await client.enqueue("a", "b", "c")
    one, two, three = await client.lease(max=3)
    await ack(client, way, two, one, results=[{"pages": 3}, None])
    await ack(client, way, three)
    found = [await status(client, message) for message in (first, second, third)]
    assert [(one["state"], one["result"]) for one in found] == [
        ("acked", None),
        ("acked", {"pages": 3}),
        ("acked", None),
    ]
    assert found[0].keys() == {"id", "state", "result", "ended_at_ms", "deliveries", "failures", "enqueued_at_ms"}


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["ack", "reject", "reject and ack the dead letter"])
@pytest.mark.parametrize("runs", [[1], [3], [13], [2, 1], [12, 3], [3, 12], [12, 12, 12]])
async def test_a_finished_job_has_the_counts_and_enqueue_time_of_its_last_lease(
    client: Client, runs: list[int], end: str
) -> None:
    """runs: the number of deliveries before each redrive, and after the last."""
    await client("PATCH", JOBS, {"dead_letter_queue": "dead"})
    [first] = await client.enqueue("a")
    for number, deliveries in enumerate(runs, 1):
        for left in reversed(range(deliveries - 1)):
            settlement = {"receipts": [(await client.lease())[0]["receipt"]], "delay_seconds": 0}
            await client("POST", f"{JOBS}/{'nack' if left in (0, 2) else 'release'}", settlement)
        [leased] = await client.lease()
        running = await status(client, first)
        client.replica.clock_ms += 5
        is_last = number == len(runs)
        await client(
            "POST", f"{JOBS}/{'ack' if is_last and end == 'ack' else 'reject'}", {"receipts": [leased["receipt"]]}
        )
        if not is_last:
            [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
            await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]]})
    if end.endswith("dead letter"):
        await client("POST", "/v1/queues/dead/ack", {"receipts": [(await client.lease("dead"))[0]["receipt"]]})

    ended = await status(client, first)
    assert ended["state"] == ("acked" if end == "ack" else "dead")
    assert (ended["deliveries"], ended["enqueued_at_ms"]) == (runs[-1], running["enqueued_at_ms"])
    assert ended["failures"] == running["failures"] == min(runs[-1] // 2, 2)


async def test_without_wait_a_message_that_left_its_queue_is_unknown(client: Client) -> None:
    """Clients of released versions poll without `wait` until they get 404, and know no other states."""
    done, dead = await client.enqueue("a", "b")
    await client("PATCH", JOBS, {"dead_letter_queue": "dead"})
    assert (await status(client, done, ""))["state"] == "ready"
    one, two = await client.lease(max=2)
    await ack(client, "route", one)
    await client("POST", f"{JOBS}/reject", {"receipts": [two["receipt"]]})
    for message in (done, dead):
        reply = await client("GET", f"{JOBS}/messages/{message}")
        assert (reply.status, "?wait=0" in reply.json["detail"]) == (404, True)


async def test_a_request_for_the_end_of_a_message_gets_no_advice_to_ask_so(client: Client) -> None:
    reply = await client("GET", f"{JOBS}/messages/1-0-99?wait=0")
    assert (reply.status, "?wait=0" in reply.json["detail"]) == (404, False)


async def test_acks_with_results_in_one_frame_of_a_stream_share_a_command(client: Client) -> None:
    ids = await client.enqueue("a", "b", "c")
    messages = await client.lease(max=3)
    before = len(client.replica.applied)
    async with opener(JSON) as connect:
        frame = [
            {"op": "ack", "queue": "jobs", "id": at, "receipts": [one["receipt"]], "results": [at]}
            for at, one in enumerate(messages)
        ]
        answers = await (await connect(client)).ask(*frame)
    assert len(answers) == 3
    assert len(client.replica.applied) == before + 1
    assert [(await status(client, one))["result"] for one in ids] == [0, 1, 2]


@pytest.mark.parametrize("way", ["route", "stream"])
async def test_while_a_disk_is_almost_full_acks_succeed_without_their_large_results(
    client: Client, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """Otherwise the work would be done again and again, and results would keep the disk full."""
    ids = await client.enqueue("a", "b")
    leased = await client.lease(max=2)
    propose = client.replica.propose

    def without_room(command: Any, *given: Any) -> Any:
        if command.needs_disk_space():
            raise DiskReserve("n1 has little free disk")
        return propose(command, *given)

    monkeypatch.setattr(client.replica, "propose", without_room)
    answer = await ack(client, way, *leased, results=["x" * 60_000, 7])
    answer = answer.get("answer", answer)
    assert [one["status"] for one in answer["results"]] == ["done", "done"]
    large, small = [await status(client, one) for one in ids]
    assert (large["state"], large["result"], large["reason"]) == (
        "acked",
        None,
        "the job has succeeded, but the result was not kept: a disk was almost full",
    )
    assert (small["result"], "reason" in small) == (7, False)


@pytest.mark.parametrize("way", ["route", "stream"])
async def test_an_outcome_says_that_its_worker_has_dropped_the_result(client: Client, way: str) -> None:
    ids = await client.enqueue("a", "b")
    dropped, plain = await client.lease(max=2)
    await ack(client, way, dropped, results_dropped=True)
    await ack(client, way, plain)

    first, second = [await status(client, one) for one in ids]
    assert (first["state"], first["result"]) == ("acked", None)
    assert first["reason"].startswith("the job has succeeded")
    assert "reason" not in second


async def test_results_in_msgpack_are_read_in_both_formats(client: Client) -> None:
    [message] = await client.enqueue("a")
    [leased] = await client.lease()
    data = msgspec.msgpack.encode({"receipts": [leased["receipt"]], "results": [{"é": 1.5}]})
    assert (await client("POST", f"{JOBS}/ack", data=data, headers={"Content-Type": MSGPACK})).status == 200
    for accept, read in ((JSON_TYPE, "json"), (MSGPACK, "msgpack")):
        reply = await client("GET", f"{JOBS}/messages/{message}?wait=0", headers={"Accept": accept})
        assert getattr(reply, read)["result"] == {"é": 1.5}


@pytest.mark.parametrize(
    ("results", "field"),
    [([1, 2], "results"), ([], "results"), (["x" * 65_536], "results[0]"), ([[[[]] * 70] * 70], "")],
)
async def test_wrong_results_are_refused_and_the_message_stays_leased(
    client: Client, results: list[Any], field: str
) -> None:
    [message] = await client.enqueue("a")
    answer = await ack(client, "route", *await client.lease(), results=results)
    if not field:  # wide, but not deep
        assert answer["results"][0]["status"] == "done"
        return
    assert answer["field"] == field
    assert answer["detail"].startswith(field)
    assert (await status(client, message))["state"] == "leased"


async def test_a_request_waits_until_the_message_has_ended(client: Client) -> None:
    [message] = await client.enqueue("a")
    waiting = asyncio.ensure_future(status(client, message, "?wait=30"))
    while not client.node.api.shared.completions._waiting:
        await asyncio.sleep(0)
    await ack(client, "route", *await client.lease(), results=["done"])
    assert (await waiting)["result"] == "done"
    assert (await status(client, message, "?wait=30"))["result"] == "done"
    assert not client.node.api.shared.completions._waiting


async def test_after_its_time_a_wait_answers_with_the_present_state(client: Client) -> None:
    [message] = await client.enqueue("a")
    found = await status(client, message, "?wait=10ms")
    assert (found["state"], found["body"], found["progress"], found["cancelled"]) == ("ready", "a", None, False)


async def test_a_waiting_request_holds_no_body_in_memory(client: Client) -> None:
    [message] = await client.enqueue("a" * 200_000)
    waiting = asyncio.ensure_future(status(client, message, "?wait=30"))
    while not client.node.api.shared.completions._waiting:
        await asyncio.sleep(0)
    assert client.node.api.shared.admission.held_bytes.used == 0
    await ack(client, "route", *await client.lease())
    assert (await waiting)["state"] == "acked"


async def test_a_result_is_not_told_to_a_token_that_was_revoked_meanwhile(client: Client) -> None:
    [message] = await client.enqueue("a")
    [leased] = await client.lease()
    client.node.tokens_required = True
    headers = bearer(client, "read:jobs")
    waiting = asyncio.ensure_future(client("GET", f"{JOBS}/messages/{message}?wait=30", headers=headers))
    while not client.node.api.shared.completions._waiting:
        await asyncio.sleep(0)
    [token], _ = client.replica.stale().tokens(9)
    client.replica.apply(RevokeToken(token.id))
    client.node.tokens_required = False
    await ack(client, "route", leased, results=["secret"])
    assert (await waiting).status == 401


async def test_a_wait_never_answers_with_a_message_of_a_new_queue_of_that_name(client: Client) -> None:
    [message] = await client.enqueue("a")
    waiting = asyncio.ensure_future(client("GET", f"{JOBS}/messages/{message}?wait=1"))
    while not client.node.api.shared.completions._waiting:
        await asyncio.sleep(0)
    await client("DELETE", JOBS)
    await client("PUT", JOBS, {"result_seconds": 60})
    await client.enqueue("another message")
    client.node.api.shared.completions.close()  # wakes the waiting request
    reply = await waiting
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (404, "unknown-message")


async def test_a_queue_that_keeps_no_ends_says_so_once_the_message_is_gone(client: Client) -> None:
    [message] = await client.enqueue("a", queue="other")
    assert (await client("GET", f"/v1/queues/other/messages/{message}?wait=10ms")).json["state"] == "ready"
    await client("DELETE", f"/v1/queues/other/messages/{message}")
    reply = await client("GET", f"/v1/queues/other/messages/{message}?wait=10")
    assert reply.status == 404
    assert "result_seconds" in reply.json["detail"]


async def test_a_dead_message_says_why_and_its_first_id_finds_it_after_a_redrive(client: Client) -> None:
    await client("PATCH", JOBS, {"dead_letter_queue": "dead", "max_failures": 1})
    [message] = await client.enqueue("a")
    [leased] = await client.lease()
    await client("POST", f"{JOBS}/nack", {"receipts": [leased["receipt"]], "reason": "no answer"})
    found = await status(client, message, "?wait=30")
    assert (found["state"], found["reason"], found["nack_reason"]) == ("dead", "max_failures", "no answer")
    assert (found["body"], found["dead_letter"]["failures"]) == ("a", 1)
    [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
    await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]]})
    found = await status(client, message)
    assert (found["id"], found["state"], found["body"]) == (message, "ready", "a")
    await ack(client, "route", *await client.lease(), results=[5])
    assert (await status(client, message))["result"] == 5


async def test_an_extension_reports_progress_and_names_cancelled_messages(client: Client) -> None:
    first, second = await client.enqueue("a", "b")
    receipts = [message["receipt"] for message in await client.lease(max=2)]
    answer = (await client("POST", f"{JOBS}/extend", {"receipts": receipts, "progress": {"done": 5}})).json
    assert "cancelled" not in answer
    assert (await status(client, first))["progress"] == {"done": 5}
    assert (await client("POST", f"{JOBS}/messages/{second}/cancel")).json == {"state": "leased"}
    assert (await client("POST", f"{JOBS}/extend", {"receipts": receipts})).json["cancelled"] == [receipts[1]]
    async with opener(JSON) as connect:
        extend = {"op": "extend", "queue": "jobs", "receipts": receipts, "progress": 7}
        [answer] = await (await connect(client)).ask(extend)
    assert answer["cancelled"] == [receipts[1]]
    found = await status(client, second)
    assert (found["state"], found["progress"], found["cancelled"]) == ("leased", 7, True)
    await client("POST", f"{JOBS}/nack", {"receipts": receipts})
    assert (await status(client, second))["reason"] == "cancelled"
    assert (await status(client, first))["state"] == "ready"


async def test_only_a_message_with_a_progress_shows_it_when_it_is_leased_again(client: Client) -> None:
    await client.enqueue("a", "b", "c")
    receipts = [message["receipt"] for message in await client.lease(max=3)]
    await client("POST", f"{JOBS}/extend", {"receipts": receipts[1:2], "progress": {"done": 5}})
    expected = [("a", "left out"), ("b", {"done": 5}), ("c", "left out")]

    async def shown(messages: list[Any]) -> None:
        assert [(one["body"], one.get("progress", "left out")) for one in messages] == expected
        await client("POST", f"{JOBS}/release", {"receipts": [one["receipt"] for one in messages]})

    await client("POST", f"{JOBS}/release", {"receipts": receipts})
    for accept in (JSON_TYPE, MSGPACK):
        reply = await client("POST", f"{JOBS}/lease", {"max": 3}, headers={"Accept": accept})
        await shown((reply.json if accept == JSON_TYPE else reply.msgpack)["messages"])
    async with opener(JSON) as connect:
        [answer] = await (await connect(client)).ask({"op": "lease", "queue": "jobs", "max": 3})
        await shown(answer["messages"])


async def test_a_waiting_message_is_cancelled_at_once(client: Client) -> None:
    [message] = await client.enqueue("a")
    for _ in range(2):
        assert (await client("POST", f"{JOBS}/messages/{message}/cancel")).json == {"state": "dead"}
    assert await client.lease() == []


async def test_a_message_that_is_done_cannot_be_cancelled(client: Client) -> None:
    [message] = await client.enqueue("a")
    await ack(client, "route", *await client.lease())
    assert (await client("POST", f"{JOBS}/messages/{message}/cancel")).status == 409


async def test_a_cancelled_dead_letter_cannot_be_redriven(client: Client) -> None:
    await client("PATCH", JOBS, {"dead_letter_queue": "dead"})
    [message] = await client.enqueue("a")
    [leased] = await client.lease()
    await client("POST", f"{JOBS}/reject", {"receipts": [leased["receipt"]]})
    for _ in range(2):
        assert (await client("POST", f"{JOBS}/messages/{message}/cancel")).json == {"state": "dead"}
    assert (await status(client, message))["reason"] == "cancelled"
    assert (await client("GET", "/v1/queues/dead/messages")).json["messages"] == []


async def test_a_redriven_message_is_cancelled_by_its_first_id(client: Client) -> None:
    await client("PATCH", JOBS, {"dead_letter_queue": "dead"})
    [message] = await client.enqueue("a")
    [leased] = await client.lease()
    await client("POST", f"{JOBS}/reject", {"receipts": [leased["receipt"]]})
    [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
    await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]]})
    assert (await client("POST", f"{JOBS}/messages/{message}/cancel")).json == {"state": "dead"}
    assert (await status(client, message))["reason"] == "cancelled"


async def test_a_queue_forgets_its_option_with_a_put_without_it(client: Client) -> None:
    assert (await client("PATCH", JOBS, {"lease_seconds": 5})).json["result_seconds"] == 60
    assert (await client("PUT", JOBS)).json["result_seconds"] == 60
    assert (await client("GET", "/v1/queues")).json["queues"][0]["result_seconds"] == 60
    assert (await client("PUT", JOBS, {"lease_seconds": 5})).json["result_seconds"] is None


async def test_a_queue_with_a_rate_gives_no_more_messages_in_its_time(client: Client) -> None:
    settings = {"rate_limit": 2, "rate_seconds": 60}
    changed = (await client("PATCH", JOBS, settings)).json
    assert {name: changed[name] for name in settings} == settings
    await client.enqueue("a", "b", "c")
    assert [len(await client.lease(max=3)) for _ in range(2)] == [2, 0]
    changed = (await client("PATCH", JOBS, dict.fromkeys(settings))).json
    assert (changed["rate_limit"], changed["rate_seconds"]) == (None, 1)
    assert len(await client.lease(max=3)) == 1


async def test_a_partitioned_queue_refuses_a_rate(client: Client) -> None:
    reply = await client("PUT", "/v1/queues/many", {"partitions": 2, "rate_limit": 2})
    assert (reply.status, "partitions" in reply.json["detail"]) == (422, True), reply
