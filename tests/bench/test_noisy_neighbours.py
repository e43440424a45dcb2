"""A small run of `fairness`: it works, whatever its speed."""

from pathlib import Path

import pytest

from raftq.bench import noisy_neighbours

pytestmark = pytest.mark.bench


def test_a_small_run_next_to_each_greedy_client(tmp_path: Path) -> None:
    outcome = noisy_neighbours.run(tmp_path, seconds=1, polls=100, messages=2_000)
    figures = outcome.parts[0].rows
    assert len(figures) == 7 + 2  # without and with certificates
    for figure in figures:
        assert figure.requests >= 3, figure.neighbour
        assert figure.p99_ms >= figure.p50_ms > 0
        assert " times 4" not in figure.got, figure.neighbour  # it asks for what there is
    assert len(outcome.thresholds) == 9
    assert "| a purge of 2,000 messages |" in outcome.body
