import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, get_args

import aiohttp
import msgspec
import pytest
from aiohttp import WSMsgType
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftq.api.http import token_format
from raftq.api.http.problems import Problem
from raftq.api.interfaces import Limits
from raftq.api.state.loop_throttle import run_at_once
from raftq.api.streams import coalescing, subscriptions, websocket
from raftq.api.streams.frames import FORMATS, InvalidOperation, Settlement
from raftq.api.streams.stream_handler import Stream as ServedStream
from raftq.queues import commands
from raftq.replication.commands import Void
from raftq.replication.replica import Committed, NotLeader, OutcomeUnknown, Overloaded, ReplicaError
from tests.api.conftest import Client, Serve
from tests.api.fake_node import LocalReplica
from tests.api.routes.messages.helpers import proposed
from tests.api.streams.stream_handler_helpers import JSON, MSGPACK, Open, opener, put, settle, take
from tests.support.waiting import until


@pytest.fixture(params=[JSON, MSGPACK])
async def either(request: pytest.FixtureRequest) -> AsyncIterator[Open]:
    async with opener(request.param) as found:
        yield found


@pytest.fixture
async def connect() -> AsyncIterator[Open]:
    async with opener() as found:
        yield found


async def test_messages_of_streams_count_for_the_program_that_sent_them(client: Client, either: Open) -> None:
    await (await either(client)).ask(put("a"), put("b"))
    [found] = (await client("GET", "/v1/producers")).json["producers"]
    assert found["messages"] == 2


async def test_operations_get_the_same_answers_as_their_routes(client: Client, either: Open) -> None:
    stream = await either(client)
    one, two = await stream.ask(put("a"), put({"x": [1, 2]}, attributes={"k": 1}, priority=3))
    assert one == {"messages": [{"id": "1-0-1", "duplicate": False}], "index": one["index"]}
    assert two["messages"][0]["id"] == "1-3-2"
    [many] = await stream.ask({"op": "enqueue", "queue": "jobs", "messages": [{"body": 1}, {"body": 2}]})
    assert [message["id"] for message in many["messages"]] == ["1-0-3", "1-0-4"]
    [leased] = await stream.ask(take(max=10, lease_seconds=5))
    messages = leased["messages"]
    assert [message["body"] for message in messages] == [{"x": [1, 2]}, "a", 1, 2]
    acked, nacked, released, extended = await stream.ask(
        settle("ack", messages[0], messages[1]),
        settle("nack", messages[2]),
        settle("release", messages[3]),
        settle("extend", messages[0], lease_seconds=9),
    )
    results = [{"receipt": message["receipt"], "status": "done"} for message in messages]
    assert acked == {"results": results[:2]}
    assert (nacked, released) == ({"results": results[2:3]}, {"results": results[3:]})
    assert extended["results"] == [{"receipt": messages[0]["receipt"], "status": "gone"}]
    again = (await stream.ask(take(max=10)))[0]["messages"]
    assert [(one["body"], one["failures"]) for one in again] == [(1, 1), (2, 0)]
    rejected = await stream.ask(settle("reject", again[0], reason="a"), settle("reject", again[1], reason="b"))
    assert [answer["results"][0]["status"] for answer in rejected] == ["done", "done"]


async def test_neighbours_become_one_command_and_keep_their_order(client: Client, either: Open) -> None:
    stream = await either(client)
    bodies = list(range(300))
    answers = await stream.ask(*[put(body) for body in bodies], put("other", queue="other"))
    assert [answer["messages"][0]["id"] for answer in answers[:-1]] == [f"1-0-{number + 1}" for number in bodies]
    assert len(proposed(client, commands.Enqueue)) == 2
    assert len(stream.frames) <= 2, "answers that are ready together leave together"
    leased = await client.lease(max=300)
    assert [message["body"] for message in leased] == bodies
    acks = await stream.ask(*[settle("ack", message) for message in leased])
    assert all(ack["results"][0]["status"] == "done" for ack in acks)
    assert len(proposed(client, commands.Ack)) == 1
    assert [ack["results"][0]["receipt"] for ack in acks] == [message["receipt"] for message in leased]


async def test_frames_that_come_together_become_one_command(client: Client, connect: Open) -> None:
    stream = await connect(client)
    for name in range(50):
        await stream.send({"id": name, **put(name)})
    await stream.wait(*range(50))
    assert len(proposed(client, commands.Enqueue)) < 10


async def test_an_invalid_operation_does_not_affect_the_others(client: Client, either: Open) -> None:
    stream = await either(client)
    answers = await stream.ask(
        put("a"),
        put("b", priority=10),
        put("c", queue="no/name"),
        {"op": "enqueue", "queue": "jobs"},
        put("d", dedup_id="x" * 200),
        {"op": "fly"},
        put("e", colour="red"),
        {"op": "ack", "queue": "jobs", "receipts": ["nonsense"]},
        {"op": "ack", "queue": "jobs", "receipts": ["9.9.0"]},
        {"op": "enqueue", "queue": "jobs", "messages": []},
        put("f", queue="none", auto_create=False),
        {"op": "credit", "subscription": 99, "credit": 1},
        {"op": "subscribe", "queue": "none", "credit": 1},
        put("g"),
    )
    kinds = [answer.get("type", "").rpartition("/")[2] for answer in answers]
    assert kinds == [
        "", "invalid", "invalid", "invalid", "invalid", "invalid", "invalid", "invalid", "",
        "invalid", "unknown-queue", "invalid", "unknown-queue", "",
    ]  # fmt: skip
    assert answers[1]["field"] == "priority"
    assert all(answer["applied"] == "no" for answer in answers if "applied" in answer)
    assert answers[8] == {"results": [{"receipt": "9.9.0", "status": "gone"}]}
    assert [message["body"] for message in await client.lease(max=9)] == ["a", "g"]


async def test_only_the_invalid_message_of_a_batch_is_refused(client: Client, connect: Open) -> None:
    stream = await connect(client)
    deep: Any = 1
    for _ in range(70):
        deep = [deep]
    answers = await stream.ask(put("a"), put(deep), put("x", encoding="base64"), put("b"))
    assert ["status" in answer for answer in answers] == [False, True, True, False]
    assert [message["body"] for message in await client.lease(max=9)] == ["a", "b"]


async def test_a_body_that_is_nested_too_deeply_is_refused_among_many_others(client: Client, connect: Open) -> None:
    stream = await connect(client)
    deep: Any = 1
    for _ in range(70):
        deep = [deep]
    answers = await stream.ask(*[put(body) for body in range(50)], put(deep), put([[1]]))
    assert [answer["field"] for answer in answers if "field" in answer] == ["body"]
    assert [message["body"] for message in await client.lease(max=99)] == [*range(50), [[1]]]


async def test_when_the_queue_is_full_the_operations_that_fit_succeed(client: Client, connect: Open) -> None:
    stream = await connect(client)
    assert (await client("PUT", "/v1/queues/jobs", {"max_messages": 5})).status == 201
    answers = await stream.ask(*[put(body) for body in range(8)])
    assert [answer.get("status") for answer in answers] == [None] * 5 + [429] * 3
    assert [message["body"] for message in await client.lease(max=9)] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("kind", get_args(Settlement))
def test_settlements_that_differ_in_any_field_are_not_joined(kind: Any) -> None:
    one = kind(id=1, queue="jobs", receipts=["1.1.0"])
    key, *_ = coalescing.key_and_size(one)
    assert coalescing.key_and_size(replace(one, id=2, receipts=["1.1.1"]))[0] == key is not None
    for name in set(kind.__struct_fields__) - {"id", "receipts"}:
        assert coalescing.key_and_size(replace(one, **{name: "other"}))[0] != key, name


async def test_ids_may_be_texts(client: Client, either: Open) -> None:
    stream = await either(client)
    names = ["", 'q"\\uote', "ü", -5, 2**53]
    await stream.send([{"id": name, **put(1)} for name in names])
    await stream.wait(*names)
    await stream.send({"id": 2**60, **put(1)})
    [bad] = await stream.wait(None)
    assert bad["field"] == "id"


async def test_operations_can_be_retried_by_request_id_and_dedup_id(client: Client, either: Open) -> None:
    stream = await either(client)
    one, two, three = await stream.ask(put("a", request_id="r"), put("b"), put("a", request_id="r"))
    assert one["messages"] == three["messages"] != two["messages"]
    first, second = await stream.ask(put("c", dedup_id="d"), put("c", dedup_id="d"))
    assert second["messages"] == [{"id": first["messages"][0]["id"], "duplicate": True}]


async def test_a_waiting_lease_does_not_block_other_operations(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.send([{"id": "waits", **take(wait_seconds=30)}, {"id": "put", **put(1, queue="other")}])
    await stream.wait("put")
    assert "waits" not in stream.answers
    await stream.ask(put("now"))
    [answer] = await stream.wait("waits")
    assert [message["body"] for message in answer["messages"]] == ["now"]


# Decoding


@pytest.mark.sweep
@given(st.binary(max_size=200))
def test_any_bytes_are_decoded_or_refused(data: bytes) -> None:
    for form in FORMATS.values():
        with suppress(Problem):
            for operation in run_at_once(form.decode(data)):
                coalescing.key_and_size(operation)


_JUNK = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)
_FIELDS = st.sampled_from(["op", "id", "queue", "body", "messages", "receipts", "credit", "max", "request_id"])
_VERBS = st.sampled_from(["enqueue", "lease", "ack", "reject", "subscribe", "credit", "unsubscribe"])


@pytest.mark.slow
@given(st.lists(st.dictionaries(_FIELDS, _JUNK | _VERBS, max_size=6), max_size=4))
def test_each_operation_of_a_frame_is_decoded_or_refused(operations: list[dict[str, Any]]) -> None:
    for form in FORMATS.values():
        found = run_at_once(form.decode(form.encode(operations)))
        assert len(found) == len(operations)


@pytest.mark.sweep
async def test_nearly_valid_operations_are_all_answered(client: Client, either: Open) -> None:
    stream = await either(client)
    dice = random.Random(3)
    await client.enqueue("a", "b", "c")
    [message, *_] = await client.lease(max=2)
    good: list[dict[str, Any]] = [
        put("x", priority=1, delay_seconds=0.5, dedup_id="d", attributes={"a": 1}),
        {"op": "enqueue", "queue": "jobs", "messages": [{"body": 1}, {"body": 2}], "request_id": "r"},
        take(max=2, lease_seconds=1, request_id="l"),
        *[settle(verb, message) for verb in ("extend", "nack", "release", "reject", "ack")],
        {"op": "subscribe", "queue": "jobs", "credit": 1},
        {"op": "credit", "subscription": 1, "credit": 2},
        {"op": "unsubscribe", "subscription": 1},
    ]
    junk: list[Any] = [None, True, -1, 0.5, 2**40, "", "jobs", "x" * 300, [], [""], ["1.1.0"] * 2, {}, {"a": []}, b"x"]
    names = []
    for name in range(600):
        operation = dict(dice.choice(good))
        field = dice.choice([*operation, "body", "receipts", "request_id", "auto_create"])
        value = dice.choice(junk)
        operation[field] = str(value) if isinstance(value, bytes) and not stream.msgpack else value
        names.append(name)
        await stream.send({"id": name, **operation})
    answers = await stream.wait(*names)
    assert {answer["status"] for answer in answers if "status" in answer} <= {404, 409, 413, 422}
    assert not stream._reader.done()


# Subscriptions


async def test_messages_are_pushed_while_there_is_credit(client: Client, either: Open) -> None:
    stream = await either(client)
    await client("PUT", "/v1/queues/jobs", {})
    assert (await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 3, "lease_seconds": 7})) == [
        {"credit": 3}
    ]
    await stream.ask(*[put(body) for body in range(10)])
    await until(lambda: len(stream.pushed) == 3)
    await asyncio.sleep(0.05)
    assert [message["body"] for message in stream.pushed] == [0, 1, 2]
    assert stream.pushed[0]["deadline_ms"] == client.replica.clock_ms + 7000
    await stream.ask(settle("ack", *stream.pushed[:2]), settle("extend", stream.pushed[2]))
    await until(lambda: len(stream.pushed) == 5)
    await stream.ask(settle("nack", stream.pushed[2], delay_seconds=60))
    await until(lambda: len(stream.pushed) == 6)
    [more] = await stream.ask({"op": "credit", "subscription": "s", "credit": 4})
    assert more == {"credit": 4}
    await until(lambda: len(stream.pushed) == 10)
    assert [message["body"] for message in stream.pushed] == list(range(10))
    await client.enqueue("last")
    await asyncio.sleep(0.05)
    assert len(stream.pushed) == 10


async def test_a_subscription_gets_messages_of_every_partition(client: Client, either: Open) -> None:
    stream = await either(client)
    await client("PUT", "/v1/queues/jobs", {"partitions": 3})
    groups = ["a", "b", "c", None, "a", None]
    answers = await stream.ask(*[put(at, group=group) for at, group in enumerate(groups)])
    assert len(proposed(client, commands.Enqueue)) == 1
    for at, answer in enumerate(answers):
        found = await client("GET", f"/v1/queues/jobs/messages/{answer['messages'][0]['id']}")
        assert found.json["body"] == at
    [leased] = await stream.ask(take(max=10))
    assert sorted(message["body"] for message in leased["messages"]) == list(range(6))
    released = await stream.ask(*[settle("release", message) for message in leased["messages"]])
    assert {answer["results"][0]["status"] for answer in released} == {"done"}
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 9})
    await until(lambda: len(stream.pushed) == 6)
    await client("POST", "/v1/queues/jobs/messages", {"body": 6})
    await until(lambda: len(stream.pushed) == 7)
    [acked] = await stream.ask(settle("ack", *stream.pushed))
    assert [one["status"] for one in acked["results"]] == ["done"] * 7


async def test_an_operation_that_was_done_in_part_has_an_unknown_outcome(client: Client, connect: Open) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    for body in range(4):
        await client.enqueue(body)
    leased = await client.lease(max=4)
    client.replica.untaken[commands.Ack] = 1
    stream = await connect(client)
    [problem] = await stream.ask(settle("ack", *leased))
    assert (problem["status"], problem["applied"]) == (503, "unknown")
    assert len(proposed(client, commands.Ack)) == 1


async def test_credit_may_follow_subscribe_in_the_same_frame(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client.enqueue("a", "b")
    answers = await stream.ask(
        {"id": "s", "op": "subscribe", "queue": "jobs", "credit": 0},
        {"op": "credit", "subscription": "s", "credit": 2},
    )
    assert answers[1] == {"credit": 2}
    await until(lambda: len(stream.pushed) == 2)


async def test_subscriptions_take_turns_under_max_leased(client: Client, connect: Open) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 2})
    await client.enqueue(*range(9))
    first, second = await connect(client), await connect(client)
    await first.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 100})
    await until(lambda: len(first.pushed) == 2 and client.node.api.shared.waiters.waiting() == 1)
    await second.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 100})
    for acked in range(2):
        await until(lambda: client.node.api.shared.waiters.waiting() == 2)
        await first.ask(settle("ack", first.pushed[acked]))
        await until(lambda total=3 + acked: len(first.pushed) + len(second.pushed) == total)
    assert (len(first.pushed), len(second.pushed)) == (3, 1)


async def test_a_subscription_outlasts_a_quarantine(
    client: Client, connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    lifted, refusals = asyncio.Event(), list[float]()

    async def wait(_subscription: Any, seconds: float) -> None:
        refusals.append(seconds)
        await lifted.wait()

    monkeypatch.setattr(subscriptions.Subscription, "wait", wait)
    await client.enqueue("a")
    client.replica.apply(Void(1, "queue default/jobs", "KeyError", ""))
    stream = await connect(client)
    subscribe = {"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1}
    _, refused, accepted = await stream.ask(subscribe, put("b"), put("c", queue="other"))
    assert (refused["status"], refused["applied"], len(accepted["messages"])) == (429, "no", 1)
    await until(lambda: bool(refusals))
    await client("DELETE", "/v1/quarantines/queue/jobs")
    lifted.set()
    await until(lambda: len(stream.pushed) == 1)


async def test_two_subscriptions_have_their_own_credit(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client.enqueue("a", "b", "c")
    await client.enqueue("x", "y", queue="other")
    await stream.ask(
        {"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1},
        {"id": "t", "op": "subscribe", "queue": "other", "credit": 1},
    )
    await until(lambda: len(stream.pushed) == 2)
    mine = next(message for message in stream.pushed if message["body"] == "a")
    await stream.ask(settle("reject", mine, reason="no"))
    await until(lambda: len(stream.pushed) == 3)
    assert stream.pushed[2]["body"] == "b"


async def test_every_subscription_can_hold_its_whole_credit(
    client: Client, connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "PUSHED_MAX", 3)
    stream = await connect(client)
    for queue in ("jobs", "other", "third"):
        await client.enqueue(*[queue] * 6, queue=queue)
        await stream.ask({"id": queue, "op": "subscribe", "queue": queue, "credit": 3})
    await until(lambda: len(stream.pushed) == 9)
    await stream.ask({"op": "unsubscribe", "subscription": "third"})
    await stream.ask(*[settle("ack", one) | {"queue": one["body"]} for one in stream.pushed])
    await until(lambda: len(stream.pushed) == 15)


async def test_unsubscribe_ends_the_pushes(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 100})
    await until(client.node.api.shared.waiters.waiting)
    await stream.ask({"op": "unsubscribe", "subscription": "s"})
    assert not client.node.api.shared.waiters.waiting()
    await client.enqueue("a")
    assert len(await client.lease(max=5)) == 1
    assert stream.pushed == []


async def test_a_deleted_queue_ends_its_subscription(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await until(client.node.api.shared.waiters.waiting)
    await client("DELETE", "/v1/queues/jobs")
    client.node.api.shared.waiters.wake_all()
    await until(lambda: stream.ended)
    assert stream.ended["s"]["type"].endswith("unknown-queue")
    [again] = await stream.ask({"op": "unsubscribe", "subscription": "s"})
    assert again["field"] == "subscription"


@pytest.mark.parametrize(("is_replaced", "status"), [(True, 403), (False, 404)])
async def test_a_subscription_to_a_deleted_partition_has_no_right_to_a_new_queue_of_that_name(
    client: Client, connect: Open, is_replaced: bool, status: int
) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    token = token_format.new()
    grants = [commands.Grant("consume", "jobs"), commands.Grant("produce", "*"), commands.Grant("admin", "jobs")]
    client.replica.apply(commands.CreateToken(token.id, token_format.digest(token.secret), "worker", "*", grants))
    client.node.tokens_required = True
    headers = {"Authorization": f"Bearer {token_format.text(token)}"}
    stream = await connect(client, headers=headers)
    await stream.ask(put("uses the credit", "jobs.0"), {"id": "s", "op": "subscribe", "queue": "jobs.0", "credit": 1})
    await until(lambda: stream.pushed)
    await client("DELETE", "/v1/queues/jobs", headers=headers)
    if is_replaced:
        await stream.ask(put("secret", "jobs.0"))
    await stream.ask({"op": "credit", "subscription": "s", "credit": 1})
    await until(lambda: stream.ended or len(stream.pushed) > 1)
    assert [message["body"] for message in stream.pushed] == ["uses the credit"]
    assert stream.ended["s"]["status"] == status


def leasing(client: Client, error: ReplicaError | None) -> list[float]:
    """Let the replica refuse leases with `error`. Return the loop times of the attempts."""
    tried: list[float] = []
    propose = LocalReplica.propose

    def refusing(command: Any, *_: object) -> asyncio.Future[Committed]:
        if not isinstance(command, commands.Lease) or error is None:
            return propose(client.replica, command)
        tried.append(asyncio.get_running_loop().time())
        if not isinstance(error, OutcomeUnknown):
            raise error
        unsure: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
        unsure.set_exception(error)
        return unsure

    client.replica.propose = refusing  # type: ignore[method-assign]
    return tried


@pytest.mark.sweep
@pytest.mark.parametrize("error", [Overloaded(), OutcomeUnknown(), NotLeader("n2")])
async def test_a_subscription_survives_temporary_errors(client: Client, connect: Open, error: ReplicaError) -> None:
    """A busy node (429), an unknown outcome or a lost connection to the leader does not end a subscription; a deleted
    queue does."""
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    tried = leasing(client, error)
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await stream.ask(put("a"), put("b"))
    await until(lambda: len(tried) == 2)
    assert tried[1] - tried[0] > 0.9, "Retry-After is 1"
    leasing(client, None)
    await until(lambda: stream.pushed)
    await stream.ask(settle("ack", *stream.pushed))
    await until(lambda: len(stream.pushed) == 2)
    assert [message["body"] for message in stream.pushed] == ["a", "b"]
    assert not stream.ended


async def test_credit_does_not_shorten_the_pause_after_an_overload(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client.enqueue("a")
    tried = leasing(client, Overloaded())
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await until(lambda: tried)
    for _ in range(5):
        await stream.ask({"op": "credit", "subscription": "s", "credit": 1})
    await until(lambda: len(tried) == 2)
    assert tried[1] - tried[0] > 0.9


@pytest.mark.parametrize("way", ["unsubscribe", "close", "stop", "depose"])
async def test_a_pausing_subscription_ends_at_once(
    client: Client, connect: Open, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = subscriptions.Subscription.wait
    monkeypatch.setattr(subscriptions.Subscription, "wait", lambda pausing, _seconds: wait(pausing, 3600))
    stream = await connect(client)
    await client.enqueue("a")
    tried = leasing(client, Overloaded())
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await until(lambda: tried)
    [connection] = client.node.api.shared.websockets
    subscription = connection._subscriptions._all["s"]  # type: ignore[attr-defined]
    await until(lambda: subscription.backoff_over)
    match way:
        case "unsubscribe":
            await stream.ask({"op": "unsubscribe", "subscription": "s"})
        case "close":
            await stream.socket.close()
        case "stop":
            client.node.stopping = True
            await client.node.api.drain(5)
        case _:
            client.node.follow(None)
    await until(subscription.task.done)
    assert len(tried) == 1
    assert not stream.ended


async def test_a_deleted_queue_ends_a_pausing_subscription(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client.enqueue("a")
    tried = leasing(client, Overloaded())
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await until(lambda: tried)
    await client("DELETE", "/v1/queues/jobs")
    await until(lambda: stream.ended)
    assert stream.ended["s"]["type"].endswith("unknown-queue")


async def test_messages_that_were_leased_but_not_sent_are_released(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 5})
    await until(client.node.api.shared.waiters.waiting)
    gate = client.replica.gate = asyncio.Event()
    enqueueing = asyncio.ensure_future(client.enqueue("a"))
    await until(lambda: client.replica.withheld)
    client.replica.gate = asyncio.Event()
    gate.set()
    await enqueueing
    await until(lambda: client.replica.withheld)  # the subscription's lease is in flight
    await stream.socket.close()
    await until(lambda: not client.node.api.shared.websockets)
    client.replica.gate.set()
    await until(lambda: proposed(client, commands.Release))
    assert client.replica.stale().ready("default/jobs") == 1


# Limits, and the end of a stream


async def test_frames_wait_while_too_many_operations_are_in_flight(client: Client, connect: Open) -> None:
    stream = await connect(client)
    client.replica.gate = asyncio.Event()
    for start in range(0, 5000, 100):
        await stream.send([{"id": start + place, **put(place)} for place in range(100)])
    [connection] = client.node.api.shared.websockets
    await until(lambda: connection.in_flight >= 1024)  # type: ignore[attr-defined]
    await asyncio.sleep(0.05)
    assert connection.in_flight < 1124  # type: ignore[attr-defined]
    gate, client.replica.gate = client.replica.gate, None
    gate.set()
    await stream.wait(*range(5000))
    assert connection.in_flight == 0  # type: ignore[attr-defined]


@pytest.mark.sweep
async def test_a_client_that_does_not_read_blocks_only_itself(serve: Serve, connect: Open) -> None:
    client = await serve()
    await client.enqueue(*["x" * 100_000] * 60)
    stream = await connect(client)
    stream._reader.cancel()
    transport = stream.socket._response.connection.transport  # type: ignore[union-attr]
    transport.pause_reading()
    await stream.send({"id": 1, "op": "subscribe", "queue": "jobs", "credit": 1000})
    [connection] = client.node.api.shared.websockets
    await until(lambda: any(one.writing_paused for one in client.node.api.listener.open.server.connections))
    pushed = 60 - client.replica.stale().ready("default/jobs")
    assert 0 < pushed < 60, "a push is leased when the one before has left"
    connection.end(1001, "")
    await until(lambda: not client.node.api.shared.websockets)
    await until(lambda: client.replica.stale().ready("default/jobs") > 60 - pushed)
    transport.abort()
    stream._reader = asyncio.ensure_future(asyncio.sleep(0))


async def test_few_leases_of_a_stream_run_at_once(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.send([{"id": name, **take(wait_seconds=30)} for name in range(40)])
    await until(lambda: client.node.api.shared.waiters.waiting() == 16)
    await stream.ask(*[{"id": f"p{body}", **put(body)} for body in range(40)])
    leased = await stream.wait(*range(40))
    assert sorted(one["messages"][0]["body"] for one in leased) == list(range(40))


async def test_no_lease_of_a_closed_stream_waits(client: Client, connect: Open) -> None:
    """The stream has more leases in flight than it runs concurrently."""
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.send([{"id": name, **take(wait_seconds=30)} for name in range(60)])
    await until(lambda: client.node.api.shared.waiters.waiting() == 16)
    [connection] = client.node.api.shared.websockets
    await stream.socket.close()
    await until(lambda: not connection._tasks)  # type: ignore[attr-defined]
    await client.enqueue("a")
    assert proposed(client, commands.Lease) == []


async def test_a_client_that_answers_no_ping_is_dropped(
    client: Client, connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "HEARTBEAT_SECONDS", 0.05)
    stream = await connect(client, autoping=False)
    stream._reader.cancel()
    await until(lambda: not client.node.api.shared.websockets)
    stream._reader = asyncio.ensure_future(asyncio.sleep(0))


@pytest.mark.parametrize(
    ("send", "code"),
    [
        (lambda socket: socket.send_str("{"), 1007),
        (lambda socket: socket.send_bytes(b"x"), 1003),
        (lambda socket: socket._writer.send_frame(b'"\xff"', WSMsgType.TEXT), 1007),
        (lambda socket: socket.send_str("x" * 10_001), 1009),
        (lambda socket: socket.send_str(f"[{'0,' * 1024}0]"), 1007),
    ],
)
async def test_an_invalid_frame_closes_the_connection(
    serve: Serve, connect: Open, send: Callable[[Any], Awaitable[None]], code: int
) -> None:
    client = await serve(Limits(batch_bytes=10_000))
    stream = await connect(client)
    await stream.ask(put(1))
    await send(stream.socket)
    assert await stream.ended_with() == code


async def test_a_frame_with_many_operations_is_done_in_parts(
    client: Client, connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[int] = []
    take = ServedStream._dispatch

    async def noted(stream: ServedStream, operations: Sequence[Any]) -> None:
        await take(stream, operations)
        begun.append(stream.in_flight)

    monkeypatch.setattr(ServedStream, "_dispatch", noted)
    stream = await connect(client)
    answers = await stream.ask(*[put(number) for number in range(3000)])
    ids = [answer["messages"][0]["id"] for answer in answers]
    assert ids == sorted(ids, key=lambda each: int(each.rpartition("-")[2]))
    assert len(set(ids)) == 3000
    assert len(begun) == 3
    assert max(begun) < 2048


async def test_the_handshake_is_refused_with_a_problem(client: Client) -> None:
    reply = await client("GET", "/v1/stream")
    assert (reply.status, reply.json["type"]) == (400, "https://raftq.dev/problems/malformed")
    assert reply.headers["Sec-WebSocket-Version"] == "13"
    with pytest.raises(aiohttp.WSServerHandshakeError, match="400"):
        await client.session.ws_connect(client.node.url + "/v1/stream", protocols=("mqtt",))
    with pytest.raises(aiohttp.WSServerHandshakeError, match="422"):
        await client.session.ws_connect(client.node.url + "/v1/stream?x=1")
    assert (await client("GET", "/v1/queues")).status == 200


async def test_a_change_of_leader_answers_everything_and_closes_with_1012(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await stream.send({"id": "waits", **take(wait_seconds=30)})
    await until(lambda: client.node.api.shared.waiters.waiting() == 2)
    client.replica.gate = asyncio.Event()
    client.replica.unsure = OutcomeUnknown()
    await stream.send({"id": "sent", **put(1, queue="other")})
    await until(lambda: client.replica.withheld)
    client.node.follow("http://127.0.0.1:1")
    client.replica.gate.set()
    assert await stream.ended_with() == 1012
    assert (stream.answers["sent"]["type"][-15:], stream.answers["sent"]["applied"]) == ("outcome-unknown", "unknown")
    assert (stream.answers["waits"]["type"][-10:], stream.answers["waits"]["applied"]) == ("not-leader", "no")
    assert stream.answers["waits"]["leader"] == "http://127.0.0.1:1"


async def test_errors_of_the_replica_are_answered(client: Client, connect: Open) -> None:
    stream = await connect(client)
    client.replica.refuse = Overloaded()
    assert [one["status"] for one in await stream.ask(put(1), put(2))] == [429, 429]
    client.replica.refuse = NotLeader("n2")
    assert [one["applied"] for one in await stream.ask(put(1), take(request_id="r"))] == ["no", "no"]
    client.replica.refuse, client.replica.unsure = None, OutcomeUnknown()
    assert [one["applied"] for one in await stream.ask(put(1), put(2))] == ["unknown", "unknown"]


async def test_a_stopping_node_answers_what_is_in_flight_and_closes(client: Client, connect: Open) -> None:
    stream = await connect(client)
    await client("PUT", "/v1/queues/jobs", {})
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 1})
    await until(client.node.api.shared.waiters.waiting)
    client.replica.gate = asyncio.Event()
    await stream.send([{"id": "put", **put(1, queue="other")}, {"id": "waits", **take(wait_seconds=30)}])
    await until(lambda: client.replica.withheld)
    client.node.stopping = True
    draining = asyncio.ensure_future(client.node.api.drain(5))
    await asyncio.sleep(0.05)
    client.replica.gate.set()
    assert await stream.ended_with() == 1001
    assert await draining
    assert stream.answers["put"]["messages"]
    assert stream.answers["waits"]["type"].endswith("stopping")


# Through a follower


@pytest.fixture
async def pair(serve: Serve) -> tuple[Client, Client]:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    return follower, leader


async def test_a_follower_passes_frames_on(pair: tuple[Client, Client], either: Open) -> None:
    follower, leader = pair
    stream = await either(follower)
    answers = await stream.ask(*[put(body) for body in range(100)])
    assert len({answer["messages"][0]["id"] for answer in answers}) == 100
    await stream.ask({"id": "s", "op": "subscribe", "queue": "jobs", "credit": 100})
    await until(lambda: len(stream.pushed) == 100)
    [acked] = await stream.ask(settle("ack", *stream.pushed))
    assert {one["status"] for one in acked["results"]} == {"done"}
    assert len(proposed(leader, commands.Enqueue)) == 1
    await stream.socket.close()
    await until(lambda: not follower.node.api.shared.websockets)


async def test_a_deposed_leader_ends_proxied_streams(pair: tuple[Client, Client], connect: Open) -> None:
    follower, leader = pair
    stream = await connect(follower)
    await stream.ask(put(1))
    leader.node.follow(None)
    follower.node.follow(None)
    assert await stream.ended_with() == 1012


async def test_a_stream_ends_when_an_outcome_is_unknown(client: Client, connect: Open) -> None:
    """The client may retry the operation, and a later operation must not overtake it."""
    stream = await connect(client)
    client.replica.unsure = OutcomeUnknown("the connection to the leader broke")
    await stream.send({"id": 1, **put(1)})
    assert await stream.ended_with() == 1012
    assert (stream.answers[1]["status"], stream.answers[1]["applied"]) == (503, "unknown")


async def test_a_follower_ends_proxied_streams_when_the_leader_changes(
    pair: tuple[Client, Client], connect: Open
) -> None:
    follower, leader = pair
    stream = await connect(follower)
    leader.replica.gate = asyncio.Event()
    await stream.send({"id": 1, **put(1)})
    await until(lambda: leader.replica.withheld)
    follower.node.follow("http://127.0.0.1:1")
    follower.node.api.on_role("follower", "n3", 5)
    leader.replica.gate.set()
    assert await stream.ended_with() == 1012


async def test_no_enqueue_overtakes_one_that_a_change_of_leader_refused(
    pair: tuple[Client, Client], serve: Serve, connect: Open
) -> None:
    follower, leader = pair
    new = await serve()
    stream = await connect(follower)
    leader.replica.refuse = NotLeader(None)
    await stream.ask(put("first"))
    [connection] = follower.node.api.shared.websockets
    second = msgspec.json.encode({"id": 2, **put("second")})
    await connection._dispatch(run_at_once(connection.format.decode(second)))  # type: ignore[attr-defined]
    follower.node.follow(new.node.url, new.node)
    follower.node.api.on_role("follower", "n3", 5)
    assert await stream.ended_with() == 1012
    assert [stream.answers[name]["applied"] for name in (1, 2)] == ["no", "no"]
    assert new.replica.applied == []


async def test_a_follower_passes_on_the_reason_for_a_refused_frame(pair: tuple[Client, Client], connect: Open) -> None:
    stream = await connect(pair[0])
    await stream.raw("{")
    assert await stream.ended_with() == 1007


@pytest.mark.parametrize("node", [0, 1])
@pytest.mark.parametrize(
    "bad", [b"\x84\xa2op\xa7en\x9eue\xa2id\x01", b"\x91\x81\xa2id\xa1\xff", b"\x92\x81\xa2id\x90\x81\xa2id\xa1\xff"]
)
async def test_msgpack_text_that_is_not_utf_8_closes_the_connection(
    pair: tuple[Client, Client], connect: Open, node: int, bad: bytes
) -> None:
    """The close code is 1007 (invalid frame), not 1011 (internal error)."""
    stream = await connect(pair[node], MSGPACK)
    await stream.socket.send_bytes(bad)
    assert await stream.ended_with() == 1007


async def test_a_stopping_follower_waits_for_answers(pair: tuple[Client, Client], connect: Open) -> None:
    follower, leader = pair
    stream = await connect(follower)
    leader.replica.gate = asyncio.Event()
    await stream.send({"id": 1, **put(1)})
    await until(lambda: leader.replica.withheld)
    follower.node.stopping = True
    draining = asyncio.ensure_future(follower.node.api.drain(5))
    await asyncio.sleep(0.05)
    leader.replica.gate.set()
    assert await stream.ended_with() == 1001
    assert stream.answers[1]["messages"]
    assert await draining


async def test_without_a_leader_a_stream_gets_503(serve: Serve) -> None:
    one, other = await serve(), await serve()
    one.node.follow(other.node.url)
    other.node.follow(one.node.url)
    for client in (one, other):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await client.session.ws_connect(client.node.url + "/v1/stream")


@pytest.mark.parametrize("name", FORMATS)
def test_every_invalid_operation_of_a_frame_gets_a_problem(name: str) -> None:
    form = FORMATS[name]
    given = [{"id": number, "op": "none"} for number in range(300)]
    found = run_at_once(form.decode(form.encode([*given, {"id": 300, "op": "ack", "queue": "jobs", "receipts": []}])))
    problems = [(one.id, one.problem.kind) for one in found if isinstance(one, InvalidOperation)]
    assert problems == [(number, "invalid") for number in range(300)]
    assert len(found) == 301
