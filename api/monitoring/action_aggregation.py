"""Aggregates per-message actions, such as cancels, in the activity log: one row per token, queue and minute.

Programs cancel thousands of jobs, which would otherwise push the operators' actions out of the log. Minutes are in
cluster time, so the rows of several nodes can be added up. Invariant: a row never counts an action twice, even after a
restart.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from raftq.api.http.response_schemas import Action

#: Actions that are aggregated. Their `changes` field has the number of messages.
AGGREGATED_ACTIONS: Final = frozenset(
    {"messages cancelled", "messages deleted", "messages made ready", "messages redriven", "leases ended"}
)
_MINUTE_MS: Final = 60_000

#: The fields that identify a row: minute, action, token, client, namespace and queue.
_RowKey = tuple[Any, ...]


class ActionAggregator:
    def __init__(self, rows_max: int) -> None:
        """rows_max: number of rows to keep. Older rows are evicted."""
        self._rows_max = rows_max
        #: Aggregated rows in order of creation, newest last.
        self._rows: dict[_RowKey, Action] = {}
        self._changed: dict[_RowKey, Action] = {}

    def add(self, action: Action) -> None:
        previous = self._rows.get(key := _row_key(action))
        self._changed[key] = row = action if previous is None else _add_counts(previous, action)
        self.set(row)

    def take_changed(self) -> Iterable[Action]:
        """Return the rows that have changed since the last call."""
        changed, self._changed = self._changed, {}
        return changed.values()

    def set(self, row: Action) -> None:
        """Store a row, replacing any row with the same key instead of adding to it."""
        self._rows[_row_key(row)] = row
        if len(self._rows) > self._rows_max:
            oldest = next(iter(self._rows))
            del self._rows[oldest]
            self._changed.pop(oldest, None)

    def all(self) -> Iterable[Action]:
        return self._rows.values()


def merge_actions(actions: Iterable[Action]) -> list[Action]:
    """Merge the actions of several nodes, adding up aggregated rows that have the same key."""
    rows, others = ActionAggregator(rows_max=10**9), []
    for action in actions:
        if action.did in AGGREGATED_ACTIONS:
            rows.add(action)
        else:
            others.append(action)
    return [*others, *rows.all()]


def _row_key(action: Action) -> _RowKey:
    return action.at_ms // _MINUTE_MS, action.did, action.token, action.by, action.namespace, action.name


def _add_counts(first: Action, second: Action) -> Action:
    messages = sum(action.changes.get("messages", 0) for action in (first, second))
    return replace(first, at_ms=min(first.at_ms, second.at_ms), changes=first.changes | {"messages": messages})
