"""Small runs of `make bench NAME=fleet`: it works, whatever its speed."""

from __future__ import annotations

import msgspec
import pytest

from raftq.bench import bodies
from raftq.bench.fleet import idle_and_failures, sizing


@pytest.mark.parametrize("size", sizing.WAITING_BYTES)
def test_an_order_has_the_requested_size(size):
    assert len(msgspec.json.encode(bodies.order(size))) == size


@pytest.mark.cluster
@pytest.mark.bench
def test_a_small_fleet(tmp_path):
    outcome = idle_and_failures.run(tmp_path, workers=2, seconds=1, overload=1)
    assert "their 20 long polls" in outcome.body
    assert [row.starved for row in outcome.parts[1].rows] == ["the workers", "the nodes"]


@pytest.mark.cluster
@pytest.mark.bench
def test_a_short_sizing(tmp_path, monkeypatch):
    monkeypatch.setattr(sizing, "RATES", (10,))
    monkeypatch.setattr(sizing, "WAITING_BYTES", (sizing.JOB_BYTES,))
    table = sizing.run(tmp_path, seconds=1, messages=50).parts[0]
    assert dict(zip(table.head, table.rows[0], strict=True))["heap, MB"] > 0
