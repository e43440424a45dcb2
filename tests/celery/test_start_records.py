"""A task without `acks_late` starts only after its record, and an unused record is withdrawn. In virtual time."""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest

from raftq import AsyncClient, Patience
from raftq.celery.lookahead import UNUSED_SECONDS
from raftq.client.connection.attempt_ids import ATTEMPT_HEADER
from raftq.client.connection.http.transport import Lost, NotSent, Response
from raftq.queues.features.single_starts import STARTED
from raftq.requests import NOT_STARTED, STARTED_ONCE
from tests.celery.helpers import packed
from tests.celery.receiver_helpers import TIMEOUT_SECONDS, consuming
from tests.client.memory_node import URL
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import now, until

WRITE_SECONDS = 0.005


class Link:
    """The worker's way to the node. `fault` gets the reason of each extension, or None for another request."""

    def __init__(self, node):
        self.node = node
        self.fault = lambda _reason: None
        self.reasons, self.delayed = [], []

    async def send(self, exchange):
        reason = next((each for each in (STARTED_ONCE, NOT_STARTED) if each.encode() in (exchange.body or b"")), None)
        self.reasons += [reason] if reason else []
        await asyncio.sleep(WRITE_SECONDS)
        match self.fault(reason):
            case "down":
                raise NotSent("refused")
            case "refused":
                return Response(403, {"Content-Type": "text/html"}, b"Forbidden")
            case "delayed":
                self.delayed += [exchange] if reason else []
                raise Lost("timeout")
            case "lost response":
                await self.node.send(exchange)
                raise Lost("reset")
        response = await self.node.send(exchange)
        if self.fault(reason) == "down":
            raise Lost("reset")
        return response

    async def deliver_delayed(self):
        """A later write often revokes the attempts of a failed call, but the client does not promise that."""
        delayed, self.delayed = self.delayed, []
        for exchange in delayed:
            headers = {name: value for name, value in exchange.headers.items() if name != ATTEMPT_HEADER}
            await self.node.send(exchange._replace(headers=headers))

    async def close(self): ...


class Worker:
    """Plays a pool with one slot."""

    def __init__(self, celery, link):
        self.celery, self.link = celery, link
        self.started, self.skipped = [], []
        self._next = 0

    async def start_next(self):
        """Return the index of the next task, or None if it was released."""
        await until(lambda: len(self.celery.received) > self._next)
        index, self._next = self._next, self._next + 1
        has_started = await self.celery.start(index)
        (self.started if has_started else self.skipped).append(int(self.celery.received[index]["headers"]["id"]))
        self.celery.receiver.settle(
            self.celery.received[index]["delivery_tag"], "early ack" if has_started else "unstart"
        )
        return index if has_started else None

    async def run(self, count, seconds=0.001):
        for _ in range(count):
            if (index := await self.start_next()) is not None:
                await asyncio.sleep(seconds)
                self.celery.receiver.report(self.celery.received[index]["delivery_tag"], "ack")


@asynccontextmanager
async def working(client, names, limit=16):
    await client.enqueue("jobs", [packed(task=name, id=str(number)) for number, name in enumerate(names)])
    link = Link(client._custom_transport)
    patience = Patience(timeout_seconds=TIMEOUT_SECONDS)
    async with AsyncClient(URL, transport=link, patience=patience) as own, consuming(own, limit=limit) as celery:
        yield Worker(celery, link)


def record_count(client):
    return len(list(client._custom_transport.replica.machine._state.txn.keys(STARTED, bytes([STARTED[0] + 1]))))


async def numbers(client, queue, state="any"):
    if queue not in [each["name"] for each in await client.queues()]:
        return set()
    return {int(each.body["headers"]["id"]) for each in (await client.peek(queue, state=state, limit=500)).messages}


async def crash(client, worker):
    """Return the tasks that wait again, and the dead letters."""
    worker.link.fault = lambda _: "down"
    await asyncio.sleep(2 * WRITE_SECONDS)
    if leased := (await client.peek("jobs", state="leased", limit=500)).messages:
        await client.end_leases("jobs", ids=[task.id for task in leased])
    return await numbers(client, "jobs"), await numbers(client, "jobs.dead")


@pytest.mark.sweep
@with_memory_node
async def test_quick_tasks_share_their_records_and_a_crash_leaves_few_that_have_not_run(client):
    async with working(client, "a" * 450) as worker:
        await worker.run(200)
        requests = len(worker.link.reasons)
        await worker.run(100)
        assert len(worker.link.reasons) - requests < 25

        waiting, dead = await crash(client, worker)
    assert (worker.started, waiting & set(worker.started)) == (list(range(300)), set())
    assert waiting | dead >= set(range(300, 450))
    assert 0 < len(dead - set(worker.started)) <= 8 * WRITE_SECONDS / 0.001


@pytest.mark.sweep
@with_memory_node
async def test_slow_tasks_are_not_recorded_ahead(client):
    async with working(client, "a" * 30) as worker:
        await worker.run(20, seconds=0.1)
        waiting, _ = await crash(client, worker)
    assert (waiting, worker.link.reasons) == (set(range(20, 30)), [STARTED_ONCE] * 20)


@pytest.mark.sweep
@pytest.mark.parametrize(("known", "other"), [("a", "late"), (None, None)])
@with_memory_node
async def test_only_a_name_that_has_started_without_acks_late_is_recorded_ahead(client, known, other):
    async with working(client, [known] * 100 + [other] * 50) as worker:
        await worker.run(100)
        waiting, _ = await crash(client, worker)
    assert waiting == set(range(100, 150))


@pytest.mark.sweep
@with_memory_node
async def test_the_records_behind_a_long_task_are_withdrawn_and_made_again_at_their_turn(client):
    async with working(client, "a" * 200) as worker:
        await worker.run(100)
        await worker.start_next()
        assert record_count(client) > 2

        await asyncio.sleep(3 * UNUSED_SECONDS)
        assert record_count(client) == 1

        await worker.run(99)
    assert (worker.started, worker.skipped) == (list(range(200)), [])


@pytest.mark.sweep
@pytest.mark.parametrize("count", [90, 95, 100, 105])
@with_memory_node
async def test_a_worker_that_stops_returns_the_tasks_that_it_has_recorded_ahead(client, count):
    async with working(client, "a" * 300, limit=4) as worker:
        await worker.run(count)
    assert await numbers(client, "jobs", "ready") == set(range(count, 300))


@pytest.mark.sweep
@pytest.mark.parametrize("verb", ["nack", "back off", "release"])
@with_memory_node
async def test_a_task_that_celery_returns_before_its_start_is_no_dead_letter(client, verb):
    async with working(client, "a" * 101) as worker:
        await worker.run(100)
        await worker.celery.settle(100, verb)
        assert NOT_STARTED in worker.link.reasons
    assert await numbers(client, "jobs") == {100}


@with_memory_node
async def test_a_task_that_the_pool_drops_after_its_record_returns(client):
    async with working(client, "a") as worker:
        assert await worker.celery.start(0)
        await worker.celery.settle(0, "unstart")
    assert await numbers(client, "jobs", "ready") == {0}


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["down", "lost response", "refused"])
@with_memory_node
async def test_without_a_record_one_task_waits_and_then_all_return(client, fault):
    async with working(client, "a" * 10) as worker:
        worker.link.fault = lambda _: fault
        began = now()
        await worker.run(10)
        assert (worker.started, worker.skipped) == ([], list(range(10)))
        assert now() - began < TIMEOUT_SECONDS + 1

        worker.link.fault = lambda _: None
        await worker.run(10)
    assert (sorted(worker.started), await numbers(client, "jobs.dead")) == (list(range(10)), set())


@with_memory_node
async def test_an_outage_leaves_no_dead_letter(client):
    async with working(client, "a") as worker:
        worker.link.fault = lambda _: "down"
        await worker.run(1)
        await asyncio.sleep(5)

        worker.link.fault = lambda _: None
        await worker.run(1)
    assert (worker.skipped, worker.started) == ([0], [0])


@pytest.mark.sweep
@with_memory_node
async def test_a_withdrawal_that_arrives_late_cannot_repeat_a_task(client):
    async with working(client, "a" * 110) as worker:
        await worker.run(100)
        worker.link.fault = lambda reason: "delayed" if reason == NOT_STARTED else None
        await asyncio.sleep(TIMEOUT_SECONDS + 2)
        worker.link.fault = lambda _: None
        await asyncio.sleep(5)

        while await worker.start_next() is None:
            await asyncio.sleep(0)
        assert worker.link.delayed
        await worker.link.deliver_delayed()
        _, dead = await crash(client, worker)
    assert worker.started[-1] in dead


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["cancellation", "purge", "deletion", "expiry"])
@with_memory_node
async def test_a_waiting_task_that_the_worker_has_lost_does_not_start(client, end):
    async with working(client, "a") as worker:
        [task] = (await client.peek("jobs", state="leased")).messages
        if end == "expiry":
            await client.change_queue("jobs", {"paused": True})  # or the worker would lease the task again
            await client.end_leases("jobs", ids=[task.id])
        elif end == "cancellation":
            await client.cancel_message("jobs", task.id)
        else:
            await (client.purge_queue if end == "purge" else client.delete_queue)("jobs")

        await worker.run(1)
    assert (worker.started, worker.skipped) == ([], [0])


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(30))
@with_memory_node
async def test_whenever_a_worker_crashes_no_task_has_started_twice_or_returns_after_its_start(client, seed):
    random = Random(seed)
    faults = random.sample(["down", "refused", "delayed", "lost response"], 2)

    async def disturb():
        while True:
            await asyncio.sleep(random.choice([0.02, 0.1, 1]))
            fault, target = random.choice(faults), random.choice([STARTED_ONCE, NOT_STARTED, "all"])
            worker.link.fault = lambda reason: fault if target in (reason, "all") else None  # noqa: B023
            await asyncio.sleep(random.choice([0.01, 0.6, TIMEOUT_SECONDS + 2]))
            worker.link.fault = lambda _: None
            if random.random() < 0.5:
                await worker.link.deliver_delayed()

    async with working(client, "a" * 150, limit=random.choice([2, 16])) as worker:
        disturbing = asyncio.create_task(disturb())
        for _ in range(random.randrange(1, 6)):
            await worker.run(random.randrange(25))
            await worker.run(1, seconds=random.choice([0, 0.6, 3]))
        await worker.start_next()

        disturbing.cancel()
        with suppress(asyncio.CancelledError):
            await disturbing
        await worker.link.deliver_delayed()
        waiting, dead = await crash(client, worker)

    started = set(worker.started)
    assert (len(worker.started), waiting & started) == (len(started), set())
    assert waiting | dead | started == set(range(150))
