"""The workloads that clients run in a chaos run, and the checkers that verify raftq's guarantees on its history.

Each module has the workload and the checker for one subject; `total_queue.py` is the one to start with. `workload.py`
and `verdict.py` define the common types. A checker reads only the `HistoryDb` and returns valid, violated or undecided,
so any history can be checked again later.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from raftq.chaos.checkers import (
    atomicity,
    batches,
    cancelled_batches,
    chains,
    cluster_health,
    dedup,
    fail_fast_batches,
    file_copy,
    groups,
    lease_limits,
    leases,
    ledgers,
    order,
    programs,
    reads,
    schedules,
    standby,
    total_queue,
    transfers,
)
from raftq.chaos.checkers.verdict import Outcome, Verdict, worst
from raftq.chaos.checkers.workload import Workload
from raftq.chaos.history import Run
from raftq.chaos.history_db import HistoryDb

WORKLOADS: Final[dict[str, Workload]] = {
    "queue": total_queue.UNIQUE,
    "groups": groups.WORKLOAD,
    ledgers.NAME: ledgers.WORKLOAD,
    "max-leased": lease_limits.WORKLOAD,
    "large": total_queue.LARGE,
    "dedup": dedup.WORKLOAD,
    "topics": atomicity.TOPICS,
    "transactions": atomicity.TRANSACTIONS,
    "dead-letters": total_queue.DEAD_LETTERS,
    "rejects": total_queue.REJECTS,
    "schedules": schedules.WORKLOAD,
    "batches": batches.WORKLOAD,
    "cancelled-batches": cancelled_batches.WORKLOAD,
    "fail-fast-batches": fail_fast_batches.WORKLOAD,
    "chains": chains.WORKLOAD,
    "reads": reads.WORKLOAD,
    "files": file_copy.copy_workload(file_copy.LINES),
    programs.NAME: programs.WORKLOAD,
    standby.NAME: standby.WORKLOAD,
    transfers.NAME: transfers.WORKLOAD,
}
CHECKERS: Final[dict[str, Callable[[HistoryDb], Verdict]]] = {
    "messages": total_queue.check,
    "atomic": atomicity.check,
    "leases": leases.check,
    "fences": leases.check_fences,
    "order": order.check,
    "groups": groups.check,
    "ledgers": ledgers.check,
    "max-leased": lease_limits.check,
    "dedup": dedup.check,
    "linearizable": order.check_log,
    "reads": reads.check,
    "schedules": schedules.check,
    "batches": batches.check,
    "cancelled-batches": cancelled_batches.check,
    "fail-fast-batches": fail_fast_batches.check,
    "chains": chains.check,
    "files": file_copy.check,
    "replicas": cluster_health.check_replicas,
    "availability": cluster_health.check_availability,
    "growth": cluster_health.check_growth,
    "logs": cluster_health.check_logs,
}
#: The checkers of the standby drill. The others would report the changes that a recovery is allowed to lose.
DRILL_CHECKERS: Final[dict[str, Callable[[HistoryDb], Verdict]]] = {
    "messages": standby.check_messages,
    "ids": standby.check_ids,
    **{name: CHECKERS[name] for name in ("replicas", "availability", "growth", "logs")},
}
PROGRAM_CHECKERS: Final[dict[str, Callable[[HistoryDb], Verdict]]] = {
    "pauses": programs.check_pauses,
    "jobs": programs.check_jobs,
    "late-attempts": programs.check_late_attempts,
    **CHECKERS,
}
_CHECKERS_BY_WORKLOAD: Final[dict[str, dict[str, Callable[[HistoryDb], Verdict]]]] = {
    standby.NAME: DRILL_CHECKERS,
    programs.NAME: PROGRAM_CHECKERS,
    ledgers.NAME: {"deployment": ledgers.check_deployment, **CHECKERS},
    transfers.NAME: {"jobs": transfers.check_jobs, "expiries": transfers.check_expiries, **CHECKERS},
}


def get_workload(name: str, messages: int) -> Workload:
    """Return the workload with this name.

    For `files`, `messages` sets the number of lines to copy; 0 means the default. Other workloads enqueue until they
    are stopped.
    """
    return file_copy.copy_workload(messages) if name == "files" and messages else WORKLOADS[name]


class Analysis(msgspec.Struct):
    outcome: Outcome
    run: Run
    operations: int
    faults: int
    #: Name of a checker -> its verdict.
    verdicts: dict[str, Verdict]


def analyze(db: HistoryDb) -> Analysis:
    checkers = _CHECKERS_BY_WORKLOAD.get(db.run.workload, CHECKERS)
    verdicts = {name: check(db) for name, check in checkers.items()}
    outcome = worst(verdict.outcome for verdict in verdicts.values())
    return Analysis(outcome, db.run, db.scalar("SELECT count(*) FROM op"), len(db.faults), verdicts)


def check(path: Path) -> Analysis:
    """Run all checkers on a history file. Raises ValueError if the file is not a history."""
    db = HistoryDb(path)
    try:
        return analyze(db)
    finally:
        db.close()
