"""`Queue.enqueue` coalesces many calls into few requests, and each caller still gets its own outcome."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Callable
from itertools import count

import msgspec
import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import Exchange
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import Busy, OutcomeUnknown, Refused, Unavailable
from raftq.client.models import EnqueuedMessage, NewMessage
from raftq.client.producing.producer import Batching, Producer
from tests.client.connection.failure_detector_helpers import virtual
from tests.client.fake_nodes import IMPATIENT, FaultyTransport, Node, ScriptedTransport, answer, client_of


class Watched:
    """A client whose enqueue requests the test can see, delay and break."""

    def __init__(self, node: Node, patience: Patience = IMPATIENT, **batching: float) -> None:
        #: Bodies of the messages of each request.
        self.requests: list[list[object]] = []
        self.fault: Callable[[], str | None] = lambda: None
        transport = FaultyTransport(self._seen)
        self.client = AsyncClient(
            node.url, patience=patience, transport=transport, batching=msgspec.convert(batching, Batching)
        )

    def _seen(self, exchange: Exchange) -> str | None:
        if not exchange.url.endswith("/messages") or exchange.method != "POST":
            return None
        assert exchange.body is not None
        self.requests.append([message["body"] for message in msgspec.msgpack.decode(exchange.body)["messages"]])
        return self.fault()


@pytest.fixture
async def watched(node: Node) -> AsyncIterator[Watched]:
    watched = Watched(node)
    async with watched.client:
        yield watched


async def stored(client: AsyncClient) -> list[object]:
    return [message.body for message in (await client.peek("jobs", limit=500)).messages]


async def test_simultaneous_messages_share_a_request_in_order(watched: Watched) -> None:
    jobs = watched.client.queue("jobs")
    enqueued = await asyncio.gather(*[jobs.enqueue(number) for number in range(500)])
    assert watched.requests == [list(range(500))]
    assert await stored(watched.client) == list(range(500))
    assert len({one.id for one in enqueued}) == 500


async def test_messages_during_a_request_share_the_next_one(watched: Watched) -> None:
    jobs = watched.client.queue("jobs")
    later: list[asyncio.Task[object]] = []

    def more() -> None:
        if not later:
            later.extend(asyncio.ensure_future(jobs.enqueue(number)) for number in range(1, 100))

    watched.fault = more  # type: ignore[assignment]
    await jobs.enqueue(0)
    await asyncio.gather(*later)
    assert watched.requests == [[0], list(range(1, 100))]


async def test_two_handles_of_a_queue_share_requests_and_two_queues_do_not(watched: Watched) -> None:
    names = ["jobs", "jobs", "others"]
    await asyncio.gather(*[watched.client.queue(name).enqueue(at) for at, name in enumerate(names)])
    assert watched.requests == [[0, 1], [2]]


@pytest.mark.parametrize(("limits", "most"), [({"messages_max": 3}, 3), ({"bytes_max": 200}, 1)])
async def test_requests_are_as_large_as_the_limits_allow(node: Node, limits: dict[str, float], most: int) -> None:
    watched = Watched(node, **limits)
    bodies = [f"{number}{'x' * 100}" for number in range(10)]
    async with watched.client as client:
        await asyncio.gather(*[client.queue("jobs").enqueue(body) for body in bodies])
        assert await stored(client) == bodies
    assert max(map(len, watched.requests)) == most


@virtual
async def test_a_lingering_request_takes_later_messages() -> None:
    enqueued = answer({"messages": [{"id": "1-0-1"}, {"id": "1-0-2"}], "index": 7})
    transport = ScriptedTransport(lambda _: enqueued)
    async with AsyncClient("http://a:1", transport=transport, batching=Batching(linger_seconds=7.0)) as client:
        first = asyncio.ensure_future(client.queue("jobs").enqueue(1))
        await asyncio.sleep(0.1)
        await asyncio.gather(first, client.queue("jobs").enqueue(2))

    [request] = [msgspec.msgpack.decode(exchange.body) for exchange in transport.seen if exchange.body]
    assert [message["body"] for message in request["messages"]] == [1, 2]


async def test_a_full_request_does_not_linger(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    watched, real = Watched(node, linger_seconds=7.0, messages_max=3), asyncio.sleep
    lingered_after = []

    async def sleep(seconds: float) -> None:
        if seconds == 7.0:
            lingered_after.append(len(watched.requests))
        await real(0 if seconds == 7.0 else seconds)

    monkeypatch.setattr("raftq.client.connection.request_coalescing.asyncio.sleep", sleep)
    async with watched.client as client:
        await asyncio.gather(*[client.queue("jobs").enqueue(number) for number in range(6)])
    assert watched.requests == [[0, 1, 2], [3, 4, 5]]
    assert lingered_after == [2]


@pytest.mark.sweep
async def test_a_refused_message_does_not_affect_others(watched: Watched) -> None:
    jobs = watched.client.queue("jobs")
    wrong = {17, 18, 90}
    outcomes = await asyncio.gather(
        *[jobs.enqueue(number, priority=11 if number in wrong else 0) for number in range(100)], return_exceptions=True
    )
    assert {number for number, outcome in enumerate(outcomes) if isinstance(outcome, Refused)} == wrong
    assert await stored(watched.client) == [number for number in range(100) if number not in wrong]
    ids = [outcome.id for outcome in outcomes if not isinstance(outcome, BaseException)]
    assert ids == [message.id for message in (await watched.client.peek("jobs")).messages]


async def test_an_invalid_body_is_refused_at_once(watched: Watched) -> None:
    jobs = watched.client.queue("jobs")
    wrong, right = await asyncio.gather(jobs.enqueue(object()), jobs.enqueue(1), return_exceptions=True)
    assert isinstance(wrong, TypeError)
    assert not isinstance(right, BaseException)


async def test_a_full_queue_accepts_the_messages_for_which_it_has_room(node: Node) -> None:
    """A request without room is split. Callers whose messages were stored must not wait for the rest: they would time
    out and enqueue again."""
    async with Watched(node, Patience()).client as client:
        await client.define_queue("jobs", {"max_messages": 7})
        given = [asyncio.ensure_future(client.queue("jobs").enqueue(number)) for number in range(20)]
        async with asyncio.timeout(90):
            await asyncio.gather(*given[:7])
        assert not any(call.done() for call in given[7:])
        assert await stored(client) == list(range(7))
        await client.change_queue("jobs", {"max_messages": None})
        await asyncio.gather(*given)
        assert await stored(client) == list(range(20))


@pytest.fixture
async def later(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return a list with the number of seconds by which the loop's time is ahead."""
    loop = asyncio.get_running_loop()
    real, began, later = loop.time, loop.time(), [0.0]
    monkeypatch.setattr(loop, "time", lambda: real() - began + later[0])
    return later


async def test_messages_without_room_raise_busy(later: list[float]) -> None:
    async def send(_queue: str, messages: list[msgspec.Raw], _deadline: float) -> list[EnqueuedMessage]:
        if len(messages) > 1:
            raise Busy(429, {"type": "https://raftq.dev/problems/queue-full", "detail": "Full."})
        later[0] += 1000  # the time of both is over
        return [EnqueuedMessage(id="1")]

    producer = Producer(send, Batching(), 100.0)
    outcomes = await asyncio.gather(
        *[producer.enqueue("jobs", NewMessage(body=number)) for number in range(2)], return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [EnqueuedMessage, Busy]


@pytest.mark.parametrize("error", [OutcomeUnknown("lost"), Refused(422, {})])
async def test_an_unsent_message_does_not_get_the_error_of_another(later: list[float], error: Exception) -> None:
    async def send(_queue: str, _messages: list[msgspec.Raw], _deadline: float) -> list[EnqueuedMessage]:
        later[0] += 1000
        raise error

    producer = Producer(send, Batching(messages_max=1), 100.0)
    outcomes = await asyncio.gather(
        *[producer.enqueue("jobs", NewMessage(body=number)) for number in range(2)], return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [type(error), Unavailable]


async def test_a_message_that_waits_behind_a_failing_request_gets_its_reason() -> None:
    patience = Patience(timeout_seconds=0.2, first_delay_seconds=0.001, max_delay_seconds=0.01)
    transport = FaultyTransport(lambda _: "refused")
    async with AsyncClient("http://127.0.0.1:1", patience=patience, transport=transport) as client:
        first = asyncio.ensure_future(client.queue("jobs").enqueue(1))
        await asyncio.sleep(0.05)  # it is under way: the others wait behind it
        others = [client.queue("jobs").enqueue(number) for number in range(10)]
        outcomes = await asyncio.gather(first, *others, return_exceptions=True)
    assert all(isinstance(outcome, Unavailable) for outcome in outcomes)
    assert len({id(outcome) for outcome in outcomes}) == 11


async def test_with_a_timeout_of_0_each_message_is_sent_once(node: Node) -> None:
    watched = Watched(node, Patience(timeout_seconds=0, attempt_seconds=60), messages_max=2)
    async with watched.client as client:
        jobs = client.queue("jobs")
        await asyncio.gather(*[jobs.enqueue(number) for number in range(4)])
        assert await stored(client) == list(range(4))
        watched.fault = lambda: "refused"
        with pytest.raises(Unavailable):
            await jobs.enqueue(4)
    assert watched.requests == [[0, 1], [2, 3], [4]]


async def test_after_a_lost_answer_no_message_is_duplicated(watched: Watched) -> None:
    faults = iter(["lost"])
    watched.fault = lambda: next(faults, None)
    await asyncio.gather(*[watched.client.queue("jobs").enqueue(number) for number in range(10)])
    assert len(watched.requests) == 2
    assert await stored(watched.client) == list(range(10))


async def test_every_message_of_an_unknown_request_is_unknown(node: Node, later: list[float]) -> None:
    watched = Watched(node)

    def sink_until_the_time_is_over() -> str:
        later[0] += 1000
        return "sunk"

    watched.fault = sink_until_the_time_is_over
    async with watched.client as client:
        jobs = client.queue("jobs")
        outcomes = await asyncio.gather(*[jobs.enqueue(number) for number in range(3)], return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [OutcomeUnknown] * 3


async def test_a_cancelled_call_does_not_affect_others(watched: Watched) -> None:
    jobs = watched.client.queue("jobs")
    tasks = [asyncio.ensure_future(jobs.enqueue(number)) for number in range(4)]

    def cancel_one_under_way() -> None:
        tasks[1].cancel()

    watched.fault = cancel_one_under_way  # type: ignore[assignment]
    await asyncio.sleep(0)  # all wait in line now
    tasks[0].cancel()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(outcome, asyncio.CancelledError) for outcome in outcomes] == [True, True, False, False]
    assert await stored(watched.client) == [1, 2, 3]


async def test_closing_sends_waiting_messages(node: Node, client: AsyncClient) -> None:
    async with Watched(node, messages_max=10).client as closed:
        given = [asyncio.ensure_future(closed.queue("jobs").enqueue(number)) for number in range(100)]
        await asyncio.sleep(0)
    await asyncio.gather(*given)
    assert await stored(client) == list(range(100))


async def test_closing_refuses_further_messages_and_sends_the_others(node: Node, client: AsyncClient) -> None:
    closed, enqueued = client_of(node), []

    async def keep_enqueueing(first: int) -> None:
        for number in count(first, 10):
            await closed.queue("jobs").enqueue(number)
            enqueued.append(number)

    tasks = [asyncio.create_task(keep_enqueueing(first)) for first in range(10)]
    await asyncio.sleep(0)  # each has called `enqueue` once
    await asyncio.wait_for(closed.close(), 90)
    for task in tasks:
        with pytest.raises(RuntimeError, match="the client is closed"):
            await task
    assert await stored(client) == enqueued == list(range(10))


async def test_a_queue_without_calls_needs_no_memory(watched: Watched) -> None:
    await asyncio.gather(*[watched.client.queue(f"q-{number}").enqueue(1) for number in range(10)])
    await watched.client.producer.close()
    assert not watched.client.producer._coalescers


def test_a_refusal_can_be_copied() -> None:
    document = {"type": "https://raftq.dev/problems/queue-full", "detail": "Wait."}
    copied = pickle.loads(pickle.dumps(Busy(429, document)))
    assert (type(copied), copied.status, copied.fields, str(copied)) == (Busy, 429, document, "Wait.")
    assert copied.is_queue_full


def test_a_request_without_room_for_a_message_is_refused() -> None:
    with pytest.raises(ValueError, match="messages_max must be 1 or more, not 0"):
        Batching(messages_max=0)


@pytest.mark.parametrize("turns", [1, 2, 3])
async def test_a_queue_takes_messages_again_after_the_program_has_cancelled_all_new_tasks(
    watched: Watched, turns: int
) -> None:
    queue = watched.client.queue("jobs")
    before = asyncio.all_tasks()
    first = asyncio.create_task(queue.enqueue("cancelled"))
    for _ in range(turns):
        await asyncio.sleep(0)

    tasks = asyncio.all_tasks() - before
    for task in tasks:
        task.cancel()
    await asyncio.gather(first, *tasks, return_exceptions=True)

    async with asyncio.timeout(60):
        await queue.enqueue("later")
    assert "later" in await stored(watched.client)
