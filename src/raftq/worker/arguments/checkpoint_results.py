"""Converts the result of a job checkpoint to JSON and back, according to its function's return annotation.

Invariant: a value that the annotation describes comes back as it was returned, or is not saved. If JSON does not show
which member of a union it was, the saved value is `{"raftq_type": name of the class, "value": result}`.
"""

import functools
import inspect
import typing
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import PurePath
from types import NoneType
from typing import Any

import msgspec

from raftq.client.consuming.progress_record import NO_RESULT
from raftq.client.encoding.body_encoding import encode_limited
from raftq.client.values.changes import changes
from raftq.client.values.check import check_conversion, check_intact
from raftq.client.values.guards import OnlyRefusals, ValueWouldChange
from raftq.client.values.hand_over import limit_text
from raftq.client.values.losses import declares_attrs, first_difference, reset_attrs_field
from raftq.client.values.reading import BODY_TYPES, reader_with_paths
from raftq.client.values.type_facts import union_members
from raftq.client.values.unset_fields import without_unset
from raftq.client.values.writing import DumpingOnce, encode_hook, to_json
from raftq.requests import PROGRESS_BYTES_MAX
from raftq.worker.arguments.annotations import return_type

_TYPE_KEY = "raftq_type"
_NONE = msgspec.msgpack.encode(None)
_LIMIT_TEXT = limit_text(PROGRESS_BYTES_MAX)


class ResultType:
    """Raises TypeError if the function's return annotation cannot be read from JSON."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = _without_partial(function)
        self._kind = _return_type(self._function)
        self._read: Callable[[Any], Any] = (lambda value: value) if self._kind is Any else reader_with_paths(self._kind)

    def encode(self, result: Any, bytes_max: int) -> bytes:
        """Return the result as msgpack. Raises TypeError or ValueError if it would not come back intact."""
        return self._without_unset_fields(result, self._encode_all_fields(result, bytes_max), bytes_max)

    def _without_unset_fields(self, result: Any, data: bytes, bytes_max: int) -> bytes:
        """Leave out those that are None. Other defaults are saved, since a later attempt may run in a new release."""
        if self._kind is Any or _NONE not in data:
            return data

        with suppress(Exception):  # a validator may need the unset fields
            plain = msgspec.msgpack.decode(data)
            if _is_tagged(plain):
                plain = plain["value"]
            sparse = without_unset(result, plain, only_null=True)
            if sparse == plain:
                return data

            for form in sparse, {_TYPE_KEY: type(result).__name__, "value": sparse}:
                shorter = _encode(form, bytes_max)
                if all(change.is_private for change in changes(self.decode(data), self.decode(shorter))):
                    return shorter
        return data

    def _encode_all_fields(self, result: Any, bytes_max: int, *, may_convert: bool = True) -> bytes:
        """may_convert: the converted value may be saved in place of the result."""
        with DumpingOnce():
            check_intact(result, _json_without_paths)
            data = _encode(result, bytes_max)
        if data == NO_RESULT:
            raise ValueError("it equals the marker of a call without a saved result")
        if self._kind is Any:
            return data

        try:
            decoded = self.decode(data)
            if result == decoded:
                return data
            path = first_difference(self._kind, result, decoded)
        except Exception:  # the result is saved, so that a corrected annotation or validator can still read it
            return data

        with OnlyRefusals():
            check_conversion(self._kind, result, decoded)
            self._refuse_reset_field(result, decoded)
        if path is not None:
            return self._encode_with_class(result, path, bytes_max)
        if may_convert and self._reads_differ(data):
            converted = self.decode(data)
            data = self._encode_all_fields(converted, bytes_max, may_convert=False)
            return self._without_unset_fields(converted, data, bytes_max)
        return data

    def _refuse_reset_field(self, result: Any, decoded: Any) -> None:
        if declares_attrs(self._kind) and (why := reset_attrs_field(result, decoded)):
            raise ValueWouldChange(why)

    def _encode_with_class(self, result: Any, path: str, bytes_max: int) -> bytes:
        """Name the member of the union, for a result that has come back with a difference at this path."""
        if self._member(type(result).__name__) is type(result):
            data = _encode({_TYPE_KEY: type(result).__name__, "value": result}, bytes_max)
            if self._difference(result, data) is None:
                return data
        raise ValueError(f"`{path}` would come back with another type or value")

    def _reads_differ(self, data: bytes) -> bool:
        """A factory may fill a field that a returned dict lacks. A retry would then get another value."""
        with suppress(Exception):
            first = self.decode(data)
            second = self.decode(data)
            return to_json(first) != to_json(second)
        return False

    def decode(self, data: bytes) -> Any:
        """Raises ValueError or msgspec.ValidationError if the saved result does not fit the annotation."""
        value = msgspec.msgpack.decode(data)
        if self._kind is Any or not _is_tagged(value):
            return self._read(value)
        if (member := self._member(value[_TYPE_KEY])) is None:
            raise ValueError(f"it has the type {value[_TYPE_KEY]}")
        return reader_with_paths(member)(value["value"])

    def _member(self, name: str) -> type | None:
        return next(
            (kind for kind in union_members(self._kind) if isinstance(kind, type) and kind.__name__ == name), None
        )

    def _difference(self, result: Any, data: bytes) -> str | None:
        try:
            decoded = self.decode(data)
            return None if result == decoded else first_difference(self._kind, result, decoded)
        except Exception:  # the result is saved, so that a corrected annotation or validator can still read it
            return None


def changed_type(returned: Any, received: Any) -> str | None:
    """Describe the first value that has lost its type, because no annotation names that type."""
    pending = [(returned, received)]
    for before, after in pending:
        if type(before) is not type(after):
            is_lost = type(after) in BODY_TYPES or isinstance(before, type(after))
            if is_lost and (type(before), type(after)) != (int, float):
                return f"{type(before).__name__} comes back as {type(after).__name__}"
        elif isinstance(before, dict) and before.keys() >= after.keys():
            pending += [(before[key], value) for key, value in after.items()]
        elif isinstance(before, dict | list | tuple):
            pending += zip(before, after, strict=False)
    return None


def _is_tagged(plain: Any) -> bool:
    return isinstance(plain, dict) and plain.keys() == {_TYPE_KEY, "value"}


def _json_without_paths(value: Any) -> Any:
    """Raises TypeError for an object with a path, which only the annotation of its function then checks."""
    return msgspec.json.decode(msgspec.json.encode(value, enc_hook=encode_hook))


def _encode(result: Any, bytes_max: int) -> bytes:
    try:
        return encode_limited(result, bytes_max, _LIMIT_TEXT)
    except TypeError:
        return encode_limited(msgspec.to_builtins(result, enc_hook=_encode_path), bytes_max, _LIMIT_TEXT)


def _encode_path(value: Any) -> Any:
    if isinstance(value, PurePath):
        return str(value)
    try:
        return encode_hook(value)
    except TypeError:
        raise TypeError(f"{type(value).__name__} has no JSON form") from None


def _without_partial(function: Callable[..., Any]) -> Callable[..., Any]:
    while isinstance(function, functools.partial):
        function = function.func
    return function


def _return_type(function: Callable[..., Any]) -> Any:
    if inspect.isclass(function):
        return function
    try:
        kind = return_type(function, {})
    except ValueError:  # a built-in function without a signature
        return Any
    if kind is NoneType:
        return Any
    origin = typing.get_origin(kind) or kind
    if isinstance(origin, type) and issubclass(origin, Awaitable) and not inspect.iscoroutinefunction(function):
        kind = (Any, *typing.get_args(kind))[-1]
    return kind
