"""Many long polls that wake at once must not block the event loop, or the leader misses its heartbeats."""

import asyncio
from unittest.mock import Mock

import pytest

from raftq.api.state import long_poll_waiters, loop_throttle
from raftq.queues import commands
from raftq.queues.features.partitions import PartitionedRecord
from raftq.queues.views import next_lease_estimate
from raftq.queues.views.view import View
from tests.support.waiting import until

PARTITIONS = 8


@pytest.fixture
async def waiters(client):
    """Two polls wait for the partitioned queue, and two for each of its partitions."""
    await client("PUT", "/v1/queues/jobs", {"partitions": PARTITIONS, "max_leased": 100})
    queues = 2 * ["jobs", *(f"jobs.{number}" for number in range(PARTITIONS))]
    polls = [asyncio.create_task(client("POST", f"/v1/queues/{name}/lease", {"wait_seconds": 60})) for name in queues]
    waiters = client.node.api.shared.waiters
    await until(lambda: waiters.waiting() == len(polls))
    yield waiters
    for poll in polls:
        poll.cancel()


async def wake_in_vain(waiters):
    count = waiters.waiting()
    waiters.wake_all()
    await until(lambda: waiters.waiting() == count)


async def test_polls_whose_reads_complete_together_continue_in_turns(client, waiters, monkeypatch):
    monkeypatch.setattr(loop_throttle, "CALLS_MAX", 4)
    count, round_trip = waiters.waiting(), asyncio.get_running_loop().create_future()
    monkeypatch.setattr(client.replica, "read", read := Mock(return_value=round_trip))
    waiters.wake_all()
    await until(lambda: read.call_count >= count)
    round_trip.set_result(client.replica.stale())
    while (before := waiters.waiting()) < count:
        await asyncio.sleep(0)
        assert waiters.waiting() - before <= 4


async def test_a_woken_poll_reads_no_statistics_of_its_queue(waiters, monkeypatch):
    monkeypatch.setattr(View, "queue", statistics := Mock())
    await wake_in_vain(waiters)
    statistics.assert_not_called()


async def test_polls_under_a_shared_limit_count_ready_messages_once_for_each_log_entry(client, waiters, monkeypatch):
    await client("PUT", "/v1/queues/other", {})
    monkeypatch.setattr(next_lease_estimate, "leasable", leasable := Mock(wraps=next_lease_estimate.leasable))
    await wake_in_vain(waiters)
    assert leasable.call_count == 2 * PARTITIONS  # for each partition by itself, and for the whole queue


def test_waiters_get_their_positions_back_without_passing_all_older_waiters():
    class CountingWaiter(long_poll_waiters.Waiter):
        reads = 0

        def __getattribute__(self, name):
            CountingWaiter.reads += name == "ticket"
            return super().__getattribute__(name)

    local = long_poll_waiters._LocalWaiters()
    arrived = [CountingWaiter(commands.Lease("default/jobs", 1, None)) for _ in range(256)]
    for waiter in arrived:
        local.add(waiter)
    for _ in arrived:
        local.wake_next()
    CountingWaiter.reads = 0
    for waiter in arrived[1::2] + arrived[::2]:
        local.add(waiter)
    assert CountingWaiter.reads <= 10 * len(arrived)
    for waiter in arrived:
        assert local.first is waiter
        local.wake_next()


async def test_a_lease_that_tries_all_partitions_lists_them_once(client, monkeypatch):
    await client("PUT", "/v1/queues/jobs", {"partitions": PARTITIONS})
    monkeypatch.setattr(
        PartitionedRecord, "partitions", property(names := Mock(wraps=PartitionedRecord.partitions.fget))
    )
    committed = await client.replica.propose(commands.Lease("default/jobs", 1, None))
    assert (committed.reply.ranges, names.call_count) == ([], 1)


async def test_a_poll_that_waits_for_its_turn_is_redirected_to_a_new_leader(client, monkeypatch):
    await client("PUT", "/v1/queues/jobs", {})
    shared, read = client.node.api.shared, client.replica.read
    poll = asyncio.create_task(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 60}))
    await until(shared.waiters.waiting)

    async def lose_leadership_during_turn():
        client.node.follow("http://127.0.0.1:1")

    def read_before_turn():
        monkeypatch.setattr(shared.throttle, "wait_turn", lose_leadership_during_turn)
        return read()

    monkeypatch.setattr(client.replica, "read", read_before_turn)
    shared.waiters.wake_all()
    await until(lambda: poll.done() or shared.waiters.waiting())
    assert poll.done()
    assert poll.result().status == 307
