"""Options and results of a run, as plain values that can be sent between processes.

This module imports nothing of the cluster, so that a process can still choose its source code (`rewriting`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftq.chaos.simulation.faults import Fault

SECONDS_MIN: Final = 60.0
OPERATIONS_MIN: Final = 2000


class Options(msgspec.Struct, kw_only=True, omit_defaults=True):
    """None means that the seed decides."""

    nodes: int | None = None
    seconds: float = SECONDS_MIN
    operations: int = OPERATIONS_MIN
    #: A storm from `faults.WEATHERS`, or `mixed`.
    weather: str | None = None
    #: Numbers of the faults in the schedule that strike. None: all.
    keep: list[int] | None = None
    #: Name of a change to the source, from `mutations`.
    mutation: str | None = None
    #: Count how often each branch of the engine is met.
    coverage: bool = False

    def command(self, seed: int) -> str:
        """Return the command that repeats the run."""
        parts = [f"raftq simulate --seed {seed}"]
        if self.nodes is not None:
            parts.append(f"--nodes {self.nodes}")
        if self.seconds != SECONDS_MIN:
            parts.append(f"--seconds {self.seconds:g}")
        if self.operations != OPERATIONS_MIN:
            parts.append(f"--operations {self.operations}")
        if self.weather is not None:
            parts.append(f"--weather {self.weather}")
        if self.keep is not None:
            parts.append(f"--keep {','.join(map(str, self.keep)) or 'none'}")
        if self.mutation is not None:
            parts.append(f"--mutation {self.mutation}")
        return " ".join(parts)


class Failure(msgspec.Struct):
    invariant: str
    details: str
    #: Simulated seconds and steps since the start.
    at: float
    steps: int


class Result(msgspec.Struct, kw_only=True):
    seed: int
    options: Options
    trace_hash: str
    seconds: float
    steps: int
    operations: int
    #: All faults that the seed schedules.
    schedule: list[Fault]
    #: Number of faults of each kind, and other counts.
    faults: dict[str, int]
    #: Branch (see `coverage`) -> number of runs.
    branches: dict[str, int] = {}
    failure: Failure | None

    @property
    def kept(self) -> list[int]:
        """Return the numbers of the faults that struck."""
        return self.options.keep if self.options.keep is not None else list(range(len(self.schedule)))
