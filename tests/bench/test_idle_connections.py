"""A small run of `crowd`: it works, whatever its speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import idle_connections

pytestmark = pytest.mark.extended


@pytest.mark.cluster
@pytest.mark.bench
def test_a_small_crowd(tmp_path: Path) -> None:
    outcome = idle_connections.run(tmp_path, connections=200, polls=100, seconds=1)
    phases, waves = outcome.parts[0].rows, outcome.extra["waves"]
    assert [phase.connections for phase in phases] == [0, 200, 300, 300]
    assert all(phase.p99_ms > 0 for phase in phases)
    assert [wave.polls for wave in waves] == [100, 100]
    assert all(wave.woken_seconds > wave.sent_seconds > 0 for wave in waves)
    assert len(outcome.thresholds) == 6
    assert "| plus long polls, all on one queue | 300 |" in outcome.body
