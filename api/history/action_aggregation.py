"""Aggregates actions on single messages, such as cancels, in the log of operator actions (the activity log).

All actions of one kind with the same token, queue and minute become one log entry, called a row, with a message count.
Programs cancel thousands of jobs, which would otherwise push the operators' actions out of the log. Minutes are
measured on the cluster's shared clock, so the rows of several nodes can be added up. Invariant: a row never counts an
action twice, even after a restart.
"""

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from raftq.api.http.response_schemas import Action
from raftq.api.request.audit import ACTION_IDS_MAX

#: Actions that are aggregated. Their `changes` field has the number of messages, and may have the first ids.
AGGREGATED_ACTIONS: Final = frozenset(
    {
        "messages cancelled",
        "messages deleted",
        "messages edited",
        "messages made ready",
        "messages redriven",
        "messages rescheduled",
        "messages restored",
        "leases ended",
    }
)
#: The action of a signal, which only the audit log records: applications send so many that they would displace the
#: actions of operators. Files that 0.8.0 has written contain it.
SIGNALLED: Final = "signalled"
_MINUTE_MS: Final = 60_000

#: Actions are added up in one log entry (row) if they agree in these fields: minute, action, token, client, namespace
#: and queue.
_RowKey = tuple[Any, ...]


class ActionAggregator:
    def __init__(self, rows_max: int) -> None:
        """Keep at most `rows_max` aggregated log entries (rows). Beyond that, the oldest are evicted."""
        self._rows_max = rows_max
        #: The aggregated log entries in order of creation, newest last. Each adds up the similar actions of one minute.
        self._rows: dict[_RowKey, Action] = {}
        self._changed: dict[_RowKey, Action] = {}

    def add(self, action: Action) -> None:
        previous = self._rows.get(key := _row_key(action))
        self._changed[key] = row = action if previous is None else _add_counts(previous, action)
        self.set(row)

    def take_changed(self) -> Iterable[Action]:
        """Return the aggregated log entries that have changed since the last call."""
        changed = self._changed
        self._changed = {}
        return changed.values()

    def set(self, row: Action) -> None:
        """Store an aggregated log entry. An existing entry with the same key is replaced, instead of added to."""
        self._rows[_row_key(row)] = row
        if len(self._rows) > self._rows_max:
            oldest = next(iter(self._rows))
            del self._rows[oldest]
            self._changed.pop(oldest, None)

    def all(self) -> Iterable[Action]:
        return self._rows.values()


def merge_actions(actions: Iterable[Action]) -> list[Action]:
    """Merge the operator actions of several nodes.

    Actions that count messages, such as cancels, are added up if they have the same minute, client and queue.
    """
    rows = ActionAggregator(rows_max=10**9)
    others = []
    for action in actions:
        if action.did in AGGREGATED_ACTIONS:
            rows.add(action)
        elif action.did != SIGNALLED:
            others.append(action)
    return [*others, *rows.all()]


def _row_key(action: Action) -> _RowKey:
    return action.at_ms // _MINUTE_MS, action.did, action.token, action.by, action.namespace, action.name


def _add_counts(first: Action, second: Action) -> Action:
    changes = first.changes | {"messages": sum(action.changes.get("messages", 0) for action in (first, second))}
    if "ids" in second.changes:
        changes["ids"] = [*first.changes.get("ids", ()), *second.changes["ids"]][:ACTION_IDS_MAX]
    return replace(first, at_ms=min(first.at_ms, second.at_ms), changes=changes)
