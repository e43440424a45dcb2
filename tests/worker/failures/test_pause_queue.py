"""`PauseQueue` and `pause_seconds`: the message is released, no failure counts, and the queue waits."""

import asyncio
import math
import pickle
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email.utils import format_datetime
from typing import Any

import pytest

from raftq import AsyncClient, Delivery, PauseQueue, Release, Worker
from raftq.testing import Recorder
from raftq.worker.failures.circuit_breaker import FAILURES_TO_OPEN
from raftq.worker.job_state import job_of
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.processes.pool_helpers import Load, load  # noqa: F401 - a fixture


async def pause_ms(client: AsyncClient) -> int:
    pause: Any = (await client.queue_settings(QUEUE))["pause"]
    return int(pause["until_ms"] - pause["since_ms"])


@pytest.mark.parametrize(
    ("values", "seconds"),
    [
        ([90, 90.0, "90", b" 90 ", "1m30s", Decimal(90), timedelta(seconds=90)], 90),
        ([0.25, "0.25"], 0.25),
        (
            [
                0,
                "0",
                -5,
                1e-9,
                "Sun, 06 Nov 1994 08:49:37 GMT",
                "Sun Nov  6 08:49:37 1994",
                datetime(2000, 1, 1, tzinfo=UTC),
            ],
            1,
        ),
        ([86_400, "86400", math.inf, "Fri, 31 Dec 9999 23:59:59 GMT"], 3_600),
        ([None, "", "soon", math.nan, b"\xff", [5]], 60),
    ],
)
def test_every_value_gives_a_valid_pause(values: list[Any], seconds: float) -> None:
    assert [PauseQueue(seconds=value).seconds for value in values] == [seconds] * len(values)


def test_a_date_gives_the_time_until_then() -> None:
    assert 1_200 < PauseQueue(format_datetime(datetime.now(UTC) + timedelta(minutes=30), usegmt=True)).seconds <= 1_800


def test_a_subclass_with_other_arguments_survives_pickling() -> None:
    class Throttled(PauseQueue):
        def __init__(self) -> None:
            super().__init__(5)

    assert pickle.loads(pickle.dumps(Throttled())).seconds == 5


@pytest.mark.sweep
@pytest.mark.parametrize(("prefix", "process"), [("async ", False), ("", False), ("", True)])
async def test_a_handler_pauses_its_queue_without_a_failure(
    node: Node,
    client: AsyncClient,
    load: Load,  # noqa: F811 - the imported fixture
    prefix: str,
    process: bool,
) -> None:
    worker = load(f"""
from raftq import Delivery, PauseQueue

@worker.handler("jobs", concurrency=1, prefetch=5, retries=0, dead_letter_queue="dead", process={process})
{prefix}def sync(number: int, delivery: Delivery) -> None:
    if number == 1 and delivery.deliveries == 1:
        raise PauseQueue(seconds="600")
""").worker
    worker.urls = client
    await enqueued(client, *range(9))
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "paused"] and not node.replica.stale().sums()["leased"])
        assert (await pause_ms(client), (await client.stats(QUEUE))["ready"]) == (600_000, 8)
        node.replica.later(600)
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 9)
    totals = (await client.stats(QUEUE))["totals"]
    assert totals["nacked"] + totals["rejected"] + totals["expired"] == 0


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["client", "stream", "transaction", "delivery", "block"])
async def test_each_release_pauses_the_queue(node: Node, client: AsyncClient, how: str) -> None:
    await enqueued(client, 1)
    async with client.queue(QUEUE).consume(prefetch=0) as consumer:
        delivery = await anext(consumer)
    if how == "client":
        await client.release(QUEUE, [delivery.receipt], pause_seconds="86400")
    elif how == "stream":
        async with client.stream() as stream:
            await stream.release(QUEUE, [delivery.receipt], pause_seconds=86_400)
    elif how == "transaction":
        await client.transact([Release(QUEUE, [delivery.receipt], pause_seconds=86_400)])
    elif how == "delivery":
        await delivery.release(pause_seconds=math.inf)
    else:
        with pytest.raises(PauseQueue):
            async with delivery:
                raise PauseQueue(86_400)
    stats = await client.stats(QUEUE)
    assert (stats["paused"], stats["delayed"]) == (True, 0)
    node.replica.later(3_000)
    assert await client.lease(QUEUE) == []
    node.replica.later(600)
    assert [message.failures for message in await client.lease(QUEUE)] == [0]


class _Throttled(PauseQueue):
    def __init__(self, status: int) -> None:
        self.status = status


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (_Throttled(429), 60),
        (ExceptionGroup("calls", [PauseQueue(5), ExceptionGroup("more calls", [PauseQueue(90)])]), 90),
        (ExceptionGroup("calls", [PauseQueue(5), KeyError()]), None),
    ],
    ids=["subclass without seconds", "task group", "task group with another error"],
)
@pytest.mark.parametrize("in_worker", [True, False])
async def test_a_subclass_or_a_group_of_only_pauses_pauses_the_queue(
    node: Node, client: AsyncClient, error: Exception, seconds: int | None, in_worker: bool
) -> None:
    await enqueued(client, 1)
    worker = Worker(client, circuit_breaker_seconds=600)

    @worker.handler(QUEUE, backoff_seconds=600)
    async def sync() -> None:
        raise error

    if in_worker:
        async with at_work(worker):
            await until(lambda: worker.counts.ended)
    else:
        with pytest.raises(type(error)):
            async with client.queue(QUEUE).consume() as consumer, await anext(consumer):
                raise error
    stats = await client.stats(QUEUE)
    assert (stats["paused"], stats["totals"]["nacked"]) == (seconds is not None, seconds is None)
    assert seconds is None or await pause_ms(client) == seconds * 1000


@pytest.mark.sweep
async def test_pauses_neither_open_nor_close_the_circuit_breaker(node: Node, client: AsyncClient) -> None:
    worker, states = Worker(client), list[bool]()
    steps = ["pause"] * FAILURES_TO_OPEN + ["fail"] * FAILURES_TO_OPEN + ["pause", "succeed"]

    @worker.handler(QUEUE, concurrency=1, backoff_seconds=600, circuit_breaker_seconds=600)
    async def sync(_body: str, delivery: Delivery) -> None:
        step = steps[min(len(states), len(steps) - 1)]
        states.append(job_of(delivery).breaker_was_open)
        if step != "succeed":
            raise PauseQueue(0.001) if step == "pause" else ConnectionError("503")

    def has_succeeded() -> bool:
        node.replica.later(0.001)
        return worker.counts.ended[QUEUE, "acked"] > 0

    await enqueued(client, *steps)
    async with at_work(worker):
        await until(has_succeeded)
    assert states[: len(steps)] == [False] * 2 * FAILURES_TO_OPEN + [True, True]


@pytest.mark.parametrize("error", [PauseQueue(60), ExceptionGroup("calls", [PauseQueue(60)])])
def test_a_recorder_pauses_only_the_queue_of_the_handler(error: Exception) -> None:
    worker, calls = Worker("http://127.0.0.1:1"), list[str]()

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    def sync(name: str) -> None:
        calls.append(name)
        if len(calls) == 1:
            raise error

    @worker.handler("notes")
    def note(text: str) -> None:
        calls.append(text)

    with Recorder() as recorder:
        sync.enqueue_many(["a", "b"])
        note.enqueue("note")
        recorder.work(worker, seconds=59)
        assert calls == ["a", "note"]
        recorder.work(worker, seconds=1)
    assert (calls, recorder.enqueued("dead")) == (["a", "note", "a", "b"], [])


def test_a_task_whose_message_is_released_for_a_pause_before_it_wakes_up_leases_again() -> None:
    class Pausing(virtual_time.MemoryClient):
        def _lease(self, number: int) -> Any:
            if not self.messages[number].deliveries:
                asyncio.get_running_loop().call_soon(consumers[0].release_prefetched)
            return super()._lease(number)

    async def run() -> None:
        async with Pausing() as client, client.queue(QUEUE).consume(prefetch=0) as consumer:
            consumers.append(consumer)
            client.add(1)
            async with asyncio.timeout(60), await anext(consumer) as delivery:
                assert delivery.deliveries == 2

    consumers: list[Any] = []
    virtual_time.run(run())
