"""A small run of `signals`: it works, whatever its speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import signals

pytestmark = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.bench]


def test_a_small_run(tmp_path: Path) -> None:
    [table] = signals.run(tmp_path, messages=1_000, seconds=0.1).parts
    assert [row[1:3] for row in table.rows[:5]] == [(count, 0) for count in (0, 250, 500, 750, 1_000)]
    assert table.rows[5][2] > 0
