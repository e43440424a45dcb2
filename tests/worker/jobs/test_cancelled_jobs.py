"""A job that is cancelled while it runs: whether it is acked, and how long it keeps its group and its slot."""

import asyncio
import threading
from contextlib import nullcontext, suppress

import flask
import pytest

from raftq import Client, Delivery, Enqueue, LeaseLost, NewMessage, NextMessage, Worker, checkpoint, current_delivery
from raftq.client.consuming import cancellation_watch, leases
from raftq.client.consuming.delivery import lease_of
from raftq.client.consuming.leases import CANCELLED_SECONDS_MAX
from raftq.testing import Recorder
from tests.support.waiting import until
from tests.worker.helpers import at_work
from tests.worker.memory_worker import with_memory_node

#: The ways in which a thread learns of its cancellation.
LOOKS = {
    "lost": lambda delivery: delivery.lost,
    "cancelled": lambda delivery: delivery.cancelled,
    "report": lambda delivery: delivery.report(1),
    "extend": lambda delivery: delivery.extend(),
    "checkpoint": lambda _: checkpoint("step", int),
    "transact": lambda delivery: delivery.transact([Enqueue("refunds", [NewMessage(body="forbidden")])]),
}
each_look = pytest.mark.parametrize("look", [None, *LOOKS])


@pytest.fixture
def _quick_notices(monkeypatch):
    monkeypatch.setattr(cancellation_watch, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(cancellation_watch, "FRESH_SECONDS", 0.0)


async def send(client, *groups):
    """Enqueue a message for each group, whose body is its number. Return the id of the first."""
    await client.define_queue("jobs", {"max_leased_per_group": 1, "result_seconds": 6000})
    await client.define_queue("refunds", {})
    then = [NextMessage(queue="refunds", body="refund", when="failed")]
    messages = [NewMessage(body=number, group=group, then=then) for number, group in enumerate(groups)]
    return (await client.enqueue("jobs", messages)).messages[0].id


async def cancel(client, message_id, holder=None):
    """Return when the client that holds the lease knows of the cancellation."""
    await client.cancel_message("jobs", message_id)
    await until(lambda: any(held.is_cancelled for held in (holder or client.leases)._held))


async def end_of(client, message_id):
    job = await client.job("jobs", message_id, wait_seconds=60)
    return job.state, [message.body for message in (await client.peek("refunds")).messages]


def look_at(delivery, look):
    if look is not None:
        with suppress(LeaseLost):
            LOOKS[look](delivery)


@pytest.mark.sweep
@each_look
@pytest.mark.usefixtures("_quick_notices")
async def test_a_thread_is_acked_unless_it_has_learned_of_its_cancellation(client, look):
    worker = Worker(client)
    events, may_look, may_end = [], threading.Event(), threading.Event()

    @worker.middleware
    async def transaction(delivery, proceed):
        try:
            await proceed()
            events.append(f"commit {delivery.body}")
        except asyncio.CancelledError:
            events.append(f"rollback {delivery.body}")
            raise

    @worker.handler("jobs", concurrency=2)
    def ship(number: int) -> None:
        assert not current_delivery().lost
        events.append(f"start {number}")
        if number == 0:
            may_look.wait(60)
            look_at(current_delivery(), look)
            events.append("looked")
            may_end.wait(60)

    first = await send(client, "ada", "ada")
    async with at_work(worker):
        await until(lambda: events)
        await cancel(client, first)
        may_look.set()
        await until(lambda: "looked" in events)
        await client.leases.extend(list(client.leases._held))
        assert ((await client.job("jobs", first)).state, events) == ("leased", ["start 0", "looked"])

        may_end.set()
        await until(lambda: "commit 1" in events)
        assert await end_of(client, first) == (("dead", ["refund"]) if look else ("acked", []))
    assert events[2:] == ["rollback 0" if look else "commit 0", "start 1", "commit 1"]


@pytest.mark.sweep
@each_look
def test_a_recorder_acks_a_cancelled_job_unless_it_has_learned_of_that(look):
    worker = Worker()

    @worker.task(result_seconds=60)
    def ship() -> None:
        assert job.try_cancel() == "stopping"
        look_at(current_delivery(), look)

    with Recorder() as recorder:
        job = ship.enqueue()
        recorder.work(worker)
        assert (job.status().state, job.status().cancelled) == ("dead" if look else "acked", True)


@pytest.mark.sweep
@pytest.mark.parametrize("look", [None, "lost"])
@pytest.mark.parametrize("end", ["ack", "block"])
@pytest.mark.usefixtures("_quick_notices")
async def test_the_thread_of_a_consumer_can_ack_unless_it_has_learned_of_its_cancellation(node, client, look, end):
    holders, may_end = [], threading.Event()

    def consume():
        outcome = pytest.raises(LeaseLost) if look else nullcontext()
        with Client(node.url) as own, own.queue("jobs").consume() as messages, outcome, next(messages) as delivery:
            holders.append(lease_of(delivery._wrapped).keeper)
            may_end.wait(60)
            look_at(delivery, look)
            if end == "ack":
                delivery.ack()

    first = await send(client, "ada")
    consuming = asyncio.ensure_future(asyncio.to_thread(consume))
    await until(lambda: holders or (consuming.done() and consuming.result()))
    await cancel(client, first, holders[0])
    may_end.set()
    await consuming
    assert await end_of(client, first) == (("dead", ["refund"]) if look else ("acked", []))


@pytest.mark.usefixtures("_quick_notices")
async def test_a_coroutine_that_a_plain_function_has_returned_is_interrupted(client):
    worker, started = Worker(client), asyncio.Event()

    async def work():
        started.set()
        await asyncio.Event().wait()

    worker.handler("jobs")(lambda _delivery: work())
    first = await send(client, "ada")
    async with at_work(worker):
        await started.wait()
        await client.cancel_message("jobs", first)
        assert await end_of(client, first) == ("dead", ["refund"])


@pytest.mark.sweep
@pytest.mark.parametrize("start_seconds", [0.1, 1.4, 1.9])
@with_memory_node
async def test_an_async_job_keeps_its_group_until_it_has_cleaned_up(client, start_seconds):
    worker, events = Worker(client), []

    @worker.handler("jobs", lease_seconds=2)
    async def edit(number: int) -> None:
        events.append(f"start {number}")
        if number == 0:
            try:
                await asyncio.sleep(600)
            finally:
                await asyncio.sleep(4)
                events.append("cleaned up")

    first = await send(client, "ada", "ada")
    async with at_work(worker):
        await asyncio.sleep(start_seconds)
        await client.cancel_message("jobs", first)
        await asyncio.sleep(6)
    assert events == ["start 0", "cleaned up", "start 1"]


@pytest.mark.sweep
@pytest.mark.parametrize("timeout_seconds", [None, 100])
@pytest.mark.parametrize("second_group", ["ada", "bob"])
@with_memory_node
async def test_a_cancelled_thread_that_hangs_frees_its_group_and_its_slot_at_the_bound(
    client, timeout_seconds, second_group
):
    worker, starts = Worker(client), []
    now = asyncio.get_running_loop().time

    @worker.handler("jobs", concurrency=1, timeout_seconds=timeout_seconds)
    async def hang(number: int) -> None:
        starts.append(now())
        await asyncio.sleep(0 if number else 3000)

    worker._bindings[0].handlers[0].is_interruptible = False  # virtual time has no threads
    first = await send(client, "ada", second_group)
    async with at_work(worker):
        await asyncio.sleep(1)
        await client.cancel_message("jobs", first)
        await asyncio.sleep(CANCELLED_SECONDS_MAX + 10)
        assert await end_of(client, first) == ("dead", ["refund"])
    assert starts[1] - starts[0] == pytest.approx(timeout_seconds or CANCELLED_SECONDS_MAX, abs=3)


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["returns", "looks", "raises"])
@with_memory_node
async def test_a_bulk_call_keeps_a_cancelled_message_and_acks_it_only_if_it_has_done_its_work(client, end):
    worker, calls = Worker(client), []

    @worker.bulk_handler("jobs", size=9, concurrency=2, lease_seconds=2)
    async def store(numbers: list[int], deliveries: list[Delivery]) -> None:
        calls.append(sorted(numbers))
        if 0 in numbers:
            await asyncio.sleep(30)
            calls.append("ended")
            if end == "raises":
                raise OSError
            if end == "looks":
                assert sum(delivery.cancelled for delivery in deliveries) == 1

    first = await send(client, "ada", "bob", "ada")
    async with at_work(worker):
        await asyncio.sleep(5)
        await client.cancel_message("jobs", first)
        assert await end_of(client, first) == (("acked", []) if end == "returns" else ("dead", ["refund"]))
        await asyncio.sleep(5)
    assert calls[:2] == [[0, 1], "ended"]
    assert sorted(number for call in calls[2:] for number in call) == ([1, 2] if end == "raises" else [2])


@with_memory_node
async def test_a_lost_lease_is_no_cancellation(client):
    worker, seen = Worker(client), []

    @worker.handler("jobs")
    async def export(_number: int, delivery: Delivery) -> None:
        try:
            await asyncio.sleep(600)
        finally:
            seen.append((delivery.lost, delivery.cancelled))

    first = await send(client, "ada")
    async with at_work(worker):
        await asyncio.sleep(1)
        await client.end_leases("jobs", ids=[first])
        await asyncio.sleep(20)
        await client.cancel_message("jobs", first)
        await asyncio.sleep(1)
    assert seen == [(True, False), (True, True)]


@pytest.mark.sweep
@pytest.mark.parametrize("has_second_checkpoint", [False, True])
@pytest.mark.usefixtures("_quick_notices")
async def test_a_thread_learns_of_its_cancellation_only_before_a_checkpoint(client, has_second_checkpoint):
    worker, events, may_end = Worker(client), [], threading.Event()

    def ship() -> None:
        events.append("ship")
        may_end.wait(60)

    @worker.handler("jobs")
    def order(_number: int) -> None:
        checkpoint("ship", ship)
        if has_second_checkpoint:
            checkpoint("mail", events.append, "mail")

    first = await send(client, "ada")
    async with at_work(worker):
        await until(lambda: events)
        await cancel(client, first)
        may_end.set()
        assert await end_of(client, first) == (("dead", ["refund"]) if has_second_checkpoint else ("acked", []))
    assert events == ["ship"]


def test_a_recorder_acks_a_job_that_is_cancelled_within_its_last_checkpoint():
    worker = Worker()

    def pack() -> None:
        job.cancel()

    @worker.task(result_seconds=60)
    def ship() -> None:
        checkpoint("pack", pack)

    with Recorder() as recorder:
        job = ship.enqueue()
        recorder.work(worker)
        assert job.status().state == "acked"


@pytest.mark.sweep
@pytest.mark.parametrize("form", ["single", "bulk", "bulk with another message"])
@pytest.mark.parametrize("look", [None, "lost"])
@pytest.mark.usefixtures("_quick_notices")
async def test_the_teardown_of_flask_gets_an_error_if_a_cancelled_thread_is_not_acked(client, form, look):
    worker, app = Worker(client), flask.Flask("shop")
    errors, started, may_end = [], threading.Event(), threading.Event()
    app.teardown_appcontext(errors.append)
    groups = ["ada", "bob"] if form == "bulk with another message" else ["ada"]

    def work(deliveries):
        started.set()
        may_end.wait(60)
        for delivery in deliveries:
            look_at(delivery, look)

    def one(_number: int) -> None:
        work([current_delivery()])

    def many(_numbers: list[int], deliveries: list[Delivery]) -> None:
        work(deliveries)

    if form == "single":
        worker.handler("jobs")(one)
    else:
        worker.bulk_handler("jobs", size=len(groups), wait_seconds=60)(many)

    first = await send(client, *groups)
    with app.app_context():
        async with at_work(worker):
            await until(started.is_set)
            await cancel(client, first)
            may_end.set()
            assert await end_of(client, first) == (("dead", ["refund"]) if look else ("acked", []))
            assert [error is None for error in errors] == [look is None or len(groups) > 1]


def declare_async(worker, form, function):
    async def one(number: int) -> None:
        await function(number)

    async def many(numbers: list[int]) -> None:
        await function(*numbers)

    if form == "single":
        worker.handler("jobs", concurrency=2)(one)
    else:
        worker.bulk_handler("jobs", size=1, concurrency=2)(many)


@pytest.mark.sweep
@pytest.mark.parametrize("form", ["single", "bulk"])
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.usefixtures("_quick_notices")
async def test_an_async_job_keeps_its_group_while_its_executor_call_runs(client, monkeypatch, form, hangs):
    worker, events, may_end = Worker(client), [], threading.Event()
    if hangs:
        monkeypatch.setattr(leases, "CANCELLED_SECONDS_MAX", 0.2)

    def write(number):
        events.append(f"start {number}")
        if number == 0:
            may_end.wait(600)
        events.append(f"end {number}")

    async def edit(number):
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(asyncio.to_thread(write, number))
        except asyncio.CancelledError:
            events.append("interrupted")
            raise

    declare_async(worker, form, edit)
    first = await send(client, "ada", "ada")
    try:
        async with at_work(worker):
            await until(lambda: events)
            await client.cancel_message("jobs", first)
            await until(lambda: "interrupted" in events)
            if not hangs:
                assert (await client.job("jobs", first, wait_seconds=0.3)).state == "leased"
                may_end.set()

            await until(lambda: "end 1" in events)
            assert await end_of(client, first) == ("dead", ["refund"])
        assert events[2:] == (["start 1", "end 1"] if hangs else ["end 0", "start 1", "end 1"])
    finally:
        may_end.set()


@pytest.mark.sweep
@pytest.mark.parametrize("form", ["single", "bulk"])
@pytest.mark.usefixtures("_quick_notices")
async def test_a_cancelled_job_waits_for_no_executor_call_of_other_work(client, form):
    worker, started, may_end = Worker(client), asyncio.Event(), threading.Event()
    both_run = threading.Barrier(3)

    def block():
        both_run.wait(60)
        may_end.wait(600)

    async def edit(_number):
        started.set()
        await asyncio.Event().wait()

    declare_async(worker, form, edit)
    awaited, abandoned = (asyncio.ensure_future(asyncio.to_thread(block)) for _ in range(2))
    try:
        await asyncio.to_thread(both_run.wait, 60)
        abandoned.cancel()
        first = await send(client, "ada")
        async with at_work(worker):
            await started.wait()
            await client.cancel_message("jobs", first)
            assert await end_of(client, first) == ("dead", ["refund"])
    finally:
        may_end.set()
        await awaited
