"""Latencies are measured once per log entry or log write."""

import asyncio
from pathlib import Path

import pytest

from raftq.replication.stage_metrics import BOUNDS, Histogram
from tests.replication.replicas import enqueue, replicas, steady
from tests.support.waiting import until


def test_a_value_is_in_the_first_bucket_that_holds_it() -> None:
    histogram = Histogram()
    for seconds in (0.0, BOUNDS[0], BOUNDS[0] * 1.01, BOUNDS[-1], BOUNDS[-1] + 1):
        histogram.observe(seconds)
    assert histogram.counts[:2] == [2, 1]
    assert histogram.counts[-2:] == [1, 1]
    assert sum(histogram.counts) == 5
    assert histogram.sum > 2 * BOUNDS[-1]


async def test_each_stage_is_measured_once_per_entry(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        stages = leader.stages
        before = sum(stages.waited.counts)
        # Proposed in one pass of the event loop, so they share one entry.
        await asyncio.gather(*(leader.propose(enqueue(b"1")) for _ in range(100)))
        await until(lambda: leader.status().applied_index == leader.status().last_index)
        entries = sum(stages.waited.counts) - before
        # The replica may have made one entry of its own.
        assert 1 <= entries <= 3
        assert sum(stages.replicated.counts) == sum(stages.latency.counts) == sum(stages.waited.counts)
        assert stages.latency.sum >= stages.replicated.sum > 0
        assert 0 < sum(stages.applied.counts) <= leader.status().applied_index
        assert sum(stages.committed.counts) == leader.writer.written
        assert sum(stages.lag.counts) > 0
        follower = next(replica for replica in cluster.running.values() if replica is not leader)
        await until(lambda: follower.status().applied_index == leader.status().applied_index)
        assert sum(follower.stages.applied.counts) > 0
        assert sum(follower.stages.committed.counts) > 0
        others = {replica.status().node_id for replica in cluster.running.values() if replica is not leader}
        await until(lambda: set(leader.stages.peer_lags) == others)
        assert all(sum(lag.counts) and lag.sum > 0 for lag in leader.stages.peer_lags.values())


@pytest.mark.sweep
async def test_idle_nodes_agree_about_the_time(tmp_path: Path) -> None:
    """Their clocks differ by less than what keeps a node from leading."""
    off = {"n1": 0.0, "n2": 0.4, "n3": -0.4}
    async with replicas(tmp_path, wall=lambda name: steady() + 1e9 + off[name]) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))

        def told() -> list[int]:
            return [replica.wall_ms() for replica in cluster.running.values()]

        await until(lambda: max(told()) - min(told()) < 100)
        before = told()
        # Time never goes back: after a median of only two clocks it may stand still for a moment.
        await until(lambda: all(now >= then + 250 for now, then in zip(told(), before, strict=True)))
