"""A small run of `turns`: it works, whatever its speed."""

from pathlib import Path

import pytest

from raftq.bench import fair_queues

pytestmark = pytest.mark.bench


def test_a_quiet_customer_does_not_wait_in_a_fair_queue(tmp_path: Path) -> None:
    waits, _, costs, _ = fair_queues.run(tmp_path, messages=60, rounds=1, seconds=1).parts
    (_, plain, _), _, (_, fair, seconds) = waits.rows
    assert plain > 60 - fair_queues.WORKERS
    assert fair <= fair_queues.WORKERS + 1
    assert seconds > 60 / fair_queues.WORKERS * fair_queues.WORK_SECONDS
    assert all(float(ratio.split()[0]) > 0 for *_, ratio in costs.rows)
