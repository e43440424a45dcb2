"""An idle worker gets the jobs that only other releases have refused, and no other delayed job."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Delivery, NewMessage, RetryLater, Worker
from raftq.api.state.long_poll_waiters import Waiters
from raftq.client.models import Grant
from raftq.queues import commands
from raftq.queues.views.trackers import unfit_waits
from raftq.queues.views.trackers.unfit_waits import UnfitWaits
from raftq.worker.arguments.kind_routing import UnknownKind
from raftq.worker.failures import unfit_jobs
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work

REFUND = {"kind": "refund", "raftq_kind_for": QUEUE}


class Fleet:
    def __init__(self, stack):
        self.node, self.stack, self.done = MemoryNode(commands.VERSION_MAX), stack, []
        self.client = AsyncClient(URL, transport=self.node)
        self.token = None

    async def start(self, kind, *, version=None, error=None, **options):
        client = await self.stack.enter_async_context(AsyncClient(URL, transport=self.node, token=self.token))
        worker = Worker(client, dead_letter_queue="dead", app_version=version)

        @worker.handler(QUEUE, kind=kind, **options)
        async def handle(delivery: Delivery) -> None:
            await asyncio.sleep(0.5)
            self.done.append(delivery.body)
            if error:
                raise error

        await self.stack.enter_async_context(at_work(worker))
        return worker

    async def enqueue(self, count, **options):
        messages = [NewMessage(body=n, attributes=REFUND, **options) for n in range(count)]
        return await self.client.enqueue(QUEUE, messages)

    async def total(self, name):
        return (await self.client.stats(QUEUE))["totals"][name]


@asynccontextmanager
async def fleet(**settings):
    async with AsyncExitStack() as stack:
        found = Fleet(stack)
        await stack.enter_async_context(found.client)
        await found.client.queue(QUEUE).define(**settings)
        yield found


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({}, {}),
        ({"rate_limit": 3}, {}),
        ({"max_leased": 2}, {}),
        ({"partitions": 4}, {}),
        ({"fair": True}, {"group": "a"}),
        ({"max_leased_per_group": 1}, {"group": "a"}),
        ({"retention_seconds": 500}, {"expires_seconds": 400, "priority": 3}),
    ],
)
@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_new_worker_gets_its_jobs_beside_old_ones(settings, options, has_restarted):
    async def run():
        async with fleet(**settings) as f:
            for _ in range(3):
                await f.start("pay")
            await f.enqueue(10, **options)
            await asyncio.sleep(330)
            if has_restarted:
                state = f.node.replica.machine._state
                state.component(UnfitWaits).__init__(state)
            await f.start("refund")
            await asyncio.sleep(12)
            assert (f.done if "max_leased_per_group" in settings else sorted(f.done)) == list(range(10))

    virtual_time.run(run())


@pytest.mark.sweep
def test_a_release_that_cannot_run_the_jobs_gets_each_once():
    async def run():
        async with fleet() as f:
            await f.start("pay")
            await f.enqueue(50)
            await asyncio.sleep(330)
            before = await f.total("delivered")
            await asyncio.gather(*[f.start("pay", version="2") for _ in range(20)])
            await asyncio.sleep(60)
            assert await f.total("delivered") - before == 50

    virtual_time.run(run())


@pytest.mark.sweep
def test_more_releases_than_a_job_remembers_do_not_pass_it_around_without_a_pause():
    async def run():
        async with fleet() as f:
            await f.enqueue(1)
            await asyncio.gather(*[f.start("pay", version=str(n)) for n in range(12)])
            await asyncio.sleep(100)
            assert await f.total("delivered") <= 8 + 10

    virtual_time.run(run())


def test_releases_whose_processes_refuse_a_job_do_not_pass_it_around_without_a_pause():
    """The job fits each worker, but their processes have imported other code."""

    async def run():
        async with fleet() as f:
            await f.enqueue(1)
            for version in "12":
                await f.start("refund", version=version, error=UnknownKind("this worker has no task refund"))
            await asyncio.sleep(40)
            assert await f.total("delivered") == 3

    virtual_time.run(run())


@pytest.mark.sweep
def test_a_pause_and_a_workers_groups_are_respected():
    async def run():
        async with fleet(max_leased_per_group=1) as f:
            await f.start("pay")
            await f.client.enqueue(QUEUE, [NewMessage(body=name, attributes=REFUND, group=name) for name in "ab"])
            await asyncio.sleep(330)
            await f.client.queue(QUEUE).pause()
            await f.start("refund", groups=["b"])
            await asyncio.sleep(20)
            assert (await f.client.stats(QUEUE))["delayed"] == 2
            await f.client.queue(QUEUE).resume()
            await asyncio.sleep(3)
            assert (f.done, (await f.client.stats(QUEUE))["delayed"]) == (["b"], 1)

    virtual_time.run(run())


def test_an_outdated_offer_wakes_no_retry_and_a_job_that_fits_forgets_its_wait():
    async def run():
        async with fleet() as f:
            await f.start("pay")
            await f.enqueue(1)
            await asyncio.sleep(1)
            key, replica = f"default/{QUEUE}", f.node.replica
            [offer] = replica.stale().unfit_offers(commands.Lease(key, 1), "other", replica.wall_ms())
            await f.start("refund", error=RetryLater(delay_seconds=600))
            await asyncio.sleep(2)
            assert f.done == [0]
            assert not replica.apply(commands.LeaseUnfit(key, 1, offers=[offer])).reply.ranges
            progress = b"".join(replica.stale().progress_sample(key, 1).values())
            assert b"raftq_unfit" not in progress

    virtual_time.run(run())


def test_a_token_with_only_consume_is_enough():
    async def run():
        async with fleet(dead_letter_queue="dead") as f:
            await f.enqueue(3)
            f.token = (await f.client.create_token("worker", [Grant(scope="consume", names=QUEUE)])).token
            f.node.tokens_required = True
            await f.start("pay")
            await asyncio.sleep(330)
            await f.start("refund", retries=30, result_seconds=60)
            await asyncio.sleep(2)
            assert sorted(f.done) == [0, 1, 2]

    virtual_time.run(run())


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
def test_a_refusal_wakes_the_poll_that_already_waits(partitions):
    async def run():
        async with fleet(partitions=partitions) as f:
            for kind in "pay", "pay", "pay", "refund":
                await f.start(kind, concurrency=20)
            await asyncio.sleep(1)
            await f.enqueue(10)
            await asyncio.sleep(0.6)
            assert await f.total("released")
            assert sorted(f.done) == list(range(10))

    virtual_time.run(run())


def test_the_polls_of_a_queue_without_such_jobs_wait_as_long_as_they_ask():
    async def run():
        async with fleet() as f:
            await f.start("pay", lease_seconds=300)
            await f.enqueue(1)
            await f.start("refund", lease_seconds=300)
            await asyncio.sleep(30)
            assert f.done == [0]
            assert not f.node.replica.machine._state.component(UnfitWaits).by_key

            with mock.patch.object(Waiters, "wait", autospec=True, side_effect=Waiters.wait) as wait:
                await asyncio.sleep(200)
            assert wait.call_count == 2 * 200 / 20

    virtual_time.run(run())


def test_jobs_beyond_a_full_index_run_by_their_timers(monkeypatch):
    monkeypatch.setattr(unfit_waits, "JOBS_MAX", 3)

    async def run():
        async with fleet() as f:
            old = await f.start("pay")
            await f.enqueue(5)
            await asyncio.sleep(100)
            old.stop()
            await f.start("refund")
            await asyncio.sleep(10)
            assert len(f.done) == 3
            await asyncio.sleep(60)
            assert len(f.done) == 5

    virtual_time.run(run())


@pytest.mark.sweep
@pytest.mark.plants_defects
def test_a_bug_of_the_index_leaves_the_jobs_to_their_timers(monkeypatch):
    monkeypatch.setattr(unfit_waits, "decode_wait", lambda _: {}["bug"])

    async def run():
        async with fleet() as f:
            old = await f.start("pay")
            await f.enqueue(2)
            await asyncio.sleep(1)
            old.stop()
            await f.start("refund")
            await asyncio.sleep(15)
            assert sorted(f.done) == [0, 1]

    virtual_time.run(run())


@pytest.mark.sweep
def test_a_job_that_has_fitted_gets_a_new_hour_in_a_later_rollback(monkeypatch):
    """The job postpones itself, which counts no failure."""
    monkeypatch.setattr(unfit_jobs, "WAIT_SECONDS", 0)
    monkeypatch.setattr(unfit_jobs, "RELEASES_MIN", 3)

    async def run():
        async with fleet() as f:
            await f.start("pay", retries=0)
            await f.enqueue(1)
            await asyncio.sleep(31)
            client = await f.stack.enter_async_context(AsyncClient(URL, transport=f.node))
            worker = Worker(client)

            @worker.handler(QUEUE, kind="refund")
            async def postpone(delivery: Delivery) -> None:
                await delivery.release(delay_seconds=100)
                worker.stop()

            await worker.run(signals=False)
            await asyncio.sleep(105)
            assert (await f.total("delivered"), await f.total("rejected")) == (5, 0)

    virtual_time.run(run())


def test_the_story_of_a_waiting_job_says_why():
    async def run():
        async with fleet() as f:
            await f.start("pay")
            [job] = (await f.enqueue(1)).messages
            await asyncio.sleep(1)
            [hold] = (await f.client.story(job.id)).holds
            assert "needs another release" in hold.text
            assert "has the kind refund" in hold.text

    virtual_time.run(run())


@pytest.mark.sweep
@settings(max_examples=12, deadline=None)
@given(st.lists(st.sampled_from(["waits", "scheduled", "rescheduled", "retried", "postponed"]), min_size=1, max_size=5))
def test_of_all_delayed_jobs_only_those_that_wait_for_a_release_run_early(fates):
    async def run():
        async with fleet() as f:
            old = await f.start("pay")
            ids = []
            for number, fate in enumerate(fates):
                message = NewMessage(body=number, attributes=REFUND, delay_seconds=500 if fate == "scheduled" else 0)
                ids += [each.id for each in (await f.client.enqueue(QUEUE, [message])).messages]
            await asyncio.sleep(80)
            old.stop()
            await asyncio.sleep(1)

            for job_id, fate in zip(ids, fates, strict=True):
                if fate == "rescheduled":
                    await f.client.reschedule_message(QUEUE, job_id, delay_seconds=60)
                elif fate in ("retried", "postponed"):  # by a worker that leaves the record of the wait in place
                    await f.client.make_ready(QUEUE, [job_id])
                    [leased] = await f.client.lease(QUEUE)
                    settle = f.client.nack if fate == "retried" else f.client.release
                    await settle(QUEUE, [leased.receipt], delay_seconds=80)

            await f.start("refund")
            await asyncio.sleep(30)
            assert sorted(f.done) == [number for number, fate in enumerate(fates) if fate == "waits"]

    virtual_time.run(run())
