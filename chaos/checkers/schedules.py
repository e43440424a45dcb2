"""Checks that each tick of a schedule enqueues exactly one message, even while leaders are killed."""

from functools import partial
from typing import Final

import msgspec

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Workload
from raftq.chaos.history_db import HistoryDb

_QUEUE: Final = "ticks"
#: Name -> schedule. The name is also the key of its messages.
_SCHEDULES: Final = {
    "fast": {"interval_seconds": 0.1, "missed": "one"},
    "slow": {"interval_seconds": 0.7, "missed": "one"},
    "skipping": {"interval_seconds": 0.3, "missed": "skip"},
}

WORKLOAD: Final = Workload(
    summary="schedules tick, each tick once",
    queues={_QUEUE: {"lease_seconds": LEASE_SECONDS}},
    clients={"w": (4, partial(work, queue=_QUEUE))},
    first=tuple(
        Op("schedule", _QUEUE, {"name": name, "key": name, "schedule": given}) for name, given in _SCHEDULES.items()
    ),
    # Delete the schedules at the end. The result of each deletion records the schedule's number of ticks.
    last=tuple(Op("schedule", _QUEUE, {"name": name, "schedule": None}) for name in _SCHEDULES),
)

_DOUBLED: Final = """SELECT schedule, number, count(DISTINCT numbered) AS messages, min(op), max(op) FROM tick
GROUP BY schedule, number HAVING messages > 1"""
#: Query for the state of each schedule when it was deleted.
_REMOVED: Final = (
    "SELECT id, got FROM op WHERE kind = 'schedule' AND outcome = 'ok' AND json_extract(given, '$.key') IS NULL"
)


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    ticks = 0
    for schedule, number, messages, *ops in db.query(_DOUBLED):
        findings.add(f"tick {number} of {schedule} is {messages} messages", *ops)
    for op, got in db.query(_REMOVED) if db.drained else ():
        state = msgspec.json.decode(got)
        arrived = db.scalar("SELECT count(DISTINCT number) FROM tick WHERE schedule = ?", state["name"])
        if arrived < state["ticks"]:
            findings.add(f"{arrived:,} of {state['ticks']:,} ticks of {state['name']} came", op)
        ticks += arrived
    return findings.verdict("ticks are lost or doubled", f"{ticks:,} ticks, each once" if ticks else "no schedules")
