"""The options and the result of a simulated run, as plain values that can be sent between processes.

This module imports none of the cluster's code, so that a process can still rewrite that code at import (see
`import_hook`).
"""

from typing import Final

import msgspec

from raftq.chaos.simulation.faults import Fault

SECONDS_MIN: Final = 60.0
OPERATIONS_MIN: Final = 2000


class Options(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Options of one simulated run.

    For `nodes` (the cluster size) and `weather` (the fault profile), None means that the seed decides.
    """

    nodes: int | None = None
    seconds: float = SECONDS_MIN
    operations: int = OPERATIONS_MIN
    #: Name of the fault profile, which selects the kinds of fault: a key of `faults.FAULT_PROFILES`, or "mixed" for the
    #: default mix. One of `containment_faults.WEATHERS` makes a short run with a defect or damage.
    weather: str | None = None
    #: Indexes of the faults in the schedule that are injected. None: all of them.
    keep: list[int] | None = None
    #: Name of a deliberate bug from `mutations` to put into the code. None: run the unmodified code.
    mutation: str | None = None
    #: Whether to count how often each branch of the replication engine is executed.
    coverage: bool = False

    def command(self, seed: int) -> str:
        """Return the shell command that reproduces the run with this seed."""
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
    #: When the violation was found: simulated seconds and scheduler steps since the start of the run.
    at: float
    steps: int


class Result(msgspec.Struct, kw_only=True):
    seed: int
    options: Options
    trace_hash: str
    seconds: float
    steps: int
    operations: int
    #: All faults that the seed schedules, including any that `Options.keep` leaves out.
    schedule: list[Fault]
    #: Number of injected faults by kind, and other counts such as lost messages.
    faults: dict[str, int]
    #: Branch name (see `coverage`) -> number of executions. Empty unless coverage was requested.
    branches: dict[str, int] = {}
    failure: Failure | None

    @property
    def kept(self) -> list[int]:
        """Return the indexes in `schedule` of the faults that were enabled in this run."""
        return self.options.keep if self.options.keep is not None else list(range(len(self.schedule)))
