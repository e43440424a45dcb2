"""Checks what applications see through the real client and worker: they pause little longer than the cluster does, each
job runs, and no attempt of a call takes effect after the call has returned. `chaos/programs.py` has the programs.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final

import msgspec

from raftq.chaos.checkers import total_queue
from raftq.chaos.checkers.cluster_health import Window
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Workload
from raftq.chaos.history_db import HistoryDb

NAME: Final = "programs"
TASKS: Final = "program-tasks"
DELETED: Final = tuple(f"program-deleted-{number}" for number in range(5))
PAUSED: Final = tuple(f"program-paused-{number}" for number in range(5))
WORKER: Final = "worker"
#: Name -> the `timeout_seconds` of its client, and the seconds after which it cancels a call.
PRODUCERS: Final = {"default": (30.0, None), "short-timeout": (2.0, None), "cancelling": (30.0, 3.0)}
#: A node serves steadily while the successes of its baseline are at most this far apart.
BASELINE_SECONDS: Final = 1.0
#: The longest time for which a program may pause while one node serves steadily, and no further fault begins.
PAUSE_SECONDS_MAX: Final = 5.0

WORKLOAD: Final = Workload(
    summary="the real client and worker, whose pauses are judged; queues are deleted and paused",
    queues=total_queue.UNIQUE.queues,
    clients={"p": (1, total_queue.produce), "w": (2, total_queue.work)},
    program_queues=(TASKS, *DELETED, *PAUSED),
)

_SUCCESSES: Final = "SELECT ended FROM op WHERE client = ? AND outcome = 'ok' ORDER BY ended"
_KEY: Final = "json_extract(given, '$.key')"
_NOT_RUN: Final = f"""SELECT id, {_KEY} FROM op WHERE kind = 'submit' AND outcome = 'ok'
AND {_KEY} NOT IN (SELECT {_KEY} FROM op WHERE kind = 'job')"""
_UNEXPECTED: Final = f"""SELECT id, {_KEY} FROM op WHERE kind = 'job'
AND {_KEY} NOT IN (SELECT {_KEY} FROM op WHERE kind = 'submit' AND outcome != 'fail')"""
_DOUBLED: Final = f"""SELECT max(id), {_KEY} FROM op WHERE kind = 'job' GROUP BY 2
HAVING count(DISTINCT json_extract(given, '$.id')) > 1"""
_TASKS_LEFT: Final = "SELECT min(json_extract(got, '$.messages')) FROM op WHERE kind = 'inspect' AND queue = ?"


def check_pauses(db: HistoryDb) -> Verdict:
    """Check that no program pauses for long while the cluster serves. The baseline makes this hold for any fault."""
    served = list(_served_windows(db))
    if not served:
        return Verdict("undecided", "no node served steadily")
    findings = Findings(db)
    longest = defaultdict[str, float](float)
    for name in (*PRODUCERS, WORKER):
        for began, ended in pairwise([0.0, *(at for (at,) in db.query(_SUCCESSES, name)), db.ended]):
            if ended - began <= min(longest[name], PAUSE_SECONDS_MAX):
                continue
            seconds = max(min(ended, window.ended) - max(began, window.began) for window in served)
            longest[name] = max(longest[name], round(seconds, 3))
            if seconds > PAUSE_SECONDS_MAX:
                findings.add(f"{name} paused from {began:.1f} to {ended:.1f} s, but a node served for {seconds:.1f} s")
    summary = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in longest.items())
    return findings.verdict("long pauses while a node served", f"longest while a node served: {summary}", dict(longest))


def _served_windows(db: HistoryDb) -> Iterator[Window]:
    """Yield the intervals in which one node served steadily, and no fault began."""
    for node in db.run.nodes:
        window = None
        for earlier, later in pairwise(at for (at,) in db.query(_SUCCESSES, f"baseline-{node}")):
            if later - earlier <= BASELINE_SECONDS and not any(earlier < one.began <= later for one in db.faults):
                window = Window(window.began if window else earlier, later)
            elif window:
                yield window
                window = None
        if window:
            yield window


def check_jobs(db: HistoryDb, queues: tuple[str, ...] = (TASKS,)) -> Verdict:
    """Check that each successful enqueue has made one message, which the worker has handled."""
    findings = Findings(db)
    is_empty = all(db.scalar(_TASKS_LEFT, queue) == 0 for queue in queues)
    queries = {"doubled": _DOUBLED, "unexpected": _UNEXPECTED} | ({"lost": _NOT_RUN} if is_empty else {})
    for kind, query in queries.items():
        for op, key in db.query(query):
            findings.add(f"{kind}: {key}", op)
    if not is_empty and not findings.count:
        return Verdict("undecided", "the worker did not empty its queue")
    jobs = db.scalar("SELECT count(*) FROM op WHERE kind = 'job'")
    return findings.verdict("jobs were lost, doubled or unexpected", f"{jobs:,} jobs, none lost or doubled")


def check_late_attempts(db: HistoryDb) -> Verdict:
    """Check that each queue that one program deletes or pauses is as the program's completed calls have left it."""
    findings = Findings(db)
    inspections = 0
    for queue in (*DELETED, *PAUSED):
        expected: dict[str, Any] = {"messages": 0, "paused": False}
        changes: list[int] = []
        rows = db.query("SELECT id, kind, outcome, got FROM op WHERE queue = ? ORDER BY id", queue)
        for op, kind, outcome, got in rows:
            if outcome == "unknown" and kind != "inspect":
                break  # this call may take effect at any later time
            if outcome != "ok":
                continue
            if kind == "inspect":
                inspections += 1
                if (found := msgspec.json.decode(got)) != expected:
                    findings.add(f"{queue} is {found}, but the calls left it {expected}", *changes[-2:], op)
                    expected = found
                continue
            changes.append(op)
            if kind in ("pause", "resume"):
                expected["paused"] = kind == "pause"
            else:
                expected["messages"] = expected["messages"] + 1 if kind == "fill" else 0
    if not inspections:
        return Verdict("undecided", "no queue was inspected")
    return findings.verdict("changes without a call", f"{inspections:,} inspections of deleted and paused queues")
