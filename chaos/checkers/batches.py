"""Checks that, despite faults, a batch (a set of jobs, called its parts) sends its completion message exactly once, and
only after all parts were acked, unless the batch was cancelled.
"""

import random
from functools import partial
from itertools import islice
from typing import Final

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import CANCELLED_BATCHES, FAIL_FAST_BATCHES, HistoryDb

_PARTS: Final = "parts"
_AFTER: Final = "after"


def _produce(client: str, rng: random.Random) -> Steps:
    """Create batches, each with a few parts, and close them."""
    for batch in unique_keys(client):
        yield from retry_until_ok(Op("create_batch", _AFTER, {"batch": batch, "key": f"after-{batch}"}), rng)
        parts = unique_keys(batch)
        for _ in range(rng.choice((1, 1, 2))):
            messages = [{"key": key, "batch": batch} for key in islice(parts, rng.choice((1, 2, 5)))]
            yield Op("enqueue", _PARTS, {"messages": messages})
        yield from retry_until_ok(Op("close_batch", _AFTER, {"batch": batch}), rng)


def retry_until_ok(op: Op, rng: random.Random) -> Steps:
    while (yield op).outcome != "ok":
        yield Sleep(rng.uniform(0, 0.5))


WORKLOAD: Final = Workload(
    summary="batches with parts, and a message that follows when all of them are done",
    queues={_PARTS: {"lease_seconds": LEASE_SECONDS}, _AFTER: {"lease_seconds": LEASE_SECONDS}},
    clients={"b": (24, _produce), "w": (8, partial(work, queue=_PARTS)), "a": (2, partial(work, queue=_AFTER))},
)

#: SQL prefix that defines the table `batches`, with one row per batch: the queue (`home`) and `key` of its completion
#: message, how many copies of that message were delivered (`came`), and when a client first leased one (`seen`).
_BATCHES: Final = """
WITH created AS (
  SELECT DISTINCT json_extract(given, '$.batch') AS batch, queue AS home, json_extract(given, '$.key') AS key
  FROM op WHERE kind = 'create_batch' AND outcome <> 'fail'),
closed AS (
  SELECT json_extract(given, '$.batch') AS batch, min(outcome) AS outcome
  FROM op WHERE kind IN ('close_batch', 'cancel_batch') AND outcome <> 'fail' GROUP BY batch),
batches AS (
  SELECT batch, home, key, count(DISTINCT numbered) AS came, min(ended) AS seen
  FROM created LEFT JOIN leased USING (home, key) LEFT JOIN op ON op.id = leased.op GROUP BY batch)
"""
#: A failure may have closed a batch that fails fast.
_ARRIVALS: Final = f"""{_BATCHES}
SELECT home, key, came, coalesce(closed.outcome, iif(batch IN ({FAIL_FAST_BATCHES}), 'unknown', 'never'))
FROM batches LEFT JOIN closed USING (batch)"""
#: Query for the jobs of a batch that were certainly not acked yet when a client received the batch's completion
#: message.
_EARLY: Final = f"""{_BATCHES}
SELECT DISTINCT queue, enqueued.key, batches.key FROM enqueued JOIN batches USING (batch)
WHERE batch NOT IN ({CANCELLED_BATCHES})
AND EXISTS (SELECT 1 FROM leased WHERE leased.key = enqueued.key AND home = queue)
AND seen < coalesce((SELECT min(began) FROM leased JOIN settled USING (receipt) JOIN op ON op.id = settled.op
  WHERE leased.key = enqueued.key AND home = enqueued.queue AND verb = 'ack' AND coalesce(status, 'done') = 'done'),
  1e9)"""


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    done = 0
    for home, key, arrived, closed in db.query(_ARRIVALS):
        least = int(closed == "ok" and db.drained)
        most = int(closed != "never")
        if not least <= arrived <= most:
            findings.add_messages(f"{key} came {arrived} times, and its batch was closed: {closed}", home, key)
        done += arrived
    for queue, part, key in db.query(_EARLY):
        findings.add_messages(f"{key} came before {part} was acked", queue, part)
    summary = f"{done:,} batches, and what follows each came once" if done else "no batches"
    return findings.verdict("messages that follow a batch are lost, doubled or early", summary, {"batches": done})
