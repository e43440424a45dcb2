"""`raftq stats`: the counts of queues."""

import pytest

from raftq.cli.monitoring.stats import estimate_drain_time, format_percentiles


@pytest.mark.parametrize(
    ("ready", "come", "done", "when"),
    [
        (0, 1.0, 2.0, None),
        (3_600, 10.0, 20.0, "in about 6 m"),
        (3_600, 20.0, 10.0, "never: it grows"),
        (3_600, 10.0, 10.0, "never"),
        (3_600, 10.0, 0.0, None),
    ],
)
def test_a_queue_says_when_it_is_empty(ready: int, come: float, done: float, when: str | None) -> None:
    assert estimate_drain_time({"ready": ready, "leased": 0}, {"enqueued": come, "acked": done}) == when


def test_short_times_are_shown_in_milliseconds() -> None:
    assert format_percentiles({"p50": 0.012, "p99": 4.25}) == "median 12 ms, p99 4.2 s (last 5 minutes)"
    assert format_percentiles(None) == "-"
