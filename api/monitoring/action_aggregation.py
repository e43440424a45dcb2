"""Actions on single messages, such as cancels: one row counts those of a token on a queue within a minute.

Programs cancel thousands of jobs, and what operators did must stay known. Minutes are those of the cluster's time, so
the rows of several nodes can be added. Invariant: a row never counts an action twice, also after a restart.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from raftq.api.http.response_schemas import Action

#: Actions that are counted: `changes` has the number of messages.
AGGREGATED_ACTIONS: Final = frozenset(
    {"messages cancelled", "messages deleted", "messages made ready", "messages redriven", "leases ended"}
)
_MINUTE_MS: Final = 60_000

#: Fields that all actions of a row share.
_RowKey = tuple[Any, ...]


class ActionAggregator:
    def __init__(self, rows_max: int) -> None:
        """most: number of rows that are kept."""
        self._rows_max = rows_max
        #: The latest row at the end.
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
        """Replace what is known of a row."""
        self._rows[_row_key(row)] = row
        if len(self._rows) > self._rows_max:
            oldest = next(iter(self._rows))
            del self._rows[oldest]
            self._changed.pop(oldest, None)

    def all(self) -> Iterable[Action]:
        return self._rows.values()


def merge_actions(actions: Iterable[Action]) -> list[Action]:
    """Return the actions of several nodes, with one row for what each of them has counted."""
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
