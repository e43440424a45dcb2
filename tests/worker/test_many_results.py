"""Many callers of one client wait for jobs: they share their first read, and leave file descriptors to the program.

The tests run in virtual time, with a node in memory, and count its requests.
"""

import asyncio
import resource
from contextvars import ContextVar
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, JobFailed, NotFound, Patience, Unavailable, Worker
from raftq.client.connection import read_slots
from raftq.client.connection.http.transport import NotSent
from raftq.client.producing import batches
from raftq.testing import Recorder
from raftq.worker.enqueuing import shared_reads
from tests.client.memory_node import URL, MemoryNode
from tests.worker.virtual_time import LATENCY_SECONDS, now, run

#: A limit of open files, with the long polls and all reads that it allows.
FILES, LONG_POLLS, READS = 32, 22, 24
SINGLE_READS = ("/messages/", "/jobs/lookup", "/jobs/external")


class CountingNode(MemoryNode):
    def __init__(self):
        super().__init__()
        self.single_reads = self.shared_reads = self.open_reads = self.most_open_reads = 0
        self.is_down = False
        #: What happens to a shared read: `hangs`, `fails`, or nothing.
        self.shared_fault = None
        #: How long a shared read takes for each of its jobs.
        self.seconds_per_job = 0
        #: The id of a job that single reads no longer find.
        self.expired_id = None

    async def send(self, exchange):
        is_single = exchange.method == "GET" and any(part in exchange.url for part in SINGLE_READS)
        is_shared = "/jobs?ids=" in exchange.url
        self.single_reads += is_single
        self.shared_reads += is_shared
        self.open_reads += is_single
        self.most_open_reads = max(self.most_open_reads, self.open_reads)
        try:
            await asyncio.sleep(1000 if is_shared and self.shared_fault == "hangs" else LATENCY_SECONDS)
            if is_shared:
                await asyncio.sleep(self.seconds_per_job * (exchange.url.count(",") + 1))
            if self.is_down or (is_shared and self.shared_fault == "fails"):
                raise NotSent("connection refused")
            if self.expired_id is not None:
                exchange = exchange._replace(
                    url=exchange.url.replace(f"/messages/{self.expired_id}?", "/messages/1-0-999?")
                )
            return await super().send(exchange)
        finally:
            self.open_reads -= is_single


class Shop:
    def __init__(self, codec):
        self.node = CountingNode()
        self.client = AsyncClient(URL, transport=self.node, patience=Patience(timeout_seconds=10), codec=codec)
        self._receipts = {}

        @Worker(self.client).task(queue="jobs", result_seconds=600)
        async def double(number: int) -> int: ...

        self.task = double

    async def start(self, count):
        """Return this many running jobs."""
        await self.client.define_queue("jobs", {"result_seconds": 600, "lease_seconds": 600})
        jobs = await self.task.aenqueue_many([self.task.message(number) for number in range(count)])
        self._receipts = {each.id: each.receipt for each in await self.client.lease("jobs", max=count)}
        return jobs

    async def finish(self, jobs):
        """The result of a job is its sequence number."""
        if jobs:
            await self.client.ack("jobs", [self._receipts[job.id] for job in jobs], results=list(map(number_of, jobs)))

    async def reject(self, job):
        await self.client.reject("jobs", [self._receipts[job.id]], reason="no")


def number_of(job):
    return int(job.id.rpartition("-")[2])


def in_shop(test, files=1024, codec=None):
    async def main():
        shop = Shop(codec)
        async with shop.client:
            await test(shop)

    with (
        patch.object(resource, "getrlimit", lambda _: (files, files)),
        patch.object(batches, "monotonic", now),
        patch.object(shared_reads, "monotonic", now),
    ):
        run(main())


def results(jobs, wait_seconds=60):
    return asyncio.gather(*(job.aresult(wait_seconds=wait_seconds) for job in jobs), return_exceptions=True)


@pytest.mark.parametrize(("count", "single", "shared"), [(1, 1, 0), (8, 8, 0), (9, 1, 1), (301, 1, 5)])
def test_gathered_calls_share_their_first_read_unless_they_are_few(count, single, shared):
    async def test(shop):
        await shop.finish(jobs := await shop.start(count))
        assert await results(jobs) == list(map(number_of, jobs))
        assert (shop.node.single_reads, shop.node.shared_reads) == (single, shared)

    in_shop(test)


def test_unfinished_jobs_are_not_polled_and_each_result_arrives_at_once():
    async def test(shop):
        jobs = await shop.start(20)
        callers = [asyncio.ensure_future(job.aresult(wait_seconds=60)) for job in jobs]
        await asyncio.sleep(15)
        assert (shop.node.single_reads, shop.node.shared_reads) == (20, 2)

        for job, caller in reversed(list(zip(jobs, callers, strict=True))):
            await shop.finish([job])
            assert await asyncio.wait_for(caller, 0.1) == number_of(job)

    in_shop(test)


@pytest.mark.sweep
@settings(max_examples=15)
@given(
    states=st.lists(st.sampled_from(["acked", "dead", "leased", "unknown", "malformed"]), min_size=10, max_size=30),
    wait_seconds=st.sampled_from([0, 3]),
    fault=st.sampled_from([None, None, "hangs", "fails"]),
)
def test_a_gathered_call_ends_as_it_would_alone(states, wait_seconds, fault):
    async def test(shop):
        jobs = await shop.start(len(states))
        await shop.finish([job for job, state in zip(jobs, states, strict=True) if state == "acked"])
        for job, state in zip(jobs, states, strict=True):
            if state == "dead":
                await shop.reject(job)
            job.id = {"unknown": f"{job.id}000", "malformed": f"{job.id},1"}.get(state, job.id)

        alone = [(await results([job], wait_seconds))[0] for job in jobs]
        kinds = {"acked": int, "dead": JobFailed, "leased": TimeoutError}
        assert [type(each) for each in alone] == [kinds.get(state, NotFound) for state in states]

        shop.node.shared_fault = fault
        began = now()
        assert list(map(repr, await results(jobs, wait_seconds))) == list(map(repr, alone))
        assert now() - began < max(wait_seconds, shared_reads.REQUEST_SECONDS_MAX if fault else 0) + 0.2

    in_shop(test, FILES)


def test_a_cancelled_call_leaves_the_shared_read_to_the_others():
    async def test(shop):
        await shop.finish(jobs := await shop.start(12))
        callers = [asyncio.ensure_future(job.aresult()) for job in jobs]
        await asyncio.sleep(LATENCY_SECONDS / 2)
        callers[1].cancel()
        assert await asyncio.gather(*callers[2:]) == list(map(number_of, jobs[2:]))
        assert (shop.node.single_reads, shop.node.shared_reads) == (1, 1)

    in_shop(test)


async def first_change(job):
    states = job.watch(poll_seconds=20)
    await anext(states)
    return await anext(states)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("wait", "polls_singly"),
    [
        (lambda job: job.aresult(wait_seconds=60), False),
        (lambda job: job.aresult(wait_seconds=60, chain=True), True),
        (first_change, False),
    ],
    ids=["result", "chain", "watch"],
)
def test_waiting_callers_leave_a_quarter_of_the_open_files_and_one_warning(wait, polls_singly, caplog):
    async def test(shop):
        jobs = await shop.start(60)
        waiting = asyncio.gather(*map(wait, jobs))
        await asyncio.sleep(25)
        await shop.finish(jobs)
        await asyncio.wait_for(waiting, 1)
        assert LONG_POLLS <= shop.node.most_open_reads <= READS
        assert polls_singly or shop.node.single_reads <= 5 * len(jobs)

    in_shop(test, FILES)
    assert caplog.text.count("raise `ulimit -n`") == 1


def test_a_caller_without_a_slot_keeps_its_deadline_and_a_status_does_not_queue_behind_long_polls():
    async def test(shop):
        *others, finishes, stays = await shop.start(LONG_POLLS + 2)
        waiting = results(others)
        await asyncio.sleep(1)
        assert (await asyncio.wait_for(stays.astatus(), 0.1)).state == "leased"

        late = results([finishes, stays], wait_seconds=2)
        await asyncio.sleep(1)
        await shop.finish([finishes])
        result, error = await asyncio.wait_for(late, 1.1)
        assert (result, type(error)) == (number_of(finishes), TimeoutError)

        await shop.finish(others)
        await waiting

    in_shop(test, FILES)


@pytest.mark.sweep
@settings(max_examples=15)
@given(
    ends_after=st.sampled_from([None, 0.1, 3.3, 19.9, 27]),
    is_acked=st.booleans(),
    chain=st.booleans(),
    fault=st.sampled_from([None, "fails"]),
)
def test_a_caller_without_a_slot_gets_the_outcome_within_a_second(ends_after, is_acked, chain, fault):
    async def test(shop):
        *others, job = await shop.start(3 * LONG_POLLS)
        waiting = results(others)
        await asyncio.sleep(1)

        shop.node.shared_fault = fault
        caller = None
        if ends_after is not None:
            caller = asyncio.ensure_future(job.aresult(wait_seconds=50, chain=chain))
            await asyncio.sleep(ends_after)
        await (shop.finish([job]) if is_acked else shop.reject(job))

        ended_at = now()
        [outcome] = await asyncio.gather(caller or job.aresult(wait_seconds=50, chain=chain), return_exceptions=True)
        assert outcome == number_of(job) if is_acked else isinstance(outcome, JobFailed)
        assert fault or now() - ended_at < (1 if caller else 0.1)

        await shop.finish(others)
        assert await waiting == list(map(number_of, others))

    in_shop(test, FILES)


def test_callers_without_a_slot_are_polled_in_bulk_and_only_while_they_wait():
    async def test(shop):
        jobs = await shop.start(60)
        waiting = asyncio.gather(*(shop.client.job("jobs", job.id, wait_seconds=60) for job in jobs))
        await asyncio.sleep(10)
        assert shop.node.single_reads == LONG_POLLS + 1
        assert shop.node.shared_reads <= 20

        await shop.finish(jobs[LONG_POLLS:])
        await asyncio.sleep(1)
        reads = shop.node.single_reads, shop.node.shared_reads
        await asyncio.sleep(5)
        assert (shop.node.single_reads, shop.node.shared_reads) == reads

        await shop.finish(jobs[:LONG_POLLS])
        assert await waiting == [await shop.client.job("jobs", job.id) for job in jobs]

    in_shop(test, FILES)


def test_an_outcome_that_a_poll_has_seen_is_not_lost_if_it_then_expires():
    async def test(shop):
        *others, job = await shop.start(LONG_POLLS + 1)
        waiting = results(others)
        await asyncio.sleep(1)
        late = results([job])
        await asyncio.sleep(1)

        shop.node.expired_id = job.id
        await shop.finish([job])
        assert await late == [number_of(job)]

        await shop.finish(others)
        await waiting

    in_shop(test, FILES)


def test_lookups_leave_open_files_to_the_program():
    async def test(shop):
        await shop.start(1)
        by_key = [shop.client.job_by_key("jobs", dedup_id=f"key{number}") for number in range(20)]
        by_id = [shop.task.ajob_by_external_id(f"id{number}") for number in range(20)]
        await asyncio.gather(*by_key, *by_id, return_exceptions=True)
        assert (shop.node.single_reads, shop.node.most_open_reads) == (40, READS - LONG_POLLS)

    in_shop(test, FILES)


def test_queued_callers_are_unavailable_after_a_close():
    async def test(shop):
        jobs = await shop.start(60)
        calls = [shop.client.job("jobs", job.id, wait_seconds=5) for job in jobs]
        waiting = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(1)
        await shop.client.close()
        assert {type(error) for error in (await waiting)[LONG_POLLS:]} == {Unavailable}

    in_shop(test, FILES)


def test_shared_reads_on_a_slow_network_are_not_repeated():
    async def test(shop):
        await shop.finish(jobs := await shop.start(151))
        shop.node.seconds_per_job = 0.025
        assert await results(jobs) == list(map(number_of, jobs))
        assert shop.node.single_reads == 1

    in_shop(test)


@pytest.mark.parametrize("has_finished", [True, False])
def test_a_codec_decodes_each_result_once_in_the_context_of_its_caller(has_finished):
    caller = ContextVar("caller", default=None)
    callers = []

    class Codec:
        def encode(self, data):
            return data

        def decode(self, data):
            callers.append(caller.get())
            return data

    async def result(job):
        caller.set(job.id)
        return await job.aresult(wait_seconds=60)

    async def test(shop):
        jobs = await shop.start(40)
        waiting = asyncio.gather(*map(result, jobs)) if not has_finished else None
        await asyncio.sleep(1)

        callers.clear()
        await shop.finish(jobs[LONG_POLLS:])
        await asyncio.sleep(1)
        await shop.finish(jobs[:LONG_POLLS])
        assert await (waiting or asyncio.gather(*map(result, jobs))) == list(map(number_of, jobs))
        assert sorted(callers) == sorted(job.id for job in jobs)

    in_shop(test, FILES, Codec())


@pytest.mark.sweep
def test_a_caller_without_a_slot_outlasts_an_outage_as_one_with_a_slot_does():
    async def test(shop):
        await shop.finish(jobs := await shop.start(LONG_POLLS + 5))
        shop.node.is_down = True
        waiting = asyncio.gather(*(shop.client.job("jobs", job.id, wait_seconds=20) for job in jobs))
        await asyncio.sleep(25)

        shop.node.is_down = False
        assert [job.result for job in await waiting] == list(map(number_of, jobs))

    in_shop(test, FILES)


def test_during_an_outage_queued_reads_name_it_within_their_timeout():
    async def test(shop):
        jobs = await shop.start(30)
        shop.node.is_down = True
        reads = asyncio.gather(*(job.astatus() for job in jobs), return_exceptions=True)
        errors = await asyncio.wait_for(reads, 10.1)
        assert {type(error) for error in errors} == {Unavailable}
        assert all("connection refused" in str(error) or URL in str(error) for error in errors)

        shop.node.is_down = False
        assert len(await asyncio.gather(*(job.astatus() for job in jobs))) == len(jobs)

    in_shop(test, FILES)


@pytest.mark.parametrize("limit", [1024, resource.RLIM_INFINITY])
def test_a_limit_that_was_raised_applies_at_once(limit, caplog):
    async def test(shop):
        jobs = await shop.start(60)
        await jobs[0].astatus()
        with patch.object(read_slots.resource, "getrlimit", lambda _: (limit, limit)):
            await results(jobs, wait_seconds=1)
        assert shop.node.most_open_reads == len(jobs)

    in_shop(test, FILES)
    assert not caplog.messages


async def test_gathered_calls_get_their_results_from_a_recorder():
    worker = Worker()

    @worker.task(result_seconds=60)
    def double(number: int) -> int:
        return 2 * number

    with Recorder(run=worker):
        jobs = [await double.aenqueue(number) for number in range(12)]
        assert await results(jobs) == list(range(0, 24, 2))
