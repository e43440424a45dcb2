"""Checks that first deliveries follow priority and then enqueue order, and that the log order agrees with real time."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.history_db import HistoryDb

#: Query for the first delivery of each message. The leases' fencing tokens (`fence`) give the order of deliveries in
#: the Raft log. If the response to a message's first lease was lost, the history shows only its redeliveries, so the
#: message is excluded. Delayed messages, dead letters and message groups with a lease limit are excluded too.
_FIRST_DELIVERIES: Final = """
SELECT queue_number, priority, numbered, fence, place, home, key, op.first AS leased_at,
  (SELECT min(asked.ended) FROM enqueued e JOIN op asked ON asked.id = e.op WHERE e.key = leased.key AND e.queue = home
    AND e.numbered = leased.numbered AND asked.outcome = 'ok') AS enqueued_at
FROM leased JOIN op ON op.id = leased.op
WHERE deliveries = 1 AND NOT dead AND (grp IS NULL OR home NOT IN (SELECT queue FROM limited))
AND NOT EXISTS (SELECT 1 FROM enqueued e WHERE e.key = leased.key AND e.queue = home AND delay > 0)
GROUP BY queue_number, numbered"""

_INDEXES: Final = (
    "SELECT id AS op, first, ended, log_index AS lowest, log_index AS highest FROM op WHERE log_index IS NOT NULL"
)
#: Query that pairs each enqueued message with the previous one in log order. Requests with a request id are excluded,
#: since a retry may return the messages of an earlier entry.
_NUMBERS: Final = """
SELECT enqueued.op AS op, lag(enqueued.op) OVER same AS op_before, numbered, lag(numbered) OVER same AS before
FROM enqueued JOIN op ON op.id = enqueued.op
WHERE log_index IS NOT NULL AND numbered IS NOT NULL AND NOT duplicate AND request IS NULL
WINDOW same AS (PARTITION BY queue_number ORDER BY log_index, numbered)"""


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    for home, key, earlier in (*_overtaken(db), *_overtaken_by_lower(db)):
        findings.add_messages(f"{key} of {home} was delivered after {earlier}", home, key, earlier)
    first = db.scalar(f"SELECT count(*) FROM ({_FIRST_DELIVERIES})")
    return findings.verdict("messages were overtaken", f"{first:,} first deliveries in order")


def _overtaken(db: HistoryDb) -> Iterator[tuple[str, str, str]]:
    """Yield (queue, message, a message of the same priority that was enqueued later but delivered earlier)."""
    yield from db.query(f"""
SELECT home, key, (SELECT key FROM leased WHERE queue_number = found.queue_number AND numbered = overtaker) FROM (
  SELECT *, max(numbered) OVER (PARTITION BY queue_number, priority ORDER BY fence, place
    ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS overtaker FROM ({_FIRST_DELIVERIES})) found
WHERE overtaker > numbered""")


def _overtaken_by_lower(db: HistoryDb) -> Iterator[tuple[str, str, str]]:
    """Yield (queue, message, a message of lower priority that was delivered while the first was certainly waiting).

    Scans from the last delivery to the first, remembering the earliest enqueued message of each priority.
    """
    earliest: dict[tuple[int, int], tuple[float, str]] = {}
    rows = db.query(f"SELECT * FROM ({_FIRST_DELIVERIES}) ORDER BY fence DESC, place DESC")
    for queue, priority, _, _, _, home, key, leased_at, enqueued_at in rows:
        for higher in range(priority + 1, 10):
            since, waiting = earliest.get((queue, higher), (leased_at, ""))
            if since < leased_at:
                yield home, waiting, key
                break
        if enqueued_at is not None and enqueued_at < earliest.get((queue, priority), (float("inf"), ""))[0]:
            earliest[queue, priority] = enqueued_at, key


def check_log(db: HistoryDb) -> Verdict:
    """Check linearizability of writes: the log index in a response must be higher than that of every operation that
    completed before the request began. The checker `reads` covers reads, and `fences` covers leases.
    """
    findings = Findings(db)
    for conflict in conflicts(db, _INDEXES):
        text = (
            f"index {conflict.after_position} was given to what began after index {conflict.before_position} was told"
        )
        findings.add(text, conflict.before, conflict.after)
    for op, op_before, number, before in db.query(f"SELECT * FROM ({_NUMBERS}) WHERE numbered <= before"):
        findings.add(f"message {number} stands behind message {before} in the log", op_before, op)
    count = db.scalar(f"SELECT count(*) FROM ({_INDEXES})")
    return findings.verdict("answers contradict the order of time", f"{count:,} answers in one order")


class Conflict(NamedTuple):
    #: Id of the operation that completed first, and its log index or fencing token. That value should be lower than
    #: `after_position`, but is not.
    before: int
    before_position: int
    #: Id of the operation that began later, and its log index or fencing token.
    after: int
    after_position: int


def conflicts(db: HistoryDb, positions: str) -> Iterator[Conflict]:
    """Yield pairs of operations whose positions (log indexes or fencing tokens) contradict real time. An operation that
    completed before another began must have the lower position.

    `positions` is an SQL query for (operation id, start of its first attempt, completion time, its lowest position, its
    highest position). Memory use does not depend on the number of operations.
    """
    ended = db.query(f"SELECT op, ended, highest FROM ({positions}) WHERE ended IS NOT NULL ORDER BY ended")
    before, before_ended, before_highest = next(ended, (0, float("inf"), 0))
    highest = -1
    holder = 0
    for after, first, lowest in db.query(f"SELECT op, first, lowest FROM ({positions}) ORDER BY first"):
        while before_ended < first:
            if before_highest > highest:
                highest = before_highest
                holder = before
            before, before_ended, before_highest = next(ended, (0, float("inf"), 0))
        if lowest <= highest:
            yield Conflict(holder, highest, after, lowest)
