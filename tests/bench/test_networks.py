"""A small run of `network`: no time is shorter than the distances allow, whatever the machine's speed."""

import pytest

from raftq.bench import networks
from raftq.chaos.clusters.packets.layouts import Layout
from tests.support.packets import NEEDS_PACKETS

pytestmark = [pytest.mark.bench, NEEDS_PACKETS]


def test_a_small_run(tmp_path, monkeypatch):
    monkeypatch.setattr(networks, "LAYOUTS", {name: Layout(name) for name in ("regions", "distant-clients")})
    table, _ = networks.run(tmp_path, seconds=0.1).parts
    for (_, *times_ms, rate), round_trip_ms in zip(table.rows, (30, 150), strict=True):
        assert min(times_ms) >= round_trip_ms
        assert rate > 0
