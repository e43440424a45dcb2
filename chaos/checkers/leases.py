"""Checks that a message has one live lease at a time, and that only the receipt of that lease can ack, nack, release or
reject it.

Also checks that the fencing token (`fence`) increases with every lease in the cluster, and the delivery count with
every lease of a message.
"""

from typing import Final

from raftq.chaos.checkers.order import conflicts
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.history_db import LEASE_CLOCK_MARGIN, HistoryDb

#: SQL condition: the row `later` is a later lease of the same message as the row `leased`. A lease's fencing token
#: (`fence`) grows with its position in the Raft log, so the higher token is the later lease.
_LATER: Final = """later.queue_number = leased.queue_number AND later.numbered = leased.numbered
  AND later.fence > leased.fence"""
_DELIVERED_AFTER_ACK: Final = f"""
SELECT DISTINCT home, key, 'delivered after its ack' FROM leased JOIN settled USING (receipt)
WHERE verb = 'ack' AND status = 'done' AND EXISTS (SELECT 1 FROM leased later WHERE {_LATER})"""
_SETTLED_BY_OLD_LEASE: Final = f"""
SELECT DISTINCT home, key, verb || ' of a lease that had passed was done' FROM leased JOIN settled USING (receipt)
JOIN op ON op.id = settled.op WHERE verb <> 'ack' AND status = 'done'
AND EXISTS (SELECT 1 FROM leased later JOIN op granted ON granted.id = later.op
  WHERE {_LATER} AND granted.ended < op.first)"""

_FENCES: Final = """SELECT op.id AS op, first, ended, min(fence) AS lowest, max(fence) AS highest FROM leased
JOIN op ON op.id = leased.op GROUP BY op.id"""
_DUPLICATE_FENCES: Final = """SELECT fence, min(op.id), max(op.id) FROM leased JOIN op ON op.id = leased.op
GROUP BY fence HAVING count(DISTINCT coalesce(request, op.id)) > 1"""
_DELIVERIES: Final = """SELECT home, key, deliveries, before FROM (
  SELECT home, key, deliveries, fence, lag(deliveries) OVER same AS before, lag(fence) OVER same AS fence_before
  FROM leased WINDOW same AS (PARTITION BY queue_number, numbered ORDER BY fence))
WHERE deliveries <= before AND fence > fence_before"""


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    for query in (_DELIVERED_AFTER_ACK, _SETTLED_BY_OLD_LEASE, overlap_query("queue_number, numbered")):
        for home, key, text in db.query(query):
            findings.add_messages(f"{key} of {home}: {text}", home, key)
    leases = db.scalar("SELECT count(*) FROM leased")
    summary = f"{leases:,} deliveries, one lease at a time"
    return findings.verdict("messages in two leases, or settled by the wrong one", summary)


def overlap_query(same: str, only: str = "1") -> str:
    """Return a query for leases that were granted while the previous lease was certainly still live: no request to end
    it had been sent, and it cannot have expired yet.

    `same` lists the SQL columns in which two leases must be equal to conflict, such as those that identify a message.
    `only` is an SQL condition that selects the leases to check.
    """
    return f"""
WITH granted AS (
  SELECT home, key, queue_number, numbered, grp, receipt, fence, seconds, min(op.first) AS began, min(op.ended) AS ended
  FROM leased JOIN op ON op.id = leased.op WHERE {only} GROUP BY queue_number, numbered, fence),
followed AS (
  SELECT *, lead(ended) OVER (PARTITION BY {same} ORDER BY fence) AS next_ended,
    lead(fence) OVER (PARTITION BY {same} ORDER BY fence) AS next_fence FROM granted)
SELECT home, key, 'fence ' || next_fence || ' was granted while ' || fence || ' was live' FROM followed
WHERE next_ended < began + seconds {LEASE_CLOCK_MARGIN} AND NOT EXISTS (
  SELECT 1 FROM settled JOIN op ON op.id = settled.op WHERE settled.receipt = followed.receipt
  AND (status IS NULL OR status <> 'gone') AND op.first + coalesce(settled.seconds, 0) < next_ended)"""


def check_fences(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    for conflict in conflicts(db, _FENCES):
        text = f"fence {conflict.after_position} was given after {conflict.before_position}"
        findings.add(text, conflict.before, conflict.after)
    for fence, *ops in db.query(_DUPLICATE_FENCES):
        findings.add(f"fence {fence} was given to two leases", *ops)
    for home, key, deliveries, before in db.query(_DELIVERIES):
        findings.add_messages(f"{key} of {home}: delivery {deliveries} came after delivery {before}", home, key)
    highest = db.scalar("SELECT coalesce(max(fence), 0) FROM leased")
    return findings.verdict("fences or counts of deliveries did not grow", f"they grew up to {highest:,}")
