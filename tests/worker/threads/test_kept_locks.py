"""Under a limit of one, a job that has timed out keeps its lease until its code has ended. Its slot is free at once."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import flask
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Delivery, NewMessage, Refused, Worker
from raftq.client import internals
from raftq.client.consuming.leases import CANCELLED_SECONDS_MAX
from raftq.worker.jobs import supervisor
from raftq.worker.running import run_loop
from raftq.worker.threads.thread_pool import CLEAN_UP_SECONDS
from tests.support.waiting import until
from tests.worker.failures.poison_helpers import crash
from tests.worker.helpers import QUEUE, at_work
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import now

GROUP_LOCK = {"max_leased_per_group": 1}
#: The timeout in virtual time, and when the worker has abandoned a job that ignores it.
TIMEOUT_SECONDS = 10
ABANDONED_AT = TIMEOUT_SECONDS + CLEAN_UP_SECONDS

each_kind = pytest.mark.parametrize("is_bulk", [False, True], ids=["single", "bulk"])


async def send(client, *groups):
    """Enqueue a message for each group, whose body is its number. Return the ids."""
    messages = [NewMessage(body=number, group=group) for number, group in enumerate(groups)]
    return [message.id for message in (await client.enqueue(QUEUE, messages)).messages]


# With real threads


class SlowWriter:
    """The first attempt of message 0 blocks until `may_end` is set. Any attempt may time out on a slow machine."""

    def __init__(self):
        self.may_end, self.written = threading.Event(), []

    def write(self, delivery):
        if (delivery.body, delivery.failures) == (0, 0):
            self.may_end.wait(60)
        self.written.append((delivery.body, delivery.failures))

    def declare(self, worker, way, executor):
        def in_thread(delivery: Delivery) -> None:
            self.write(delivery)

        async def to_thread(delivery: Delivery) -> None:
            await asyncio.to_thread(self.write, delivery)

        async def in_executor(delivery: Delivery) -> None:
            await asyncio.get_running_loop().run_in_executor(executor, self.write, delivery)

        def bulk(_numbers: list[int], deliveries: list[Delivery]) -> None:
            self.write(*deliveries)

        async def bulk_to_thread(_numbers: list[int], deliveries: list[Delivery]) -> None:
            await asyncio.to_thread(self.write, *deliveries)

        function = locals()[way]
        options = {"timeout_seconds": 0.2, "backoff_seconds": 0, "concurrency": 1}
        if way.startswith("bulk"):
            worker.bulk_handler(QUEUE, size=1, **options)(function)
        else:
            worker.handler(QUEUE, **options)(function)

    def numbers(self):
        return [number for number, _ in self.written]


@pytest.fixture
def writer():
    writer = SlowWriter()
    yield writer
    writer.may_end.set()


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["in_thread", "to_thread", "in_executor", "bulk", "bulk_to_thread"])
async def test_a_timed_out_thread_writes_before_its_retry_and_the_next_job_of_its_group(client, writer, way):
    await client.define_queue(QUEUE, {"strict_order": True})
    await send(client, "ada", "ada", "bob")
    worker = Worker(client)
    with ThreadPoolExecutor() as executor:
        writer.declare(worker, way, executor)
        async with at_work(worker):
            await until(lambda: 2 in writer.numbers())  # in the only slot
            await asyncio.sleep(0.2)
            assert set(writer.numbers()) == {2}
            writer.may_end.set()
            await until(lambda: 1 in writer.numbers())
    assert [each for each in writer.written if each[0] != 2][:2] == [(0, 0), (0, 1)]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["in_thread", "to_thread", "bulk"])
@pytest.mark.parametrize(
    ("limits", "group"),
    [({}, "ada"), ({"max_leased": 2}, None), ({"max_leased_per_group": 2}, "ada"), (GROUP_LOCK, None)],
)
async def test_without_a_lock_the_retry_runs_beside_the_thread(client, writer, way, limits, group):
    await client.define_queue(QUEUE, limits)
    await send(client, group)
    worker = Worker(client)
    writer.declare(worker, way, None)
    async with at_work(worker):
        await until(lambda: writer.written)
    assert writer.written[0] != (0, 0)


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_lock_does_not_wait_for_the_thread_of_a_job_that_has_timed_out_with_it(client, writer, is_async):
    async def hang_in_loop(delivery: Delivery) -> None:
        if delivery.body and not delivery.failures:
            await asyncio.Event().wait()
        await asyncio.to_thread(writer.write, delivery)

    def hang_in_thread(delivery: Delivery) -> None:
        while delivery.body and not delivery.failures and not delivery.lost:
            writer.may_end.wait(0.01)
        writer.write(delivery)

    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada", "bob")
    worker = Worker(client, timeout_seconds=0.2, backoff_seconds=0)
    worker.handler(QUEUE)(hang_in_loop if is_async else hang_in_thread)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    assert set(writer.numbers()) == {1}


@pytest.mark.sweep
@pytest.mark.parametrize("has_middleware", [False, True])
async def test_the_lock_lasts_until_flasks_teardown_has_ended(client, writer, has_middleware, monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "CLEAN_UP_SECONDS", 0.01)
    app, worker = flask.Flask("shop"), Worker(client, timeout_seconds=0.2, backoff_seconds=0)
    app.teardown_appcontext(lambda _: "delivery" in flask.g and writer.write(flask.g.delivery))

    @worker.handler(QUEUE)
    def book(delivery: Delivery) -> None:
        flask.g.delivery = delivery

    if has_middleware:
        worker.middleware(lambda _, proceed: proceed())

    await client.define_queue(QUEUE, {"max_leased": 1})
    await send(client, None)
    with app.app_context():
        async with at_work(worker):
            await until(lambda: "keeps its lock" in caplog.text)
            await asyncio.sleep(0.2)
            assert not writer.written
            writer.may_end.set()
            await until(lambda: len(writer.written) >= 2)


@each_kind
async def test_flasks_teardown_gets_an_error_if_the_function_returns_after_its_timeout(client, writer, is_bulk):
    app, worker, errors = flask.Flask("shop"), Worker(client, timeout_seconds=0.1, retries=0), []
    app.teardown_appcontext(errors.append)

    def transfer(_: list[int]) -> None:
        writer.may_end.wait(60)

    (worker.bulk_handler(QUEUE, size=1) if is_bulk else worker.handler(QUEUE))(transfer)
    await client.enqueue(QUEUE, [NewMessage(body=1 if is_bulk else [1])])
    with app.app_context():
        async with at_work(worker):
            await until(lambda: worker.counts.ended)
            writer.may_end.set()
            await until(lambda: errors)
    assert "its job has timed out" in str(errors[0])


# In virtual time, where a task that ignores its cancellation stands for a thread


class Stubborn:
    """The first attempt of message N takes `seconds[N]`, whatever the worker does. Other attempts take no time."""

    def __init__(self, client, seconds, is_bulk=False, *, failures=0, size=1, grace_seconds=20, **options):
        self.worker, self._seconds, self._failures = Worker(client, grace_seconds=grace_seconds), seconds, failures
        #: The number, group, start and end of each attempt.
        self.runs = []

        async def one(delivery: Delivery) -> None:
            await self._work([delivery])

        async def many(_numbers: list[int], deliveries: list[Delivery]) -> None:
            await self._work(deliveries)

        options = {"timeout_seconds": TIMEOUT_SECONDS, "backoff_seconds": 0, "concurrency": 1} | options
        if is_bulk:
            self.worker.bulk_handler(QUEUE, size=size, **options)(many)
        else:
            self.worker.handler(QUEUE, **options)(one)

    async def _work(self, deliveries):
        end = now() + max(self._seconds.get(each.body, 0) * (each.failures == self._failures) for each in deliveries)
        self.runs += [(each.body, each.group, now(), end) for each in deliveries]
        while now() < end:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(end - now())

    def starts(self, number):
        return [start for each, _, start, _ in self.runs if each == number]


@pytest.mark.sweep
@each_kind
@with_memory_node
async def test_a_lock_ends_after_ten_minutes_and_the_job_is_retried(client, is_bulk, caplog):
    await client.define_queue(QUEUE, {"strict_order": True})
    await send(client, "ada", "ada")
    program = Stubborn(client, {0: 700}, is_bulk)
    async with at_work(program.worker):
        await asyncio.sleep(710)
    assert [number for number, *_ in program.runs] == [0, 0, 1]
    assert program.starts(0)[1] == pytest.approx(ABANDONED_AT + CANCELLED_SECONDS_MAX, abs=1)
    assert "gives up its lock" in caplog.text


@each_kind
@with_memory_node
async def test_a_limit_that_is_set_while_the_job_runs_is_a_lock(client, is_bulk):
    await send(client, None)
    program = Stubborn(client, {0: 60}, is_bulk)
    async with at_work(program.worker):
        await asyncio.sleep(1)
        await client.define_queue(QUEUE, {"max_leased": 1})
        await asyncio.sleep(70)
    assert program.starts(0)[1] == pytest.approx(60, abs=1)


@with_memory_node
async def test_a_lease_counts_as_a_lock_if_the_settings_have_never_been_read(client, monkeypatch):
    async def refuse(*_):
        raise Refused(400, {})

    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    monkeypatch.setattr(internals, "queue_details", refuse)
    program = Stubborn(client, {0: 60})
    async with at_work(program.worker):
        await asyncio.sleep(70)
    assert program.starts(0)[1] == pytest.approx(60, abs=1)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize("cancelled_at", [8, 12, 30])
@with_memory_node
async def test_a_cancelled_job_keeps_its_lock_and_counts_no_failure(client, is_bulk, cancelled_at):
    await client.define_queue(QUEUE, GROUP_LOCK)
    first, _ = await send(client, "ada", "ada")
    program = Stubborn(client, {0: 60}, is_bulk)
    program.worker._bindings[0].handlers[0].is_interruptible = False  # like a thread
    async with at_work(program.worker):
        await asyncio.sleep(cancelled_at)
        await client.cancel_message(QUEUE, first)
        await asyncio.sleep(70)
    assert program.starts(1) == [pytest.approx(60, abs=1)]
    assert len(program.starts(0)) == 1
    assert not (await client.stats(QUEUE))["totals"]["nacked"]


@each_kind
@with_memory_node
async def test_a_capacity_of_0_drops_no_lock(client, is_bulk):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    first, second = Stubborn(client, {0: 100}, is_bulk), Stubborn(client, {}, is_bulk)

    @first.worker.capacity
    async def capacity(_queue, _running):
        return now() < 20

    async with at_work(first.worker):
        await asyncio.sleep(25)
        async with at_work(second.worker):
            await asyncio.sleep(85)
    assert second.starts(0) == [pytest.approx(100, abs=1)]


@each_kind
@with_memory_node
async def test_an_operator_can_end_the_lock(client, is_bulk, caplog):
    await client.define_queue(QUEUE, GROUP_LOCK)
    first, _ = await send(client, "ada", "ada")
    program = Stubborn(client, {0: 100}, is_bulk)
    async with at_work(program.worker):
        await asyncio.sleep(30)
        await client.end_leases(QUEUE, ids=[first])
        await asyncio.sleep(120)
    assert program.starts(0)[1] == pytest.approx(30, abs=1)
    assert "gives up its lock" not in caplog.text


@each_kind
@with_memory_node
async def test_a_stopping_worker_fails_the_job_at_once(client, is_bulk):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    program = Stubborn(client, {0: 100}, is_bulk, retries=0, dead_letter_queue="dead")
    async with at_work(program.worker):
        await asyncio.sleep(30)
    assert now() < 31
    [dead] = (await client.peek("dead")).messages
    assert "TimeoutError" in dead.dead_letter.reason
    await asyncio.sleep(100)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize(("limits", "count"), [(GROUP_LOCK, 2), ({"max_leased": 1}, 1)])
@with_memory_node
async def test_the_diagnosis_names_the_worker_the_handler_and_the_timeout_of_locks(client, is_bulk, limits, count):
    await client.define_queue(QUEUE, limits)
    await send(client, "ada", "bob", "ada")
    program = Stubborn(client, dict.fromkeys(range(count), 60), is_bulk, concurrency=2)
    async with at_work(program.worker):
        await asyncio.sleep(50)
        causes = await client.causes(QUEUE)
        [cause] = [cause for cause in causes if cause.type == "kept-lock"]
        assert cause.text.startswith(f"`{cause.worker}` keeps {count} lock")
        assert f"`{'many' if is_bulk else 'one'}`" in cause.text
        assert "timeout_seconds=10" in cause.text
        assert all("is a lock" in cause.help for cause in causes if cause.type == "lease-limit")

        await asyncio.sleep(40)
        assert "kept-lock" not in [cause.type for cause in await client.causes(QUEUE)]


@with_memory_node
async def test_a_cancelled_job_that_outlasts_its_progress_timeout_keeps_its_lock(client):
    await client.define_queue(QUEUE, GROUP_LOCK)
    [first, _] = await send(client, "ada", "ada")
    program = Stubborn(client, {0: 60}, timeout_seconds=None, progress_timeout_seconds=10)
    async with at_work(program.worker):
        await asyncio.sleep(8)
        await client.cancel_message(QUEUE, first)
        await asyncio.sleep(40)
        assert any("progress_timeout_seconds=10" in cause.text for cause in await client.causes(QUEUE))
        await asyncio.sleep(20)
    assert program.starts(1) == [pytest.approx(60, abs=1)]


async def stop_beside_another_job(client, program, *, stop_at, job_ends_at, cleanup_seconds=0):
    """Stop the program's worker while it has a job of another queue. Return when a second worker has got a message."""

    @program.worker.handler("other")
    async def other(_body: int) -> None:
        try:
            await asyncio.sleep(job_ends_at - now())
        finally:
            await asyncio.sleep(cleanup_seconds)

    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada", "ada")
    await client.enqueue("other", [NewMessage(body=0)])
    async with at_work(program.worker):
        await asyncio.sleep(stop_at)
        program.worker.stop()
        while not (messages := await client.lease(QUEUE)):
            await asyncio.sleep(0.1)
        leased_at = now()
    assert now() < max(leased_at, job_ends_at) + cleanup_seconds + 1
    await asyncio.sleep(100)
    return leased_at, messages[0].failures


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize(
    ("stop_at", "thread_ends_at", "job_ends_at", "expected"),
    [(30, 35, 45, 35), (30, 100, 45, 45), (5, 20, 22, 20)],
    ids=["the thread ends first", "the other job ends first", "the timeout comes after the stop"],
)
@with_memory_node
async def test_a_stopping_worker_keeps_a_lock_while_it_waits_for_other_jobs(
    client, is_bulk, stop_at, thread_ends_at, job_ends_at, expected
):
    program = Stubborn(client, {0: thread_ends_at}, is_bulk)
    leased_at, failures = await stop_beside_another_job(client, program, stop_at=stop_at, job_ends_at=job_ends_at)
    assert (leased_at, failures) == (pytest.approx(expected, abs=1), 1)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize("grace_seconds", [0, 8])
@with_memory_node
async def test_after_the_grace_period_a_lock_lasts_until_the_other_jobs_have_cleaned_up(client, is_bulk, grace_seconds):
    program = Stubborn(client, {0: 100}, is_bulk, grace_seconds=grace_seconds)
    leased_at, _ = await stop_beside_another_job(client, program, stop_at=30, job_ends_at=90, cleanup_seconds=3)
    assert leased_at == pytest.approx(30 + grace_seconds + 3, abs=1)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize("grace_seconds", [0, 20])
@with_memory_node
async def test_a_worker_that_has_only_locks_stops_at_once(client, is_bulk, grace_seconds):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, *"abcd")
    program = Stubborn(client, dict.fromkeys(range(4), 100), is_bulk, concurrency=4, grace_seconds=grace_seconds)
    async with at_work(program.worker):
        await asyncio.sleep(70)
        assert (await client.stats(QUEUE))["leased"] == 4
    assert now() < 70.5
    await asyncio.sleep(1)
    assert (await client.stats(QUEUE))["ready"] == 4
    await asyncio.sleep(100)


@each_kind
@with_memory_node
async def test_the_lock_of_a_lone_attempt_does_not_delay_the_stop(client, is_bulk):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    await crash(client, 2)
    await client.enqueue("other", [NewMessage(body=0)])
    program = Stubborn(client, {0: 100}, is_bulk, failures=2, retries=1, dead_letter_queue="dead")

    @program.worker.handler("other")
    async def other(_body: int) -> None:
        await asyncio.sleep(1)  # so the suspect is released, and leased again

    async with at_work(program.worker):
        await asyncio.sleep(40)
        stopped_at = now()
    assert now() < stopped_at + 0.5
    await asyncio.sleep(100)


@pytest.mark.sweep
@each_kind
@with_memory_node
async def test_many_locks_leave_the_slot_to_other_groups(client, is_bulk, monkeypatch):
    monkeypatch.setattr(run_loop, "SETTLING_MAX", 2)
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, *"abcdefg")
    program = Stubborn(client, dict.fromkeys(range(6), 200), is_bulk, circuit_breaker_seconds=1)
    async with at_work(program.worker):
        await asyncio.sleep(300)
    assert program.starts(6)[0] < 7 * ABANDONED_AT


@with_memory_node
async def test_a_list_that_keeps_a_lock_is_not_split_and_its_other_messages_are_retried_at_once(client):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada", None)
    program = Stubborn(client, {0: 60}, is_bulk=True, size=2)
    async with at_work(program.worker):
        await asyncio.sleep(70)
    assert [program.starts(number)[1] for number in (0, 1)] == pytest.approx([60, ABANDONED_AT], abs=1)


@pytest.mark.sweep
@each_kind
@with_memory_node
async def test_a_lone_attempt_that_keeps_its_lock_does_not_stop_the_worker(client, is_bulk):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    await crash(client, 2)
    program = Stubborn(client, {0: 200}, is_bulk, failures=2, retries=1, dead_letter_queue="dead")
    async with at_work(program.worker):
        await asyncio.sleep(1)
        await client.enqueue(QUEUE, [NewMessage(body=1, group="bob")])
        await asyncio.sleep(210)
    assert program.starts(1)[0] - program.starts(0)[0] == pytest.approx(ABANDONED_AT, abs=1)


@with_memory_node
async def test_a_suspect_does_not_wait_for_a_lock(client):
    await client.define_queue(QUEUE, GROUP_LOCK)
    await send(client, "ada")
    program = Stubborn(client, {0: 200}, retries=1, dead_letter_queue="dead")
    async with at_work(program.worker):
        await asyncio.sleep(1)  # the only slot is taken
        await client.enqueue(QUEUE, [NewMessage(body=1, group="bob")])
        await crash(client, 2)
        await asyncio.sleep(210)
    assert program.starts(1)[0] < ABANDONED_AT + 5


@pytest.mark.sweep
@settings(max_examples=12)
@given(
    jobs=st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([0, 9, 12, 20, 45])), min_size=2, max_size=5),
    limits=st.sampled_from([GROUP_LOCK, {"strict_order": True}, {"max_leased": 1}]),
    is_bulk=st.booleans(),
)
def test_no_two_jobs_share_a_lock_and_all_are_done(jobs, limits, is_bulk):
    @with_memory_node
    async def run(client):
        await client.define_queue(QUEUE, limits)
        await send(client, *(group for group, _ in jobs))
        program = Stubborn(client, dict(enumerate(seconds for _, seconds in jobs)), is_bulk, concurrency=3)
        async with at_work(program.worker):
            while program.worker.counts.ended[QUEUE, "acked"] < len(jobs):
                await asyncio.sleep(5)

        free_at = {}
        for _, group, start, end in program.runs:
            lock = None if "max_leased" in limits else group
            assert start >= free_at.get(lock, 0)
            free_at[lock] = end

    run()
