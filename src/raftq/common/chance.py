"""Tells a worker's run of failures from bad luck. A worker and `raftq why` must judge such a run alike."""

from typing import Final

#: Fewer failures of the other workers say nothing about their failure rate.
_FAILURES_MIN: Final = 5
#: A run of failures is unlikely if its probability is below this.
_PROBABILITY_MAX: Final = 1e-4


def is_unlikely(failures_in_a_row: int, others_failed: int, others_acked: int) -> bool:
    """Return whether a worker that fails as often as the others would hardly ever have such a run."""
    failure_rate = (others_failed + 1) / (others_failed + others_acked + 2)
    return failure_rate**failures_in_a_row < _PROBABILITY_MAX


def may_be_chance(failures_in_a_row: int, others_failed: int, others_acked: int) -> bool:
    """Return whether the other workers are known to fail so often that the run proves nothing."""
    return others_failed >= _FAILURES_MIN and not is_unlikely(failures_in_a_row, others_failed, others_acked)
