"""Small runs of `make bench NAME=sizing`: it works, whatever its speed."""

import msgspec
import pytest

from raftq.api.request.proposals import REQUEST_SECONDS
from raftq.bench import bodies
from raftq.bench.fleet import sizing
from raftq.queues.replicated_machine import CLEANUP_INTERVAL_MS

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("size", sizing.WAITING_BYTES)
def test_an_order_has_the_requested_size(size):
    assert len(msgspec.json.encode(bodies.order(size))) == size


@pytest.mark.bench
def test_a_short_sizing(tmp_path, monkeypatch):
    monkeypatch.setattr(sizing, "WAITING_BYTES", (sizing.JOB_BYTES,))
    table = sizing.run(tmp_path, seconds=1, warmup=1, rates="0,10", messages=50).parts[0]
    idle, busy = (dict(zip(table.head, row, strict=True)) for row in table.rows)
    assert idle["completed"] == 0
    assert idle["log entries per job"] is None
    assert busy["heap, MB"] > 0


def test_sizing_waits_until_the_first_request_ids_are_cleaned_up():
    assert sizing.WARM_UP_SECONDS > REQUEST_SECONDS + CLEANUP_INTERVAL_MS / 1000
