"""A small run of `polls`: it works, whatever its speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import long_polls

pytestmark = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.bench]


def test_a_small_run(tmp_path: Path) -> None:
    [table] = long_polls.run(tmp_path, polls=30, messages=10, seconds=0.1).parts
    assert [row[0] for row in table.rows] == list(long_polls.SETTINGS)
    assert all(seconds > 0 and slowest_ms > 0 for _, seconds, slowest_ms, _ in table.rows)
