"""The job that the enqueue of a chain returns tells how the chain stands, on a node and under a `Recorder`."""

import asyncio
from datetime import date

import pytest

from raftq import AsyncClient, Client, JobFailed, NotFound, Rejected, Worker, current_async_delivery
from raftq.testing import Recorder
from tests.client.memory_node import URL, MemoryNode
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node


class Shop:
    def __init__(self, worker):
        @worker.task(name="charge", result_seconds=600)
        async def charge(order: int) -> int:
            return order

        @worker.task(name="ship", queue="parcels", result_seconds=600)
        async def ship(order: int) -> date | None:
            if order == 13:
                raise Rejected("the carrier is down")
            return date(2030, 1, order) if order else None

        @worker.task(name="thank")
        async def thank(order: int) -> str:
            return "thanks"

        @worker.task(name="log", queue="logs")
        async def log(order: int) -> None: ...

        @worker.handler("dates", result_seconds=600)
        async def to_date(day: int) -> date:
            return date(2031, 1, day)

        self.worker, self.charge, self.ship = worker, charge, ship
        self.thank, self.log, self.to_date = thank, log, to_date

    def then(self, step):
        return self.charge.using(then=step.with_result())


@with_memory_node
async def test_the_result_of_a_chain_has_the_type_of_its_last_step(client):
    shop = Shop(Worker(client))
    jobs = [await shop.then(step).aenqueue(7) for step in (shop.ship, shop.to_date)]
    with pytest.raises(TimeoutError):
        await jobs[0].aresult(chain=True)

    async with at_work(shop.worker):
        results = [await job.aresult(chain=True, wait_seconds=60) for job in jobs]
    assert results == [date(2030, 1, 7), date(2031, 1, 7)]
    assert await jobs[0].aresult() == 7


@pytest.mark.sweep
@with_memory_node
async def test_a_program_without_the_last_task_gets_plain_json(client):
    shop = Shop(Worker(client))
    jobs = [await shop.then(shop.ship).aenqueue(order) for order in (7, 0)]
    await drain(shop.worker)

    @Worker(client).task(name="charge", result_seconds=600)
    async def charge(order: int) -> int: ...

    assert [await charge.job(job.id).aresult(chain=True) for job in jobs] == ["2030-01-07", None]


@with_memory_node
async def test_a_last_task_that_keeps_no_results_does_not_return_none(client):
    shop = Shop(Worker(client))
    jobs = await shop.then(shop.thank).aenqueue(7), await shop.thank.aenqueue(7)
    await drain(shop.worker)
    for job in jobs:
        assert (await job.astatus(chain=True)).state == "acked"
        with pytest.raises(NotFound, match="give thank result_seconds"):
            await job.aresult(chain=True)


@with_memory_node
async def test_a_watch_yields_each_step_with_its_own_body(client):
    shop = Shop(Worker(client))
    job = await shop.charge.using(then=shop.ship.using(delay_seconds=5).message(9), delay_seconds=5).aenqueue(7)
    async with at_work(shop.worker):
        watches = job.watch(chain=True), client.watch(job.queue, job.id, chain=True)
        seen = await asyncio.gather(*map(listed, watches))
    for steps in seen:
        delayed = [(step.queue, step.body) for step in steps if step.state == "delayed"]
        assert delayed == [(job.queue, {"order": 7}), ("parcels", {"order": 9})]
        assert (steps[-1].state, steps[-1].result) == ("acked", "2030-01-09")


async def listed(watch):
    return [step async for step in watch]


class Reversing:
    def encode(self, data):
        return data[::-1]

    decode = encode


@pytest.mark.sweep
async def test_results_and_errors_of_later_steps_pass_through_the_codec():
    async with AsyncClient(URL, transport=MemoryNode(), codec=Reversing()) as client:
        shop = Shop(Worker(client))
        good, bad = [await shop.then(shop.ship).aenqueue(order) for order in (7, 13)]
        await drain(shop.worker)
        assert await good.aresult(chain=True) == date(2030, 1, 7)
        [shipped], [failed] = [(await client.story(job.id)).chain for job in (good, bad)]
    assert (shipped.result, failed.call, failed.text) == (
        "2030-01-07",
        "ship(…)",
        "failed: rejected: the carrier is down",
    )


async def play(client, shop, work):
    """Return what the first jobs of several chains, and a batch of chains, say before and after the work."""
    batch, cancelled = client.batch("orders"), client.batch("cancelled")
    await batch.create()
    await cancelled.create()
    to_batch = shop.ship.using(then=shop.thank.using(batch=batch).message(0))
    jobs = [
        await shop.then(shop.ship).aenqueue(7),
        await shop.then(to_batch).aenqueue(13),
        await shop.then(shop.log).aenqueue(7),
        await shop.then(shop.ship.using(batch=cancelled)).aenqueue(7),
        await shop.ship.using(then=shop.charge.using(when="failed").message(1)).aenqueue(13),
        await shop.charge.using(then=[shop.ship.message(1), shop.ship.message(2)]).aenqueue(7),
    ]
    await cancelled.cancel()
    seen = [(await jobs[0].astatus(chain=True)).state]
    await work(shop.worker)
    for job in jobs:
        try:
            seen.append(await job.aresult(chain=True))
        except JobFailed as error:
            seen.append(error.reason[:29])
        except NotFound as error:
            seen.append("result_seconds" in str(error))
    state = await batch.wait(0)
    return [*seen, state.dead_letters, state.dead_letter_queues]


DOWN = "rejected: the carrier is down"
PLAYED = ["ready", date(2030, 1, 7), DOWN, True, "cancelled: this step has succ", DOWN, date(2030, 1, 1)]
PLAYED += [1, ["parcels.dead"]]


@with_memory_node
async def test_a_node_tells_how_each_chain_has_ended(client):
    assert await play(client, Shop(Worker(client)), drain) == PLAYED


async def test_a_recorder_tells_the_same():
    with Recorder() as recorder:
        async with AsyncClient() as client:
            work = lambda worker: recorder.work(worker, follow_failures=True)  # noqa: E731
            assert await play(client, Shop(Worker(client)), work) == PLAYED


def test_plain_code_follows_a_chain():
    shop = Shop(Worker())
    with Recorder() as recorder, Client() as client:
        job = shop.then(shop.ship).enqueue(7)
        recorder.work(shop.worker)
        assert job.result(chain=True) == date(2030, 1, 7)
        assert job.status(chain=True) == client.job(job.queue, job.id, chain=True) == next(job.watch(chain=True))
        with pytest.raises(TypeError, match="wait_seconds"):
            job.result(chain=True, timeout=1)


async def cancel_chains(client, work):
    """Return what `try_cancel` has found each time, and the steps that have run."""
    worker = Worker(client)
    found, ran = [], []

    @worker.task(result_seconds=600)
    async def step(name: str) -> str:
        failed = current_async_delivery().failed
        ran.append(f"{name}: {failed.reason}" if failed else name)
        if name in cancelled_in:
            found.append(await cancelled_in[name].atry_cancel(chain=True))
            await current_async_delivery().ack(result=name)
        return name

    def order(name, *later):
        refund = step.using(when="failed").message(f"refund of {name}")
        last = step.using(then=refund).message(later[-1])
        return step.using(then=step.using(then=last).message(later[0]) if later[1:] else last).aenqueue(name)

    await client.define_queue(step.queue, {"result_seconds": 600})
    cancelled_in = {}
    waiting = await order("a", "never")
    found += [await waiting.atry_cancel(chain=True), await waiting.atry_cancel(chain=True)]
    await work(worker)
    middle = cancelled_in["middle"] = await order("b", "middle", "never")
    await work(worker)
    last = cancelled_in["last"] = await order("c", "last")
    await work(worker)

    states = [await job.astatus(chain=True) for job in (waiting, middle, last)]
    return found, ran, [(state.state, state.cancelled) for state in states]


CANCELLED = (
    ["removed", "finished", "stopping", "stopping"],
    ["refund of a: cancelled", "b", "middle", "refund of b: cancelled", "c", "last"],
    [("dead", True), ("dead", True), ("acked", True)],
)


@with_memory_node
async def test_a_node_cancels_a_chain_by_its_first_job(client):
    assert await cancel_chains(client, drain) == CANCELLED


async def test_a_recorder_cancels_a_chain_in_the_same_way():
    with Recorder() as recorder:
        async with AsyncClient() as client:
            assert await cancel_chains(client, recorder.work) == CANCELLED


@with_memory_node
async def test_a_chain_that_cannot_be_followed_is_not_reported_as_cancelled(client):
    shop = Shop(Worker(client))
    job = await shop.log.using(then=shop.thank.message(7)).aenqueue(7)
    await client.ack("logs", [(await client.lease("logs"))[0].receipt])
    with pytest.raises(NotFound, match="result_seconds"):
        await job.acancel(chain=True)


@with_memory_node
async def test_try_cancel_says_what_it_has_found_and_only_a_removal_is_true(client):
    charge = Shop(Worker(client)).charge
    await client.define_queue(charge.queue, {"result_seconds": 600})
    jobs = [await charge.aenqueue(order) for order in range(4)]
    _, acked, failed = await client.lease(charge.queue, max=3)
    await client.ack(charge.queue, [acked.receipt])
    await client.reject(charge.queue, [failed.receipt])
    jobs.append(charge.job(f"{jobs[0].id}99"))

    found = [await job.atry_cancel() for job in jobs]
    assert found == ["stopping", "finished", "finished", "removed", "unknown"]
    assert list(map(bool, found)) == [False, False, False, True, False]
    assert await jobs[0].acancel() is False
