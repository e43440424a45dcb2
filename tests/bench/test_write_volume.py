from pathlib import Path

import pytest

from raftq.bench import write_volume


def test_the_total_of_this_checkout_at_the_lowest_rate_decides() -> None:
    def counts(total: float) -> dict[str, float]:
        return {"KB in total": total, "log": 15, "tables": 2, "archive": 4, "log entries": 2.1}

    result = write_volume.build_result({("this", 10): counts(19), ("this", 100): counts(12), ("other", 10): counts(49)})
    assert [(threshold.value, threshold.passed) for threshold in result.thresholds] == [(19, True)]
    assert "| 10 jobs per second, other checkout | 49 | 15 | 2 | 4 | 2.10 |" in result.body


def test_a_wrong_checkout_is_refused_before_anything_starts(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="not a checkout"):
        write_volume.run(tmp_path, source="nowhere")
