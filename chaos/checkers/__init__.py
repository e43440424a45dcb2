"""What raftq promises, how clients test it (workloads), and how the history of a run is judged (checks).

A module has both for one subject. A check reads only the ledger of a history and returns valid, violated or undecided,
so any history can be checked again later.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from raftq.chaos.checkers import (
    atomicity,
    batches,
    chains,
    cluster_health,
    dedup,
    file_copy,
    groups,
    leases,
    order,
    reads,
    schedules,
    total_queue,
)
from raftq.chaos.checkers.verdict import Outcome, Verdict, worst
from raftq.chaos.checkers.workload import Workload
from raftq.chaos.history import Run
from raftq.chaos.history_db import HistoryDb

WORKLOADS: Final[dict[str, Workload]] = {
    "queue": total_queue.UNIQUE,
    "groups": groups.WORKLOAD,
    "large": total_queue.LARGE,
    "dedup": dedup.WORKLOAD,
    "topics": atomicity.TOPICS,
    "transactions": atomicity.TRANSACTIONS,
    "dead-letters": total_queue.DEAD_LETTERS,
    "schedules": schedules.WORKLOAD,
    "batches": batches.WORKLOAD,
    "chains": chains.WORKLOAD,
    "reads": reads.WORKLOAD,
    "files": file_copy.copy_workload(file_copy.LINES),
}
CHECKERS: Final[dict[str, Callable[[HistoryDb], Verdict]]] = {
    "messages": total_queue.check,
    "atomic": atomicity.check,
    "leases": leases.check,
    "fences": leases.check_fences,
    "order": order.check,
    "groups": groups.check,
    "dedup": dedup.check,
    "linearizable": order.check_log,
    "reads": reads.check,
    "schedules": schedules.check,
    "batches": batches.check,
    "chains": chains.check,
    "files": file_copy.check,
    "replicas": cluster_health.check_replicas,
    "availability": cluster_health.check_availability,
    "growth": cluster_health.check_growth,
    "logs": cluster_health.check_logs,
}


def get_workload(name: str, messages: int) -> Workload:
    """Return the workload. `messages` sets the length of the file to copy; 0 for the default. Other workloads enqueue
    without an end."""
    return file_copy.copy_workload(messages) if name == "files" and messages else WORKLOADS[name]


class Analysis(msgspec.Struct):
    outcome: Outcome
    run: Run
    operations: int
    faults: int
    #: Check -> verdict.
    verdicts: dict[str, Verdict]


def analyze(db: HistoryDb) -> Analysis:
    verdicts = {name: check(db) for name, check in CHECKERS.items()}
    outcome = worst(verdict.outcome for verdict in verdicts.values())
    return Analysis(outcome, db.run, db.scalar("SELECT count(*) FROM op"), len(db.faults), verdicts)


def check(path: Path) -> Analysis:
    """Check the history in a file. Raises ValueError when the file is not a history."""
    db = HistoryDb(path)
    try:
        return analyze(db)
    finally:
        db.close()
