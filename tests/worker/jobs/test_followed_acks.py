"""An ack that something follows waits for other acks only under a backlog. All times are virtual."""

import asyncio
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, NewMessage, NextMessage, Worker
from raftq.client.consuming.lease import FEW_LEASES, LINGER_SECONDS
from raftq.client.consuming.settlements import _ActionCoalescer
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import at_work
from tests.worker.virtual_time import now

FOLLOWED = ["result", "dropped result", "next step", "next step with the result", "part", "part without a result"]


def run(follower, count, *, job_seconds=0.0, prefetch=None):
    """Run jobs on an idle worker. Return when each has returned, and the time and size of each request with acks."""
    returned, acks = [], []

    async def noting(coalescer, calls, send=_ActionCoalescer.send):
        if coalescer._action.verb == "ack":
            acks.append((now(), len(calls)))
        await send(coalescer, calls)

    async def main():
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            client.leases.take_acks = lambda *_: None  # no lease request carries an ack
            worker = Worker(client, concurrency=1)
            result_seconds = 60 if follower in ("result", "dropped result") else None

            @worker.handler("jobs", result_seconds=result_seconds, prefetch=prefetch)
            async def job(_number: int):
                await asyncio.sleep(job_seconds)
                returned.append(now())
                return object() if follower == "dropped result" else 7

            await enqueue(client, follower, count)
            async with at_work(worker):
                await asyncio.sleep(10)

    with mock.patch.object(_ActionCoalescer, "send", noting):
        virtual_time.run(main())
    assert len(returned) == sum(size for _, size in acks) == count
    return returned, acks


async def enqueue(client, follower, count):
    await client.define_queue("next")
    steps = {
        "next step": [NextMessage(queue="next", body=0)],
        "next step with the result": [NextMessage(queue="next", takes_result=True)],
    }
    then = steps.get(follower, [])
    messages = [NewMessage(body=number, then=then) for number in range(count)]
    if "part" not in follower:
        await client.enqueue("jobs", messages)
        return

    async with client.batch("all", result_seconds=0 if "without" in follower else 60):
        await client.enqueue("jobs", [NewMessage(body=number, batch="all") for number in range(count)])


@pytest.mark.sweep
@pytest.mark.parametrize("follower", FOLLOWED)
def test_an_idle_worker_sends_an_ack_that_something_follows_at_once(follower):
    [returned_at], [(sent_at, _)] = run(follower, 1)
    assert sent_at == returned_at


def test_an_ack_that_nothing_follows_still_lingers():
    [returned_at], [(sent_at, _)] = run("nothing", 1)
    assert sent_at == pytest.approx(returned_at + LINGER_SECONDS)


@pytest.mark.sweep
@settings(max_examples=12)
@given(follower=st.sampled_from(FOLLOWED), count=st.integers(60, 150))
def test_under_a_backlog_only_the_last_acks_need_more_requests_than_plain_ones(follower, count):
    _, plain = run("nothing", count, job_seconds=0.001, prefetch=200)
    _, followed = run(follower, count, job_seconds=0.001, prefetch=200)
    assert len(followed) <= len(plain) + FEW_LEASES < count / 2
