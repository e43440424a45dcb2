"""Sharing a timer delays no timeout, and interrupts no cleanup."""

import asyncio
import weakref
from contextlib import suppress

import pytest

from raftq import Worker, current_async_delivery
from raftq.client.consuming.delivery import lease_of
from raftq.worker.calls import shared_timer
from tests.worker.memory_worker import drain, with_memory_node


@pytest.mark.sweep
@pytest.mark.parametrize("timeout_seconds", [0.05, 0.5, 2.05, 2.2, 10])
@with_memory_node
async def test_a_job_is_interrupted_at_its_timeout(client, timeout_seconds):
    worker, clock, run_seconds = Worker(client), asyncio.get_running_loop().time, []

    @worker.task(timeout_seconds=timeout_seconds, retries=0)
    async def hang():
        began = clock()
        try:
            await asyncio.sleep(100)
        finally:
            run_seconds.append(clock() - began)

    await hang.aenqueue()
    await drain(worker)
    assert run_seconds == [pytest.approx(timeout_seconds, abs=0.01)]


@pytest.mark.sweep
@pytest.mark.parametrize(("lost_after", "noticed_after"), [(0.05, 0.1), (1, 30.1), (5, 30.1)])
@with_memory_node
async def test_a_job_that_outlives_its_lost_lease_is_cancelled_at_the_next_check(client, lost_after, noticed_after):
    worker, loop, run_seconds = Worker(client), asyncio.get_running_loop(), []

    @worker.task
    async def clean_up_slowly():
        began = loop.time()
        if current_async_delivery().deliveries == 1:
            loop.call_later(lost_after, lease_of(current_async_delivery()).lose, "it was cancelled")
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(100)
            try:
                await asyncio.sleep(100)
            finally:
                run_seconds.append(loop.time() - began)

    await clean_up_slowly.aenqueue()
    await drain(worker)
    assert run_seconds[0] == pytest.approx(noticed_after, abs=0.01)


@with_memory_node
async def test_a_job_that_has_blocked_the_loop_is_still_interrupted_at_its_timeout(client, monkeypatch):
    worker, loop, run_seconds = Worker(client), asyncio.get_running_loop(), []
    monkeypatch.setattr(shared_timer, "SHORT_WAIT_SECONDS", 2.8)  # as if the loop had been blocked for that long

    @worker.task(timeout_seconds=3, retries=0)
    async def hang():
        began = loop.time()
        try:
            await asyncio.sleep(100)
        finally:
            run_seconds.append(loop.time() - began)

    await hang.aenqueue()
    await drain(worker)
    assert run_seconds == [pytest.approx(3, abs=0.01)]


async def test_the_timer_forgets_a_job_that_has_ended():
    class Job:
        def may_go_on(self):
            return True

    timer, job = shared_timer.SharedTimer(), Job()
    timer.wake(timer.future(job.may_go_on))
    reference = weakref.ref(job)
    del job
    assert reference() is None
