"""A follower acknowledges an entry before it applies earlier ones, unless one of its own clients waits for them."""

import pytest

from tests.replication.replicas import QUEUE, enqueue, replicas
from tests.support.waiting import until


@pytest.mark.sweep
@pytest.mark.parametrize("has_polls", [False, True])
async def test_a_follower_applies_during_a_log_write_only_for_a_waiting_client(tmp_path, has_polls):
    async with replicas(tmp_path, size=2) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        follower._has_polls = lambda: has_polls
        apply_entry = follower._applier.apply_entry
        during_write = []

        def record(*entry):
            during_write.append(follower._write_started_at is not None)
            apply_entry(*entry)

        follower._applier.apply_entry = record
        sent = 0
        while sent < 30 or (has_polls and not any(during_write)):  # a heartbeat may bring the commit index first
            await leader.propose(enqueue(b"1"))
            sent += 1
            assert sent < 1000
        await until(lambda: follower.stale().ready(QUEUE) == sent)
        assert any(during_write) == has_polls


async def test_deferred_entries_are_applied_for_a_read_and_without_further_writes(tmp_path):
    async with replicas(tmp_path, size=2) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        for count in range(1, 20):
            follower._apply_at = float("inf")
            await leader.propose(enqueue(b"1"))
            if count % 5 == 0:
                assert (await follower.read()).ready(QUEUE) == count
        await until(lambda: follower.stale().ready(QUEUE) == count)


@pytest.mark.sweep
async def test_a_follower_that_never_stops_writing_applies_once_a_tick(tmp_path):
    async with replicas(tmp_path, size=2) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        lags = []
        for _ in range(20):
            follower._apply_at -= follower.config.tick
            committed = await leader.propose(enqueue(b"1"))
            lags.append(committed.index - follower.status().applied_index)
        assert sorted(lags)[14] <= 1  # a write of the follower's own state may use up a tick
