"""A small run of `overload`: it works, whatever its speed."""

from pathlib import Path

import pytest

from raftq.bench import overload
from raftq.bench.cluster import Measurement
from raftq.bench.load_result import LoadResult
from raftq.bench.overload import RequestKind, Step


@pytest.mark.bench
def test_a_small_overload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overload, "LOAD_FACTORS", (0.1, 1.0, 2.0))
    outcome = overload.run(tmp_path, seconds=1, connections=300)
    singles, _, bulk = (outcome.parts[0], outcome.parts[1], *outcome.extra["others"])
    assert [table.head[0] for table in (singles, bulk)] == ["offered single enqueues", "offered bulk enqueues"]
    for table in (singles, bulk):
        assert [row[0] for row in table.rows] == [f"{share}% of the capacity" for share in (10, 100, 200)]
        for row in table.rows:
            assert row[1] > 0  # accepted
            assert int(row[-1]) > 0  # memory
    lost, unasked = outcome.thresholds[-3:-1]
    assert (lost.value, unasked.value) == (0, 0)
    assert len(outcome.thresholds) == 12
    assert "| 200% of the capacity |" in outcome.body


def test_lost_messages_and_high_latency_miss_their_bars() -> None:
    bars = {bar.what: bar.passed for bar in overload.build_thresholds([kind(), kind(p99_ms=41, lost=1)])}
    assert bars == {
        "kind at 2 times the capacity: p99 of the accepted, since sent": True,
        "kind at 2 times the capacity: p99 of the accepted, since due": False,
        "kind at 2 times the capacity: accepted": True,
        "kind at 3 times: memory": True,
        "elections in all steps": True,
        "messages accepted and not there": False,
        "messages refused and there": True,
        "other answers than these two": True,
    }


def kind(*, p99_ms: float = 40, lost: int = 0) -> RequestKind:
    """Figures with an unloaded latency of 4 ms."""

    def measured(rate: int, ms: float) -> Measurement:
        """Each request was sent 4 ms before its answer."""
        done = [(0.5, 0.5 + (ms - 4) / 1e3, 0.5 + ms / 1e3, 1)] * rate
        return Measurement(LoadResult(ended=1, done=done), 100, 0.1, 1, 0, 1000)

    steps = [
        Step(times, 100 * times, measured(80, 4 if times < 1 else p99_ms), lost) for times in overload.LOAD_FACTORS
    ]
    return RequestKind("kind", measured(100, 4), steps)
