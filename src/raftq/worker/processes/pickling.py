"""Pickles the program's own values for another process. A value that cannot be sent becomes a placeholder."""

import io
import operator
import pickle
import sys
from typing import Any

from raftq.client.values.writing import encode_text_too, is_lazy_text


class UnpicklableValue:
    """Placeholder for a value that could not be pickled or unpickled."""


class UnknownErrorClass(BaseException):
    """Marks the copy of an exception whose class the receiving process could not rebuild."""


def safe_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except BaseException:
        return pickle.dumps(UnpicklableValue())


def pickle_result(value: Any) -> bytes:
    """Like `safe_pickle`, with Django's lazy strings as text. Call it in the job's context, which has its language."""
    file = io.BytesIO()
    try:
        _ResultPickler(file).dump(value)
    except BaseException:
        return pickle.dumps(UnpicklableValue())
    return file.getvalue()


class PickledResult:
    """Stands for a value within a larger pickle. It arrives as that value, or as the placeholder."""

    def __init__(self, value: Any) -> None:
        self._data = pickle_result(value)

    def __reduce__(self) -> tuple[Any, ...]:
        return safe_unpickle, (self._data,)


class _ResultPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if is_lazy_text(value):
            return str, (encode_text_too(value),)

        # pydantic gives `Page[int]` no name in its module if an annotation or a function has created that class.
        model = getattr(value, "__pydantic_generic_metadata__", None) if issubclass(type(value), type) else None
        if model and model["origin"] is not None and not _has_name(value):
            return operator.getitem, (model["origin"], model["args"])
        return NotImplemented


def _has_name(kind: type) -> bool:
    return getattr(sys.modules.get(kind.__module__), kind.__qualname__, None) is kind


def safe_unpickle(data: bytes) -> Any:
    try:
        return pickle.loads(data)  # noqa: S301 - from our own process
    except BaseException:
        return UnpicklableValue()
