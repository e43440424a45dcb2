"""The rules in which the calls of single jobs and of bulk handlers differ on purpose, and some that they share."""

import asyncio
from contextlib import suppress

import pytest

from raftq import Delivery, Rejected, Worker
from raftq.client.consuming.delivery import lease_of
from raftq.worker.delivery import HandlerDelivery
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import now, until

#: How many messages a call has. None: it is a single job.
each_size = pytest.mark.parametrize("size", [None, 1, 2])


async def prepare(client, job, size, **options):
    """Return a worker that makes one call, which passes its first delivery to `job`."""
    worker = Worker(client, grace_seconds=1, retries=0, dead_letter_queue="dead")

    async def one(delivery: Delivery) -> None:
        await job(delivery)

    async def many(_bodies: list[int], deliveries: list[Delivery]) -> None:
        await job(deliveries[0])

    if size is None:
        worker.handler(QUEUE, **options)(one)
    else:
        worker.bulk_handler(QUEUE, size=size, **options)(many)
    await enqueued(client, *range(size or 1))
    return worker


async def totals(client, *names):
    found = (await client.stats(QUEUE))["totals"]
    return [found[name] for name in names]


@pytest.mark.sweep
@pytest.mark.parametrize("event", ["loss", "cancellation"])
@pytest.mark.parametrize(("size", "expected_seconds"), [(None, 0.05), (1, 0.1), (2, 5)])
@with_memory_node
async def test_a_lease_interrupts_a_job_at_once_and_a_bulk_call_when_it_has_no_other(
    client, event, size, expected_seconds
):
    run_seconds = []

    async def job(delivery):
        lease, began = lease_of(delivery), now()
        strike = (lease.lose, "it has expired") if event == "loss" else (lease.on_cancelled, began + 0.05)
        asyncio.get_running_loop().call_later(0.05, *strike)
        try:
            await asyncio.sleep(5)
        finally:
            run_seconds.append(now() - began)

    async with at_work(await prepare(client, job, size)):
        await until(lambda: run_seconds)
    assert run_seconds[0] == pytest.approx(expected_seconds)


@each_size
@with_memory_node
async def test_only_a_single_job_can_reject_its_message_while_the_shutdown_stops_it(client, size):
    """The error of a bulk call names no message, and a stopping worker cannot split the list to find it."""

    async def job(_delivery):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
        raise Rejected("no such user")

    async with at_work(await prepare(client, job, size)):
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert await totals(client, "rejected", "released") == ([1, 0] if size is None else [0, size])


@each_size
@with_memory_node
async def test_only_a_bulk_call_has_timers_of_its_own_from_its_start(client, size, monkeypatch):
    loop, timers = asyncio.get_running_loop(), []

    def call_later(seconds, callback, *arguments, real=loop.call_later, **options):
        timers.append(getattr(callback, "__qualname__", ""))
        return real(seconds, callback, *arguments, **options)

    monkeypatch.setattr(loop, "call_later", call_later)
    await drain(await prepare(client, lambda _: asyncio.sleep(1), size, timeout_seconds=60))
    own_timers = {name.partition(".")[0] for name in timers} & {"wait", "HangWatch"}
    assert own_timers == (set() if size is None else {"wait", "HangWatch"})


@each_size
@with_memory_node
async def test_only_a_bulk_call_counts_as_running_apart_from_its_messages(client, size):
    """A lone attempt must wait for it, even after its messages have lost their leases."""
    counts = []

    async def job(_delivery):
        counts.append(len(worker._bindings[0].handlers[0].running_calls))

    worker = await prepare(client, job, size)
    await drain(worker)
    assert counts == [0 if size is None else 1]


@each_size
@with_memory_node
async def test_a_finished_call_lifts_the_timeout_of_its_leases_before_other_code_runs(client, size, monkeypatch):
    """That code may block the event loop. The lease guard would then let the leases of finished work expire."""
    events = []
    monkeypatch.setattr(HandlerDelivery, "finish", lambda _: events.append("lifted"))

    async def job(_delivery):
        asyncio.get_running_loop().call_soon(events.append, "other code")

    await drain(await prepare(client, job, size, timeout_seconds=60))
    assert events == ["lifted"] * (size or 1) + ["other code"]
