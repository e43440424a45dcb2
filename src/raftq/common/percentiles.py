"""Computes percentiles of measured values, for `raftq stress` and the benchmarks."""

from collections.abc import Sequence


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of sorted values. `share` is between 0 and 1."""
    if not ordered:
        raise ValueError("no values")
    rank = -int(-share * len(ordered) // 1)
    return ordered[max(rank, 1) - 1]
