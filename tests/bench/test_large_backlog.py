"""A small run of `scale`: it works, whatever its speed."""

from pathlib import Path

import pytest

from raftq.bench import large_backlog

pytestmark = pytest.mark.bench


def test_a_small_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_backlog, "REPETITIONS", 3)
    monkeypatch.setattr(large_backlog, "REWRITE_SECONDS", 0.1)
    outcome = large_backlog.run(tmp_path, messages=3_000, queues=150)
    costs, footprints, _ = outcome.parts
    assert [row[:3] for row in footprints.rows] == [("one queue", 3_000, 1), ("many queues", 1_500, 150)]
    space = outcome.extra["space"]
    assert space.messages == 3_000  # those that were timed are leased and acked
    assert space.leased > space.acked
    assert len(outcome.thresholds) == 3
    assert all(ms > 0 for _, *row in costs.rows for ms in row)
    assert "| list, a page of 100 |" in outcome.body
