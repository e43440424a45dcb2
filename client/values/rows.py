"""Inspects *rows*: instances of the classes that SQLAlchemy maps, which include the tables of SQLModel.

Nothing here reads a column, since reading one that is not loaded starts a query, or raises if the session is closed.
"""

from __future__ import annotations

import functools
from collections.abc import Set
from typing import Any

from raftq.client.integrations import imported


@functools.lru_cache(maxsize=4096)
def is_row_class(kind: Any) -> bool:
    sqlalchemy = imported("sqlalchemy")
    return sqlalchemy is not None and sqlalchemy.inspect(kind, raiseerr=False) is not None


def is_expired(value: Any) -> bool:
    """Return whether the value is a row of which a commit has unloaded all columns."""
    state = _state_of(value)
    return state is not None and state.expired


def unloaded_attributes(value: Any) -> Set[str]:
    """Return the columns and relationships of a row that hold no value. Any other object has none."""
    state = _state_of(value)
    if state is None:
        return frozenset()

    # A copy of a row shares the state of its original, which knows no values once the original is freed.
    unloaded: Set[str] = state.unloaded - vars(value).keys()
    return unloaded


def _state_of(value: Any) -> Any:
    kind: Any = type(value)
    return imported("sqlalchemy").inspect(value, raiseerr=False) if is_row_class(kind) else None
