import random
import re

import pytest

from raftq.bench import checkout_comparison
from raftq.bench.broker_comparison import order
from raftq.bench.checkout_comparison import THIS, build_result, with_interval

pytestmark = pytest.mark.sweep


def test_each_checkout_takes_each_position():
    orders = [order(["a", "b", "c"], number) for number in range(3)]
    assert [sorted(position) for position in zip(*orders, strict=True)] == [["a", "b", "c"]] * 3


def test_the_interval_has_the_width_that_the_noise_implies():
    rand = random.Random(1)
    text = with_interval([1.2 * rand.lognormvariate(0, 0.2) for _ in range(100)])
    mean, low, high = map(float, re.findall(r"[\d.]+", text))
    assert low < 1.2 < high
    assert (high - low) / mean == pytest.approx(2 * 1.96 * 0.2 / 10, abs=0.02)


def test_a_machine_that_changes_its_speed_between_rounds_changes_no_ratio():
    def rounds(rate):
        return [
            {"rate": rate * k, "cpu_seconds": 1e4 / rate / k, "leader_cpu_seconds": 1 / k, "written_bytes": 500 - rate}
            for k in (1, 2, 3)
        ]

    body = build_result(3, 1, {"load": {THIS: rounds(200), "old": rounds(100)}}, {}).body
    ratios = "2.00 (2.00 to 2.00) | 0.50 (0.50 to 0.50) | 1.00 (1.00 to 1.00) | 0.75 (0.75 to 0.75)"
    assert f"| load | {ratios} | 1.00 | 1.00 | 400 |" in body


@pytest.mark.parametrize("options", [{"rows": "1,worker"}, {"source": "nowhere"}])
def test_a_wrong_option_is_refused_before_anything_starts(options, tmp_path):
    with pytest.raises(SystemExit, match=r"choose from 1,256|not a checkout"):
        checkout_comparison.run(tmp_path, **options)


def test_a_cost_is_compared_within_each_round():
    def rounds(enqueue_ms, cpu_ms):
        return [{"enqueue_ms": enqueue_ms * k, "cpu_ms": cpu_ms * k} for k in (1, 2, 3)]

    body = build_result(3, 1, {}, {"start": {THIS: rounds(50, 120), "old": rounds(200, 200)}}).body
    assert "first enqueue, ms | 0.25 (0.25 to 0.25) | 100 | 400 |" in body
    assert "exit, CPU ms | 0.60 (0.60 to 0.60) | 240 | 400 |" in body
