"""Bulk handlers in a real worker. Most tests run in virtual time, with a queue in memory."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import pytest

from raftq import AsyncClient, Delivery, JobFailed, NewMessage, PauseQueue, Worker
from raftq.client.consuming.current_delivery import current_delivery, in_bulk_call
from raftq.client.consuming.delivery import lease_of
from raftq.worker.bulk import queue_run
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import with_memory_node
from tests.worker.processes.pool_helpers import Load, load  # noqa: F401 - a fixture
from tests.worker.virtual_time import MemoryClient, now


@dataclass
class Event:
    name: str


class Memory(MemoryClient):
    """Also stores the reasons of nacks, and counts the requests that settle messages or read settings."""

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[str] = []
        self.reasons: dict[int, str] = {}

    def _lease(self, number: int) -> Any:
        message = super()._lease(number)
        message.nack_reason = self.reasons.get(number)
        return message

    async def _settle(self, queue: str, verb: str, receipts: Any, options: Any = None, **_: Any) -> Any:
        self.requests.append(verb)
        if verb == "nack":
            self.reasons |= dict.fromkeys(map(int, receipts), options["reason"])
        return await super()._settle(queue, verb, receipts, options)

    async def _queue_details(self, queue: str, *_: Any, **__: Any) -> Any:
        self.requests.append("settings")
        await asyncio.sleep(virtual_time.LATENCY_SECONDS)
        return await super()._queue_details(queue)

    def bodies(self, state: str) -> list[Any]:
        return [message.body for message in self.having(state)]


def in_virtual_time(test: Callable[[Memory, Worker], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    async def run() -> None:
        async with Memory() as client:
            await test(client, Worker(client))

    def run_test() -> None:  # pytest cannot mark a lambda
        virtual_time.run(run())

    return run_test


async def drain(worker: Worker) -> None:
    await worker.run(signals=False, until_empty=True)


@in_virtual_time
async def test_one_failure_does_not_fail_the_list(memory: Memory, worker: Worker) -> None:
    """MassTransit/MassTransit#3373, apache/pulsar#5891"""

    @worker.bulk_handler(QUEUE, size=50, retries=0)
    async def store(rows: list[dict[str, int]]) -> None:
        if 17 in [row.pop("number") for row in rows]:  # a repeated call must get the bodies unchanged
            raise ValueError("bad row")

    memory.add(*[{"number": number} for number in range(100)])
    await drain(worker)
    assert [index for index, each in enumerate(memory.messages) if each.state != "acked"] == [17]
    assert worker.counts.ended == {(QUEUE, "acked"): 99, (QUEUE, "rejected"): 1}


@in_virtual_time
async def test_a_retry_does_not_rebuild_the_failing_list(memory: Memory, worker: Worker) -> None:
    """confluentinc/parallel-consumer#887, langwatch/langwatch#6555"""
    calls = []

    @worker.bulk_handler(QUEUE, size=4, wait_seconds=5, retries=1)
    async def store(numbers: list[int]) -> None:
        calls.append(numbers)
        if numbers == [0]:
            memory.add(len(memory.messages), len(memory.messages) + 1)
        if 0 in numbers:
            raise ValueError("bad row")

    memory.add(0, 1)
    await drain(worker)
    assert calls == [[0, 1], [0], [1], [2, 3], [0], [4, 5]]
    assert memory.bodies("dead") == [0]


@in_virtual_time
async def test_leases_are_extended_while_the_list_fills(memory: Memory, worker: Worker) -> None:
    """elixir-broadway/broadway_cloud_pub_sub#64"""
    calls = []

    @worker.bulk_handler(QUEUE, size=10, wait_seconds=20, lease_seconds=2, timeout_seconds=1)
    async def store(numbers: list[int]) -> None:
        calls.append((numbers, round(now())))

    memory.add(1)
    asyncio.get_running_loop().call_later(15, memory.add, 2)
    await drain(worker)
    assert calls == [([1, 2], 20)]
    assert [(each.state, each.deliveries) for each in memory.messages] == [("acked", 1)] * 2


@pytest.mark.sweep
@in_virtual_time
async def test_prefetching_does_not_cap_the_list(memory: Memory, worker: Worker) -> None:
    """clokep/celery-batches#17"""
    sizes = []

    @worker.bulk_handler(QUEUE, size=300)
    async def store(numbers: list[int]) -> None:
        sizes.append(len(numbers))
        for number in range(400 if len(sizes) == 1 else 0):
            await asyncio.sleep(0.01)
            memory.add(number)

    memory.add(1, 2)
    await drain(worker)
    assert sizes == [2, 300, 100]


@pytest.mark.sweep
async def test_two_handlers_do_not_shrink_each_others_lists(client: AsyncClient) -> None:
    """clokep/celery-batches#73"""
    worker, sizes = Worker(client, total_concurrency=1), list[int]()
    for queue in "a", "b":
        await client.enqueue(queue, [NewMessage(body=number) for number in range(40)])

        @worker.bulk_handler(queue, size=20, wait_seconds=600)
        def store(numbers: list[int]) -> None:
            sizes.append(len(numbers))

    await drain(worker)
    assert sizes == [20] * 4


@in_virtual_time
async def test_shutdown_ends_the_wait_and_releases_after_the_grace_period(memory: Memory, worker: Worker) -> None:
    """clokep/celery-batches#93"""

    @worker.bulk_handler(QUEUE, size=10, wait_seconds=600)
    async def store(_numbers: list[int], deliveries: list[Delivery]) -> None:
        await deliveries[1].ack()
        await asyncio.sleep(600)

    memory.add(0, 1, 2)
    async with at_work(worker):
        await asyncio.sleep(1)
    assert round(now()) == 1 + worker.grace_seconds
    await virtual_time.until(lambda: memory.bodies("ready") == [0, 2])
    assert (memory.bodies("acked"), [each.failures for each in memory.messages]) == ([1], [0] * 3)


@in_virtual_time
async def test_a_list_ends_at_its_size_in_bytes(memory: Memory, worker: Worker) -> None:
    sizes = []

    @worker.bulk_handler(QUEUE, size=10)
    async def store(texts: list[str]) -> None:
        sizes.append((len(texts), in_bulk_call.get(), current_delivery.get()))

    memory.add(*["x" * (queue_run.BODY_BYTES_MAX // 3 + 1)] * 4)
    await drain(worker)
    assert sizes == [(3, True, None), (1, True, None)]


@in_virtual_time
async def test_messages_that_fail_together_share_their_requests(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=50, retries=1)
    async def store(numbers: list[int]) -> list[Exception]:
        return [ValueError("down")] * len(numbers)

    memory.add(*range(50))
    async with at_work(worker):
        await virtual_time.until(lambda: len(memory.having("delayed")) == 50)
        assert memory.requests == ["settings", "nack"]


@in_virtual_time
async def test_a_list_of_the_wrong_length_rejects_all_messages(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=3, retries=5)
    async def store(numbers: list[int]) -> Any:
        return [1] if 0 in numbers else "ignored"

    memory.add(*range(6))
    await drain(worker)
    assert (memory.bodies("dead"), memory.bodies("acked")) == ([0, 1, 2], [3, 4, 5])


@pytest.mark.sweep
@in_virtual_time
async def test_an_outage_with_a_breaker_makes_no_dead_letters(memory: Memory, worker: Worker) -> None:
    failed = []

    @worker.bulk_handler(QUEUE, size=40, retries=2, circuit_breaker_seconds=60)
    async def store(numbers: list[int]) -> None:
        if now() < 6:
            failed.append(len(numbers))
            raise ConnectionError

    memory.add(*range(80))
    await drain(worker)
    assert len(memory.having("acked")) == 80
    assert failed[:3] == [40, 20, 10]
    assert set(failed[3:]) == {1}
    assert len(failed) <= 8 + 6 * 10


@pytest.mark.sweep
@in_virtual_time
async def test_a_short_outage_makes_no_dead_letters_even_without_a_breaker(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=500, retries=1)
    async def store(_numbers: list[int]) -> None:
        if now() < 6:
            raise ConnectionError

    memory.add(*range(40))
    await drain(worker)
    assert len(memory.having("acked")) == 40


@pytest.mark.sweep
@in_virtual_time
async def test_a_full_list_of_bad_messages_does_not_block_the_next_list(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=40, retries=0)
    async def store(numbers: list[int]) -> None:
        if min(numbers) < 40:
            raise ValueError("bad row")

    memory.add(*range(50))
    await drain(worker)
    assert [each.ended_at < 1 for each in memory.having("acked")] == [True] * 10


async def test_a_wait_on_an_ordered_queue_is_warned_of(client: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    worker, calls = Worker(client), []
    await client.define_queue(QUEUE, {"max_leased_per_group": 1})

    @worker.bulk_handler(QUEUE, size=2, wait_seconds=600)
    async def store(texts: list[str]) -> None:
        calls.append(sorted(texts))

    await client.enqueue(QUEUE, [NewMessage(body=text, group=text[0]) for text in ("a1", "a2", "b1", "b2")])
    await drain(worker)
    assert calls == [["a1", "b1"], ["a2", "b2"]]
    assert caplog.text.count("set wait_seconds=0") == 1


@pytest.mark.sweep
@in_virtual_time
async def test_after_a_crash_the_worker_holds_one_list_which_doubles(memory: Memory, worker: Worker) -> None:
    calls = []

    @worker.bulk_handler(QUEUE, size=10, concurrency=3, retries=1)
    async def store(numbers: list[int]) -> None:
        await asyncio.sleep(0.1)
        calls.append((len(numbers), len(memory.having("leased"))))

    memory.add(*range(65))
    for message in memory.messages[:25]:
        message.failures = 1
    await drain(worker)
    assert calls == [(1, 1), (2, 2), (4, 4), (8, 8), (10, 10), (10, 10), *[(10, 30)] * 3]


@pytest.mark.sweep
@in_virtual_time
async def test_a_bad_neighbour_cannot_fail_the_last_attempt(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=10, retries=1)
    async def store(numbers: list[int]) -> Any:
        return [ValueError("bad row")] * len(numbers) if {5, 15} & set(numbers) else None

    memory.add(*range(20))
    for message in memory.messages[:10]:
        message.failures = 1  # by a crash
    await drain(worker)
    assert memory.bodies("dead") == [5, 15]


@in_virtual_time
async def test_a_timeout_of_an_async_call_is_split(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=4, retries=0, timeout_seconds=1)
    async def store(numbers: list[int]) -> None:
        await asyncio.sleep(600 * (2 in numbers))

    memory.add(*range(4))
    await drain(worker)
    assert (memory.bodies("dead"), memory.bodies("acked")) == ([2], [0, 1, 3])


async def test_a_timeout_in_a_thread_fails_each_message(client: AsyncClient) -> None:
    worker, done = Worker(client), threading.Event()

    @worker.bulk_handler(QUEUE, size=3, retries=0, dead_letter_queue="dead", timeout_seconds=0.01)
    def store(numbers: list[int]) -> None:
        if len(numbers) == 3:
            done.wait()

    await enqueued(client, 1, 2, 3)
    await drain(worker)
    done.set()
    assert worker.counts.ended == {(QUEUE, "rejected"): 3}


async def test_only_the_loss_of_all_leases_interrupts_a_call(node: Node, client: AsyncClient) -> None:
    worker, held, cancelled = Worker(client), list[Delivery](), asyncio.Event()

    @worker.bulk_handler(QUEUE, size=2)
    async def store(_numbers: list[int], deliveries: list[Delivery]) -> None:
        held.extend(deliveries)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    await enqueued(client, 1, 2)
    async with at_work(worker):
        await until(lambda: held)
        lease_of(held[0]).lose("it was cancelled")
        await until(lambda: worker.counts.ended[QUEUE, "lost"])
        assert not cancelled.is_set()
        lease_of(held[1]).lose("it was cancelled")
        await cancelled.wait()


async def test_a_list_starts_at_max_leased_and_pausing_releases_it(node: Node, client: AsyncClient) -> None:
    worker = Worker(client)
    await client.define_queue(QUEUE, {"max_leased": 3})

    @worker.bulk_handler(QUEUE, size=10, wait_seconds=600, retries=0, dead_letter_queue="dead")
    async def store(_numbers: list[int]) -> None:
        raise PauseQueue(600)

    await enqueued(client, *range(5))
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "paused"] == 3)
    assert (await client.queue_settings(QUEUE))["pause"]
    assert (await client.stats(QUEUE))["ready"] == 5


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("prefix", "process"), [("async ", False), ("", False), pytest.param("", True, marks=pytest.mark.slow)]
)
async def test_each_message_gets_its_own_result_or_failure(
    node: Node,
    client: AsyncClient,
    load: Load,  # noqa: F811 - the imported fixture
    prefix: str,
    process: bool,
) -> None:
    program = load(f"""
import os
from raftq import Delivery

@worker.bulk_handler("jobs", size=9, retries=0, dead_letter_queue="dead", result_seconds=60, process={process})
{prefix}def pair(numbers: list[int], deliveries: list[Delivery]) -> list[tuple[int, int] | Exception]:
    if 4 in numbers:
        os._exit(1) if {process} else 1 / 0
    if 3 in numbers:
        {"await " if prefix else ""}deliveries[numbers.index(3)].ack(result=[0, 0])
    return [ValueError("odd one") if number == 1 else (number, number) for number in numbers]
""")
    program.worker.urls, program.worker.processes = client, 1 if process else None
    sent = await client.enqueue(QUEUE, [NewMessage(body=body) for body in (4, 0, "no number", 1, 2, 3)])
    ids = [message.id for message in sent.messages]
    await drain(program.worker)
    assert await program.pair.aresults([ids[1], *ids[4:]]) == [(0, 0), (2, 2), (0, 0)]
    for index, reason in (0, "exit code 1|division"), (2, "does not fit"), (3, "odd one"):
        with pytest.raises(JobFailed, match=reason):
            await program.pair.aresult(ids[index])


async def test_a_worker_with_middleware_needs_the_consent_of_a_bulk_handler(client: AsyncClient) -> None:
    worker = Worker(client)
    worker.middleware(lambda _delivery, proceed: proceed())

    @worker.bulk_handler("a", size=2)
    def store(_events: list[Event]) -> None: ...

    @worker.bulk_handler("b", size=2, middleware=False)
    def other(_events: list[Event]) -> None: ...

    with pytest.raises(ValueError, match=r"bulk handler store.*middleware=False"):
        await drain(worker)
    with pytest.raises(TypeError, match="other takes Event"):
        await other.aenqueue(7)
    await other.aenqueue(Event("click"))
    await worker.run(signals=False, until_empty=True, queues=["b"])
    assert worker.counts.ended == {("b", "acked"): 1}


def test_what_cannot_be_a_bulk_handler_is_refused() -> None:
    def single(_event: Event) -> None: ...
    def one_delivery(_events: list[Event], _delivery: Delivery) -> None: ...
    def store(_events: list[Event]) -> None: ...

    worker = Worker()
    for function in single, one_delivery, lambda: None, lambda _events: None:
        with pytest.raises(TypeError, match="A bulk handler takes the bodies"):
            worker.bulk_handler(QUEUE, size=2)(function)
    for size in 0, 1001:
        with pytest.raises(ValueError, match="size must be"):
            worker.bulk_handler(QUEUE, size=size)
    worker.bulk_handler(QUEUE, size=2)(store)
    with pytest.raises(ValueError, match="a bulk handler cannot share"):
        worker.handler(QUEUE)(single)


@pytest.mark.sweep
@in_virtual_time
async def test_a_nack_without_a_reason_is_not_taken_for_a_crash(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=100)
    async def store(numbers: list[int], deliveries: list[Delivery]) -> None:
        for number, delivery in zip(numbers, deliveries, strict=True):
            if number % 100 == 0 and not delivery.failures:
                await delivery.nack()

    memory.add(*range(1000))
    await drain(worker)
    assert "release" not in memory.requests
    assert sum(each.deliveries for each in memory.messages) == 1010


@in_virtual_time
async def test_an_exception_in_a_returned_tuple_fails_its_message(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=3, retries=0)
    async def store(numbers: list[int]) -> Any:
        return tuple(ValueError("bad row") if number == 1 else None for number in numbers)

    memory.add(0, 1, 2)
    await drain(worker)
    assert (memory.bodies("acked"), memory.bodies("dead")) == ([0, 2], [1])


@in_virtual_time
async def test_an_exception_class_in_the_returned_list_fails_its_message(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=3, retries=0)
    async def store(numbers: list[int]) -> Any:
        return [ValueError if number == 1 else None for number in numbers]

    memory.add(0, 1, 2)
    await drain(worker)
    assert (memory.bodies("acked"), memory.bodies("dead")) == ([0, 2], [1])


@in_virtual_time
async def test_a_repeated_call_gets_nested_values_unchanged(memory: Memory, worker: Worker) -> None:
    @worker.bulk_handler(QUEUE, size=4, retries=0)
    async def store(rows: list[dict[str, Any]]) -> None:
        if 1 in [row["numbers"].pop() for row in rows]:
            raise ValueError("bad row")

    memory.add(*[{"numbers": [number]} for number in range(4)])
    await drain(worker)
    assert [index for index, each in enumerate(memory.messages) if each.state != "acked"] == [1]


@with_memory_node
async def test_a_bulk_handler_that_starts_before_its_queue_gets_messages(client: AsyncClient) -> None:
    worker, calls = Worker(client), []

    @worker.bulk_handler(QUEUE, size=4)
    async def store(rows: list[int]) -> None:
        calls.append(rows)

    async with at_work(worker):
        await asyncio.sleep(2)
        await enqueued(client, 1)
        await asyncio.sleep(2)
    assert calls == [[1]]
