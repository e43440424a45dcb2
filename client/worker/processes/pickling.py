"""Pickles the program's own values for another process. A value that cannot be sent becomes a placeholder."""

from __future__ import annotations

import pickle
from typing import Any


class UnpicklableValue:
    """Placeholder for a value that could not be pickled or unpickled."""


class UnknownErrorClass(BaseException):
    """Marks the copy of an exception whose class the receiving process could not rebuild."""


def safe_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except BaseException:
        return pickle.dumps(UnpicklableValue())


def safe_unpickle(data: bytes) -> Any:
    try:
        return pickle.loads(data)  # noqa: S301 - from our own process
    except BaseException:
        return UnpicklableValue()
