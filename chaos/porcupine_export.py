"""Exports a history for Porcupine, a third-party linearizability checker. `porcupine/main.go` reads the file.

Each line has all operations on one independent partition of the history: one group of a queue that leases one message
per group at a time, or else a single message. A request with an unknown outcome is treated as taking effect before the
next lease of its message, or is left out if it certainly had no effect.
"""

import itertools
from operator import itemgetter
from pathlib import Path
from typing import Final

import msgspec

from raftq.chaos.checkers.workload import VICTIM
from raftq.chaos.history_db import LEASE_CLOCK_MARGIN, ONE_PER_GROUP_QUEUES, HistoryDb

_NEVER_SECONDS: Final = 1e9
_NEXT: Final = """(SELECT min(op.ended) FROM leased next JOIN op ON op.id = next.op
  WHERE next.key = {0}.key AND next.home = {0}.home AND next.fence > {0}.fence)"""
#: Query for all exported operations, sorted by partition. A message's sequence number comes from its enqueue response,
#: or else from a lease. The queues of nemeses are left out, because a move ends their leases early.
_OPERATIONS: Final = f"""
WITH granted AS (
  SELECT home, grp, key, receipt, fence, min(first) + seconds {LEASE_CLOCK_MARGIN} AS ends, min(first) AS called,
    min(ended) AS returned
  FROM leased JOIN op ON op.id = leased.op GROUP BY receipt),
sent AS (
  SELECT queue AS home, grp, key, 0 AS fence, op, coalesce(numbered, (SELECT numbered FROM leased
    WHERE leased.key = enqueued.key AND home = enqueued.queue AND NOT dead), op) AS number
  FROM enqueued WHERE NOT coalesce(duplicate, 0)),
found AS (
  SELECT home, grp, key, 'enqueue' AS verb, '' AS receipt, 'done' AS status, number, 0 AS ends,
    min(first) AS called, min(CASE outcome WHEN 'ok' THEN ended ELSE {_NEXT.format("sent")} END) AS returned
  FROM sent JOIN op ON op.id = sent.op GROUP BY home, key, number HAVING returned IS NOT NULL
  UNION ALL
  SELECT home, grp, key, 'lease', receipt, 'done', fence, ends, called, returned FROM granted
  UNION ALL
  SELECT home, grp, key, verb, receipt, coalesce(status, 'unknown'), 0,
    coalesce(first + settled.seconds {LEASE_CLOCK_MARGIN}, 0), first,
    CASE outcome WHEN 'ok' THEN ended ELSE max(first, coalesce({_NEXT.format("granted")}, {_NEVER_SECONDS})) END
  FROM settled JOIN granted USING (receipt) JOIN op ON op.id = settled.op
  WHERE outcome = 'ok' OR verb <> 'extend' AND (verb <> 'ack' OR {_NEXT.format("granted")} IS NULL))
SELECT home || CASE WHEN grp IS NOT NULL AND home IN ({ONE_PER_GROUP_QUEUES}) THEN ', group ' || grp
  ELSE ', message ' || key END AS messages, verb, key, receipt, status, number, ends, called, returned
FROM found WHERE NOT EXISTS (SELECT 1 FROM scheduled WHERE scheduled.key = found.key)
AND home NOT IN (SELECT queue FROM op WHERE client = '{VICTIM}') ORDER BY messages, called"""


class Operation(msgspec.Struct):
    """One operation in the exported file. Times are in microseconds since the start of the run."""

    verb: str
    key: str
    receipt: str
    #: Result of the operation: done, gone or unknown.
    status: str
    #: For an enqueue, the message's sequence number in its queue. For a lease, its fencing token. Both only increase.
    number: int
    #: Earliest time at which the lease can expire.
    ends: int
    called: int
    returned: int


def write(db: HistoryDb, path: Path) -> None:
    end = _microseconds(db.phases["end"]) if db.drained else None
    with path.open("wb") as file:
        for messages, rows in itertools.groupby(db.query(_OPERATIONS), itemgetter(0)):
            found = [Operation(*row[1:6], *map(_microseconds, row[6:])) for row in rows]
            if end is not None:
                found.append(Operation("empty", "", "", "done", 0, 0, end, end))
            file.write(msgspec.json.encode({"messages": messages, "operations": found}) + b"\n")


def _microseconds(seconds: float) -> int:
    return round(seconds * 1e6)
