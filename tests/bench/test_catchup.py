"""Catching up on real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import catchup, cluster, load_result
from raftq.bench.catchup import CatchupBenchmark, CatchupResult
from raftq.bench.system_stats import Memory

pytestmark = pytest.mark.extended

#: Large bodies, so that a few messages fill the log and it is compacted.
CHARACTERS = 1_000_000
MESSAGES = 140


@pytest.mark.cluster
@pytest.mark.bench
def test_every_way_to_catch_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catchup, "RATE", 100)
    with cluster.running(tmp_path) as nodes:
        case = CatchupBenchmark(nodes, CHARACTERS, 2)
        within = case.measure_restarted_follower("within the log", MESSAGES // 10, by_snapshot=False)
        below = case.measure_restarted_follower("below the log", MESSAGES, by_snapshot=True)
        empty = case.measure_new_node("empty")
        outcome = catchup.build_result([within, below, empty], catchup.common_digest(nodes))
        assert len(nodes.nodes()) == 4
    assert (within.snapshots, within.snapshot_bytes, within.messages) == (0, 0, MESSAGES // 10)
    assert below.snapshots == empty.snapshots == 1
    assert below.messages >= MESSAGES
    # A snapshot contains all messages.
    assert below.snapshot_bytes > (within.messages + below.messages) * CHARACTERS
    assert empty.snapshot_bytes > (within.messages + below.messages) * CHARACTERS
    assert empty.messages >= within.messages + below.messages
    for figure in (within, below, empty):
        assert figure.seconds > 0
        assert min(figure.before.count, figure.during.count, figure.after.count) > 0
        assert figure.leader_peak.pss >= figure.leader_peak.anonymous > 0
        assert figure.node_peak.pss > 0
    assert "| below the log | " in outcome.body


def test_a_node_that_needed_no_snapshot_has_a_dash() -> None:
    seen, memory = load_result.latency([1.0, 2.0, 30.0]), Memory(4 << 20, 3 << 20, 1 << 20)
    figure = CatchupResult("empty", 7, 1.5, 0, 0, 0, seen, seen, seen, memory, memory, None, memory)
    assert "| empty | 7 | 1.50 | - | 30.0 | 30.0 | 30.0 | 3 | 3 |" in catchup.build_result([figure], "ab12").body
