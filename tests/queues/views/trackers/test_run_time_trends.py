"""A queue with quick and long jobs is slower only if some of its jobs are."""

import pytest

from raftq.queues.views.trackers.run_time_trends import Trend


@pytest.mark.parametrize(
    ("later_ms", "is_slower"), [([3000], False), ([30_000], True), ([3000] * 10, True), ([2] * 9 + [3000], False)]
)
def test_quick_jobs_that_stop_coming_are_no_slowdown(later_ms: list[int], is_slower: bool) -> None:
    trend = Trend()
    for second in range(1, 360):
        for run_ms in [2] * 9 + [3000] if second < 300 else later_ms:
            trend.add(second * 1000, run_ms, 1)
    assert (trend.slowdown is not None) == is_slower


def test_a_slowdown_outlasts_a_short_history_but_becomes_usual_in_the_end() -> None:
    trend, usual_ms = Trend(), {}
    for second in range(1, 2100):
        trend.add(second * 1000, 300 if second < 180 else 6000, 1)
        usual_ms[second] = trend.slowdown and trend.slowdown.usual_ms
    assert (usual_ms[900], usual_ms[2099]) == (300, None)
