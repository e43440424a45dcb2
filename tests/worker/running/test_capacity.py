"""`@worker.capacity` says how many jobs of a queue this worker may run now."""

import asyncio
import logging
import math
import threading
from decimal import Decimal

import flask
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Delivery, NewMessage, Worker
from raftq.testing import Recorder
from raftq.worker.running.capacity import HANG_SECONDS, POLL_SECONDS, share_out
from tests.support.waiting import until
from tests.worker import virtual_time
from tests.worker.failures.poison_helpers import crash
from tests.worker.failures.standing_back_helpers import Fleet
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import now

#: A new number applies after this time.
SETTLED_SECONDS = POLL_SECONDS + 0.2

each_kind = pytest.mark.parametrize("is_bulk", [False, True], ids=["single", "bulk"])


class Program:
    """Its capacity function returns `allowed`, or raises it. Each job takes `seconds`."""

    def __init__(self, client, allowed, seconds, is_bulk=False, *, size=1, **options):
        self.worker, self.allowed, self.seconds = Worker(client), allowed, seconds
        self.running = 0
        #: The `running` of each call of the capacity function.
        self.asked = []
        #: The time, the body and the number of running calls at each start.
        self.starts = []

        async def one(number: int) -> None:
            await self.work([number])

        async def many(numbers: list[int]) -> None:
            await self.work(numbers)

        options = {"concurrency": 4} | options
        if is_bulk:
            self.worker.bulk_handler(QUEUE, size=size, **options)(many)
        else:
            self.worker.handler(QUEUE, **options)(one)
        self.worker.capacity(self.capacity)

    async def capacity(self, queue, running):
        self.asked.append(running)
        if isinstance(self.allowed, BaseException):
            raise self.allowed
        if self.allowed is NotImplemented:
            await asyncio.sleep(3000)
        return self.allowed if queue == QUEUE else True

    async def work(self, numbers):
        self.running += 1
        self.starts += [(now(), number, self.running) for number in numbers]
        await asyncio.sleep(self.seconds)
        self.running -= 1

    def numbers(self):
        return [number for _, number, _ in self.starts]


@pytest.mark.sweep
@settings(max_examples=5)
@given(st.lists(st.integers(0, 5), min_size=1, max_size=4), st.sampled_from([0.3, 1.7]), st.booleans())
def test_the_running_jobs_follow_the_capacity_and_none_is_interrupted(numbers, seconds, is_bulk):
    @with_memory_node
    async def run(client):
        program = Program(client, 0, seconds, is_bulk)
        await enqueued(client, *range(250))
        async with at_work(program.worker):
            for program.allowed in numbers:
                await asyncio.sleep(SETTLED_SECONDS)
                began = now()
                await asyncio.sleep(seconds + 0.5)
                counts = [running for at, _, running in program.starts if at >= began]
                assert max(counts, default=0) == min(program.allowed, 4)
        assert len(set(program.numbers())) == len(program.starts) == program.worker.counts.ended[QUEUE, "acked"]
        assert not (await client.stats(QUEUE))["totals"]["nacked"]

    run()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "count"),
    [
        *[(True, 4), (None, 4), (np.True_, 4), (math.inf, 4), (99, 4), (False, 0), (np.False_, 0), (-3, 0)],
        *[(1, 1), (2.9, 2), (Decimal("2.5"), 2), (np.int64(3), 3), (np.float32(0.9), 0)],
    ],
)
@with_memory_node
async def test_a_value_is_rounded_down_and_limited_by_the_concurrency(client, value, count, caplog):
    caplog.set_level(logging.INFO)
    program = Program(client, value, 5)
    await enqueued(client, *range(6))
    async with at_work(program.worker):
        await asyncio.sleep(3)
        assert (program.running, program.asked[-1]) == (count, count)
        assert f'raftq_worker_capacity{{queue="jobs"}} {count}\n' in program.worker.counts.as_text()
    assert [line for line in caplog.messages if "capacity" in line] == [
        f"this worker's capacity for jobs is {count} of 4"
    ]


@with_memory_node
async def test_at_0_a_worker_holds_only_its_running_job_sends_no_lease_and_serves_its_other_queues(client, monkeypatch):
    program, mails, leases, lease = Program(client, True, 10, concurrency=1, prefetch=5), [], [], client.lease
    monkeypatch.setattr(client, "lease", lambda queue, **options: leases.append(queue) or lease(queue, **options))

    @program.worker.handler("mails")
    async def mail(number: int) -> None:
        mails.append(number)

    await enqueued(client, *range(9))
    async with at_work(program.worker):
        await asyncio.sleep(1)
        program.allowed = False
        await asyncio.sleep(SETTLED_SECONDS)
        assert (await client.stats(QUEUE))["leased"] == 1

        leases.clear()
        await client.queue("mails").enqueue(7)
        await asyncio.sleep(60)
        assert (program.numbers(), mails, QUEUE in leases) == ([0], [7], False)

        program.allowed, program.seconds = True, 0
        await asyncio.sleep(3)
    assert program.numbers() == list(range(9))


@each_kind
@with_memory_node
async def test_an_idle_worker_ends_its_long_poll_at_0(client, is_bulk):
    program = Program(client, True, 0, is_bulk)
    await client.define_queue(QUEUE, {})
    async with at_work(program.worker):
        await asyncio.sleep(2)
        program.allowed = 0
        await asyncio.sleep(SETTLED_SECONDS)
        await enqueued(client, 1)
        await asyncio.sleep(30)
        assert (program.starts, (await client.stats(QUEUE))["ready"]) == ([], 1)


@with_memory_node
async def test_a_list_that_is_still_being_collected_is_released_at_0(client):
    program = Program(client, True, 0, is_bulk=True, size=10, wait_seconds=20)
    await enqueued(client, 1, 2)
    async with at_work(program.worker):
        await asyncio.sleep(2)
        program.allowed = 0
        await asyncio.sleep(30)
        assert (program.starts, (await client.stats(QUEUE))["ready"]) == ([], 2)


@pytest.mark.sweep
@with_memory_node
async def test_a_suspect_whose_turn_comes_at_0_is_released(client):
    program = Program(client, True, 20, retries=1, dead_letter_queue="dead")
    await enqueued(client, 0)
    await crash(client, 2)
    await client.pause(QUEUE)

    @program.worker.handler("mails")
    async def mail() -> None:
        await client.resume(QUEUE)
        await asyncio.sleep(2)
        program.allowed = 0
        await asyncio.sleep(5)

    await client.queue("mails").enqueue(1)
    async with at_work(program.worker):
        await asyncio.sleep(30)
        assert (program.starts, (await client.stats(QUEUE))["ready"]) == ([], 1)
        program.allowed = 1
        await asyncio.sleep(30)
    assert program.numbers() == [0]


@pytest.mark.sweep
@pytest.mark.parametrize("fault", [OSError("no sensor"), asyncio.CancelledError(), NotImplemented, "4", math.nan, [4]])
@pytest.mark.parametrize("before", [None, 2])
@with_memory_node
async def test_after_an_error_or_a_hang_the_last_number_stays_and_a_shutdown_does_not_wait(
    client, fault, before, caplog
):
    program = Program(client, before or fault, 1)
    await enqueued(client, *range(50))
    async with at_work(program.worker):
        await asyncio.sleep(2)
        program.allowed = fault
        await asyncio.sleep(HANG_SECONDS + 2)
        assert max((running for at, _, running in program.starts if at > 10), default=None) == before
        stopped_at = now()
    assert now() - stopped_at < 1.5
    assert caplog.text.count(f"the capacity for jobs stays {before or 0}, since capacity") == 1
    assert ("not called again until it returns: restart this worker" in caplog.text) == (fault is NotImplemented)


@pytest.mark.sweep
@each_kind
@with_memory_node
async def test_a_call_that_waits_for_its_ack_is_not_running(client, is_bulk, monkeypatch):
    program, settle = Program(client, True, 0, is_bulk), client.leases.settle

    async def settle_slowly(*arguments):
        await asyncio.sleep(5)
        return await settle(*arguments)

    monkeypatch.setattr(client.leases, "settle", settle_slowly)
    await enqueued(client, 1, 2)
    await drain(program.worker)
    assert (len(program.starts), len(program.asked) > 4, max(program.asked)) == (2, True, 0)


@pytest.mark.slow
def test_a_job_that_is_left_to_other_workers_is_not_running():
    asked = []

    class WithLicences(Fleet):
        def _worker(self, client, number):
            async def capacity(_queue, running):
                asked.append((number, now(), running))
                return running + 2

            worker = super()._worker(client, number)
            worker.capacity(capacity)
            return worker

    async def run():
        async with WithLicences(count=2, concurrency=16) as fleet:
            await fleet.send(range(400))
            await virtual_time.until(fleet.standing_back)
            began = now()
            await asyncio.sleep(8)
            assert fleet.standing_back() == [0]
        assert {running for number, at, running in asked if number == 0 and at > began} == {0}

    virtual_time.run(run())


@with_memory_node
async def test_until_empty_waits_for_the_capacity(client):
    program = Program(client, 0, 0)
    await enqueued(client, 1)
    asyncio.get_running_loop().call_later(5, setattr, program, "allowed", 1)
    await drain(program.worker)
    assert program.starts[0][0] >= 5


@pytest.mark.sweep
@with_memory_node
async def test_the_handlers_of_different_groups_share_the_number_and_none_starves(client):
    program = Program(client, 1, 0.7, groups=["ada"])

    @program.worker.handler(QUEUE, groups=["bob"])
    async def for_bob(delivery: Delivery) -> None:
        await program.work([delivery.body])

    await client.define_queue(QUEUE, {"max_leased_per_group": 5})
    await client.enqueue(QUEUE, [NewMessage(body=n, group="ada" if n < 100 else "bob") for n in range(103)])
    async with at_work(program.worker):
        await asyncio.sleep(30)
    assert {running for *_, running in program.starts} == {1}
    assert {100, 101, 102} < set(program.numbers())


@pytest.mark.sweep
@given(st.data(), st.lists(st.integers(1, 5), min_size=1, max_size=4), st.integers(0, 9))
def test_the_shares_of_a_queue_never_allow_more_jobs_than_its_capacity(data, concurrencies, turn):
    capacity = data.draw(st.integers(0, sum(concurrencies)))
    running = [data.draw(st.integers(0, each)) for each in concurrencies]
    shares = share_out(capacity, concurrencies, running, turn)
    assert all(0 <= share <= concurrency for share, concurrency in zip(shares, concurrencies, strict=True))
    assert sum(map(max, shares, running, strict=True)) <= max(capacity, sum(running))
    assert sum(share_out(capacity, concurrencies, [0] * len(running), turn)) == capacity


async def test_a_plain_function_has_its_own_thread_and_flask_context_and_may_hang_at_the_shutdown(client, caplog):
    app, worker, may_return, calls, done = flask.Flask("shop"), Worker(client), threading.Event(), [], []

    @worker.capacity
    def capacity(_queue, _running):
        calls.append((threading.current_thread(), "seen" in flask.g))
        flask.g.seen = True
        if len(calls) > 1:
            may_return.wait(60)

    worker.handler(QUEUE)(lambda _: done.append(threading.current_thread()))
    await enqueued(client, 1)
    with app.app_context():
        async with at_work(worker):
            await until(lambda: done and len(calls) == 2)
    may_return.set()
    assert not {thread for thread, _ in calls} & {*done, threading.current_thread()}
    assert not any(has_seen for _, has_seen in calls)
    assert "abandoned" not in caplog.text


def test_a_function_with_other_parameters_and_a_second_function_are_refused():
    worker = Worker()
    with pytest.raises(TypeError, match="takes the queue's name and `running`"):
        worker.capacity(lambda _queue: 1)
    worker.capacity(lambda _queue, _running: 1)
    with pytest.raises(ValueError, match="only one capacity function"):
        worker.capacity(lambda _queue, _running: 1)


def test_the_recorder_ignores_the_function():
    worker, done = Worker(), []
    worker.capacity(lambda _queue, _running: 0)
    handler = worker.handler(QUEUE)(lambda delivery: done.append(delivery.body))
    with Recorder() as recorder:
        handler.enqueue(1)
        recorder.work(worker)
    assert done == [1]
