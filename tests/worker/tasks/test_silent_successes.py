"""Nothing passes for a success in silence, and a job that cannot be checked harms no other."""

import asyncio
from dataclasses import dataclass

import pydantic
import pytest

from raftq import PauseQueue, Rejected, RetryLater, Worker, current_async_delivery, current_delivery
from raftq.client.log import Log
from raftq.testing import Recorder
from raftq.worker.arguments import wait_for_warnings
from raftq.worker.tasks import idle_groups
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node

TASKS = "raftq.tasks"


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    for module in wait_for_warnings, idle_groups:
        monkeypatch.setattr(module, "_log", Log("raftq.worker"))


@pytest.mark.parametrize("returned", [RetryLater("closed", delay_seconds=600), RetryLater])
@with_memory_node
async def test_a_returned_retry_later_is_raised_also_for_middlewares(client, returned):
    worker, seen = Worker(client, backoff_seconds=600), []

    @worker.middleware
    async def watch(_delivery, proceed):
        try:
            await proceed()
        except RetryLater:
            seen.append("raised")
            raise

    @worker.task
    async def pay():
        return returned

    job = await pay.aenqueue()
    async with at_work(worker):
        await asyncio.sleep(5)
    found = await client.job(TASKS, job.id)
    assert (found.state, found.failures, seen) == ("delayed", 1, ["raised"])


def test_a_recorder_raises_a_returned_retry_later():
    worker = Worker()

    @worker.task
    def pay():
        return RetryLater("closed")

    with Recorder(run=worker), pytest.raises(RetryLater, match="closed"):
        pay.enqueue()


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(
    ("returned", "outcomes"),
    [(Rejected("no"), ["rejected"]), (Rejected, ["rejected"]), (PauseQueue(60), ["paused", "acked"])],
)
@with_memory_node
async def test_a_returned_rejection_or_pause_counts_as_raised(client, returned, outcomes, is_bulk):
    worker, results = Worker(client), [None, returned]

    async def pay(orders: list[int]):
        return results.pop()

    await (worker.bulk_handler("orders", size=5) if is_bulk else worker.handler("orders"))(pay).aenqueue(
        7 if is_bulk else [7]
    )
    await drain(worker)
    assert worker.counts.ended == {("orders", outcome): 1 for outcome in outcomes}


def test_a_bulk_handlers_returned_pause_rejects_nothing_in_a_recorder():
    worker, results = Worker(), [None, PauseQueue(60)]

    @worker.bulk_handler("orders", size=5)
    def pay(orders: list[int]):
        return results.pop()

    with Recorder() as recorder:
        pay.enqueue(7)
        recorder.work(worker, follow_failures=True, seconds=120)
    assert not results


def test_a_returned_rejection_ends_a_chain_in_a_recorder():
    worker, shipped = Worker(), []
    charge = worker.task(name="charge")(lambda: Rejected("declined"))
    ship = worker.task(name="ship")(lambda: shipped.append(True))
    with Recorder(run=worker), pytest.raises(Rejected, match="declined"):
        charge.using(then=ship.message()).enqueue()
    assert not shipped


@pytest.mark.sweep
@pytest.mark.parametrize("error", [KeyError("broken"), SystemExit("broken")])
@with_memory_node
async def test_a_job_that_cannot_be_checked_is_logged_and_fails_alone_with_its_backoff(client, caplog, error):
    worker, ran = Worker(client, concurrency=1, backoff_seconds=60, retry_on=OSError), []

    @dataclass
    class Order:
        id: int

        def __getattribute__(self, name):
            if name == "__pydantic_extra__":  # raftq reads it when it meets an unknown key
                raise error
            return super().__getattribute__(name)

    @worker.task(name="ship")
    async def ship(order: Order):
        ran.append(order.id)

    for _ in range(120):
        await client.queue(TASKS).enqueue({"order": {"id": 0, "new": 1}}, attributes={"kind": "ship"})
    await ship.aenqueue(Order(1))
    async with at_work(worker) as running:
        await asyncio.sleep(30)
        assert not running.done()

    assert (ran, {(job.state, job.failures) async for job in client.find(TASKS)}) == ([1], {("delayed", 1)})
    assert f"{type(error).__name__}: " in caplog.text


class OwnError(Exception):
    def errors(self):
        return ["no dict"]


@with_memory_node
async def test_a_job_that_does_not_fit_waits_even_if_the_reason_cannot_be_described(client):
    class Order(pydantic.BaseModel):
        id: int
        _session: "OnlyForTypeCheckers" = pydantic.PrivateAttr(None)  # noqa: F821

        @pydantic.field_validator("id")
        @classmethod
        def refuse(cls, _):
            raise OwnError

    worker = Worker(client)

    @worker.task(name="ship")
    async def ship(order: Order): ...

    await client.queue(TASKS).enqueue({"order": {"id": 1}}, attributes={"kind": "ship", "raftq_kind_for": TASKS})
    async with at_work(worker):
        await asyncio.sleep(5)
    assert [(job.state, job.failures) async for job in client.find(TASKS)] == [("delayed", 0)]


def test_a_deferred_annotation_of_a_private_attribute_does_not_hide_why_a_job_does_not_fit():
    class Order(pydantic.BaseModel):
        id: int
        _session: OnlyForTypeCheckers = pydantic.PrivateAttr(None)  # noqa: F821

    @Worker().task
    def ship(order: Order): ...

    with pytest.raises(Rejected, match="missing field `id`"):
        ship._definition.signature.decode({"order": {}})


READERS = {
    "nothing": lambda: None,
    "signal": lambda: current_async_delivery().signal,
    "timed_out": lambda: current_async_delivery().timed_out,
    "signal, as in a thread": lambda: current_delivery().signal,
    "timed_out, as in a thread": lambda: current_delivery().timed_out,
}


@pytest.mark.sweep
@pytest.mark.parametrize("has_signal", [True, False])
@pytest.mark.parametrize("reads", READERS)
@with_memory_node
async def test_a_task_that_ignores_how_its_wait_has_ended_is_warned_of_once(client, caplog, reads, has_signal):
    worker = Worker(client)

    @worker.task
    async def refund():
        READERS[reads]()

    await refund.aenqueue_many([refund.using(wait_for="approval", delay_seconds=5).message()] * 2)
    if has_signal:
        await refund.asignal("approval", False)
    await drain(worker)
    assert caplog.text.count("has waited for a signal") == (reads == "nothing")


@pytest.mark.parametrize("settings", [{}, {"max_leased_per_group": 3}, {"fair": True}])
@with_memory_node
async def test_a_group_without_an_effect_is_warned_of_once_and_changes_no_setting(client, caplog, settings):
    await client.queue(TASKS).define(**settings)
    worker = Worker(client)
    for name in "ab":

        @worker.task(name=name)
        async def step(): ...

        await step.aenqueue_many([step.using(group="ada").message()] * 2)
    await drain(worker)

    assert caplog.text.count("strict_order=True") == (not settings)
    assert (await client.queue_settings(TASKS))["max_leased_per_group"] == settings.get("max_leased_per_group")
    assert "has waited for a signal" not in caplog.text
