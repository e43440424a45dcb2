"""Shrinks the fault schedule of a failed run to the fewest faults that still violate the same invariant.

It leaves out large chunks of faults first, then smaller ones (Zeller's delta debugging). Each try is a run of the same
seed. Clients and network change as little as possible between tries, since each has its own random number generator.
"""

import msgspec

from raftq.chaos.simulation.run_results import Result
from raftq.chaos.simulation.seed_runner import Run


def minimise(result: Result, run: Run, tries: int = 60) -> Result:
    """Return the failed `result` with as few faults as `tries` more runs can find."""
    assert result.failure is not None
    smallest = _drop_late_faults(result, run)
    chunks = 2
    while (kept := smallest.kept) and tries > 0:
        size = max(len(kept) // chunks, 1)
        for start in range(0, len(kept), size):
            tries -= 1
            rerun = _rerun_without(smallest, kept[start : start + size], run)
            if rerun is not None:
                smallest = rerun
                chunks = max(chunks - 1, 2)
                break
            if tries == 0:
                return smallest
        else:
            if size == 1:
                return smallest
            chunks = min(2 * chunks, len(kept))
    return smallest


def _drop_late_faults(result: Result, run: Run) -> Result:
    """Leave out the faults that are scheduled after the failure, if the run still fails without them."""
    assert result.failure is not None
    late = [index for index in result.kept if result.schedule[index].at > result.failure.at]
    return (late and _rerun_without(result, late, run)) or result


def _rerun_without(result: Result, dropped: list[int], run: Run) -> Result | None:
    assert result.failure is not None
    kept = [index for index in result.kept if index not in dropped]
    rerun = run(result.seed, msgspec.structs.replace(result.options, keep=kept, coverage=False))
    same = rerun.failure is not None and rerun.failure.invariant == result.failure.invariant
    return rerun if same else None
