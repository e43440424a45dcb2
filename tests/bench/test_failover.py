import math

import pytest

from raftq.bench import failover
from raftq.bench.connection import BenchmarkError
from raftq.bench.failover_pauses import PROGRAMS, longest_pause

pytestmark = pytest.mark.sweep


def test_a_response_just_after_the_fault_does_not_hide_the_pause() -> None:
    assert longest_pause([1, 10.25, 13.25, 15, 17], fault_at=10) == 3
    assert longest_pause([1, 10.25], fault_at=10) == math.inf


def test_a_program_that_does_not_recover_in_one_run_misses_the_threshold() -> None:
    good = dict.fromkeys(PROGRAMS, 1.0)
    result = failover.build_table({"freeze": [good], "route": [good, good | {"client": math.inf}]})
    assert [threshold.passed for threshold in result.thresholds] == [True, False]
    assert result.body.count("no recovery") == 1


def test_an_unknown_fault_is_refused(tmp_path) -> None:
    with pytest.raises(BenchmarkError, match="kill,freeze"):
        failover.run(tmp_path, faults="frozen")
