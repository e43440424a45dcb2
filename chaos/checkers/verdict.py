"""The result of a checker: an outcome, and each violation with the slice of the history that shows it."""

from collections.abc import Iterable, Iterator
from typing import Final, Literal

import msgspec

from raftq.chaos.history_db import HistoryDb

#: Outcome of a checker. undecided: the history is inconclusive, for example because the run ended before its queues
#: were empty.
Outcome = Literal["valid", "undecided", "violated"]
_FROM_GOOD_TO_BAD: Final[tuple[Outcome, ...]] = ("valid", "undecided", "violated")
#: Maximum number of violations that a checker reports in detail. Further violations are only counted.
_SHOWN_MAX: Final = 5
#: Maximum number of history events shown for one message.
_EVENTS_MAX: Final = 24
_CHARACTERS_MAX: Final = 160

_MESSAGE: Final = """
SELECT line, began, ended, client, says, outcome, log_index FROM (
  SELECT op, 'enqueue into ' || queue || CASE WHEN duplicate THEN ', a duplicate of ' ELSE ': ' END
    || coalesce('id ' || queue_number || '-' || priority || '-' || numbered, 'its id was not told') AS says
    FROM enqueued WHERE key = ?1 AND queue = ?2
  UNION ALL
  SELECT op, 'lease from ' || queue || ': id ' || queue_number || '-' || priority || '-' || numbered
    || ', fence ' || fence || ', delivery ' || deliveries FROM leased WHERE key = ?1 AND home = ?2
  UNION ALL
  SELECT settled.op, verb || ' of ' || fence || ': ' || coalesce(status, 'not answered')
    FROM leased JOIN settled USING (receipt) WHERE key = ?1 AND home = ?2 GROUP BY settled.op, receipt)
JOIN op ON op.id = op ORDER BY began LIMIT ?3"""
_OPERATION: Final = """
SELECT line, began, ended, client, kind, queue, node, outcome, log_index, error, got FROM op WHERE id = ?"""


class Event(msgspec.Struct):
    """One operation of the history, in human-readable form."""

    #: Line number in the history file, starting at 1.
    line: int
    #: Start of the operation, in seconds since the start of the run.
    began: float
    #: Completion time of the operation. None if it never completed.
    ended: float | None
    client: str
    says: str


class Finding(msgspec.Struct):
    """One violation, and the part of the history that shows it."""

    says: str
    slice: list[Event] = []


class Verdict(msgspec.Struct):
    outcome: Outcome
    #: Human-readable summary in one line.
    says: str
    #: Statistics for reports, by name.
    counts: dict[str, float] = {}
    findings: list[Finding] = []


def worst(outcomes: Iterable[Outcome]) -> Outcome:
    return max(outcomes, key=_FROM_GOOD_TO_BAD.index, default="undecided")


class Findings:
    """Counts violations, and stores the first few with their slice of the history."""

    def __init__(self, db: HistoryDb) -> None:
        self._db = db
        self.count = 0
        self.shown: list[Finding] = []

    def add(self, text: str, *ops: int) -> None:
        """Add a violation. `ops` are the ids of the operations that show it."""
        self._add(text, (event for op in dict.fromkeys(ops) for event in _operation_events(self._db, op)))

    def add_messages(self, text: str, home: str, *keys: str) -> None:
        """Add a violation, with the recorded enqueues, leases and acks of the affected messages as evidence.

        `keys` identify those messages, and `home` is the queue into which they were first enqueued.
        """
        self._add(text, (event for key in keys for event in _message_events(self._db, home, key)))

    def _add(self, text: str, events: Iterator[Event]) -> None:
        self.count += 1
        if self.count <= _SHOWN_MAX:
            self.shown.append(Finding(text, sorted(events, key=lambda event: event.began)))

    def verdict(self, what: str, summary: str, counts: dict[str, float] | None = None) -> Verdict:
        """Return the checker's verdict: "violated" if any violation was added, and otherwise "valid".

        The text of a "violated" verdict is the number of violations followed by `what`. The text of a "valid" one is
        `summary`.
        """
        if self.count:
            return Verdict("violated", f"{self.count:,} {what}", counts or {}, self.shown)
        return Verdict("valid", summary, counts or {})


def _message_events(db: HistoryDb, home: str, key: str) -> Iterator[Event]:
    for line, began, ended, client, text, outcome, index in db.query(_MESSAGE, key, home, _EVENTS_MAX):
        yield Event(line, began, ended, client, text + _outcome_suffix(outcome, index))


def _operation_events(db: HistoryDb, op: int) -> Iterator[Event]:
    for line, began, ended, client, kind, queue, node, outcome, index, error, got in db.query(_OPERATION, op):
        text = f"{kind} {queue}" + (f" at {node}" if node else "") + _outcome_suffix(outcome, index)
        text += f": {error or _abbreviate(got)}" if error or got else _fences(db, op)
        yield Event(line, began, ended, client, text)


def _outcome_suffix(outcome: str, index: int | None) -> str:
    return (f" (index {index})" if index is not None else "") + ("" if outcome == "ok" else f": {outcome}")


def _fences(db: HistoryDb, op: int) -> str:
    fence = db.scalar("SELECT max(fence) FROM leased WHERE op = ?", op)
    return "" if fence is None else f": fence {fence}"


def _abbreviate(got: str) -> str:
    """Shorten the JSON result of an operation for display. If it has message counts, show only those."""
    response = msgspec.json.decode(got)
    counts = {name: response[name] for name in ("ready", "leased", "delayed") if name in response}
    totals = response.get("totals", {})
    counts |= {name: totals[name] for name in ("enqueued", "delivered", "acked") if name in totals}
    text = ", ".join(f"{name} {value}" for name, value in counts.items()) if counts else got
    return text if len(text) <= _CHARACTERS_MAX else text[:_CHARACTERS_MAX] + " ..."
