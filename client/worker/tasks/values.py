"""`ValueType`: converts one argument or result of a task to JSON and back, and finds what that would change."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, time
from enum import Enum
from functools import cached_property
from numbers import Number
from pathlib import PurePath
from types import NoneType
from typing import Any, NamedTuple, get_origin

import msgspec

from raftq.client.encoding import pydantic_types, time_subclasses
from raftq.client.encoding.body_encoding import encode_hook
from raftq.client.worker.arguments.error_texts import join
from raftq.client.worker.arguments.ignored_fields import ignored_fields
from raftq.client.worker.arguments.json_round_trip import union_members
from raftq.client.worker.arguments.records import field_names, has_complete_eq
from raftq.client.worker.arguments.similar_classes import SimilarClasses
from raftq.client.worker.arguments.type_conversion import is_path_type, task_reader
from raftq.client.worker.arguments.unset_fields import without_unset

_SCALARS = frozenset({str, int, float, bool, NoneType})
_JSON_CLASSES = _SCALARS | {dict, list}


class ValueType:
    """An annotation. One that cannot be converted counts as `Any`, which takes plain JSON values."""

    def __init__(self, kind: Any = Any, why_untyped: str = "") -> None:
        self.kind = kind
        self._classes = [get_origin(member) or member for member in union_members(kind)]
        self.why_untyped = why_untyped
        try:
            self._read = task_reader(kind)
        except TypeError as error:
            self.kind = Any
            self.why_untyped = str(error)

    @cached_property
    def has_paths(self) -> bool:
        return any(map(is_path_type, pydantic_types.parts(self.kind)))

    @cached_property
    def _has_models(self) -> bool:
        return pydantic_types.has_rules(self.kind)

    @cached_property
    def similar_classes(self) -> SimilarClasses:
        return SimilarClasses(self.kind)

    @cached_property
    def has_classes_of_program(self) -> bool:
        classes = (part for part in pydantic_types.parts(self.kind) if isinstance(part, type))
        return self._has_models or any(field_names(each) is not None or issubclass(each, Enum) for each in classes)

    @cached_property
    def _has_complete_eq(self) -> bool:
        classes = (part for part in pydantic_types.parts(self.kind, in_models=True) if isinstance(part, type))
        return all(has_complete_eq(each) for each in classes if field_names(each) is not None)

    def may_change(self, value: Any) -> bool:
        """Return False for a value of an annotated class that consists only of JSON's and msgspec's own types."""
        return self.has_classes_of_program or self.has_paths or type(value) not in self._classes

    def is_unchanged(self, sent: Any, received: Any) -> bool:
        """For a large value, `==` is many times as fast as `first_change`."""
        with suppress(Exception):
            if self._has_complete_eq and received == sent:
                return True
        return first_change(sent, received, "") is None

    def first_dropped_field(self, plain: Any, value: Any, path: str) -> str | None:
        """Return the path of a field that `read` has not taken from `plain`."""
        is_unconverted = value is plain or (not self.has_classes_of_program and value == plain)
        return None if is_unconverted else next(ignored_fields(self.kind, self._read, plain, value, (), path), None)

    def write(self, value: Any) -> Any:
        """Return the JSON form of an argument. Raises like `to_plain`."""
        plain = to_plain(value)
        if self._has_models:
            with suppress(Exception):  # a union or a validator may need the unset fields
                sparse = without_unset(value, plain)
                if sparse != plain and first_change(value, self.read(sparse), "") is None:
                    return sparse
        return plain

    def loses_class(self, sent: Any, received: Any) -> bool:
        """An annotated subclass of dict, such as a Counter, would arrive as an equal plain dict."""
        return isinstance(sent, dict) and type(sent) in self._classes and not isinstance(received, type(sent))

    def read(self, plain: Any) -> Any:
        """Return the value for its JSON form. Raises what the type's validators raise."""
        if type(plain) not in _SCALARS:
            plain = msgspec.to_builtins(plain, enc_hook=encode_hook)  # a copy, which a validator or the job may change
        elif type(plain) is self.kind:
            return plain
        return plain if self.kind is Any else self._read(plain)


def is_json_scalar(value: Any) -> bool:
    return type(value) in _SCALARS


def to_plain(value: Any) -> Any:
    """Return the JSON form of a value. Raises TypeError, ValueError or RecursionError."""
    return msgspec.json.decode(to_json(value))


def _encode_other(value: Any) -> Any:
    if isinstance(value, PurePath) or _is_lazy_text(value):
        return str.__str__(str(value))  # Django's may return a subclass
    try:
        return encode_hook(value)
    except TypeError:
        if time_subclasses.base_class(type(value)) is not None:
            raise
        raise TypeError(f"JSON has no {type(value).__name__}: pass an id, a list or a dataclass instead") from None


to_json = msgspec.json.Encoder(enc_hook=_encode_other).encode


def _is_lazy_text(value: Any) -> bool:
    """Recognize the result of Django's `gettext_lazy` and its relatives, without importing Django."""
    kind = type(value)
    return kind.__module__ == "django.utils.functional" and hasattr(kind, "casefold")


class Change(NamedTuple):
    """A part of a value that would not arrive as it was sent."""

    path: str
    sent: Any
    received: Any

    @property
    def lacks_annotation(self) -> bool:
        """Whether the value would arrive in its JSON form."""
        return type(self.sent) not in _JSON_CLASSES and type(self.received) in _JSON_CLASSES

    @property
    def is_conversion(self) -> bool:
        """Whether the value would arrive in its JSON form, or was sent in that form and would get a class."""
        return (type(self.sent) in _JSON_CLASSES) != (type(self.received) in _JSON_CLASSES)

    @property
    def is_of_class(self) -> bool:
        """Whether a record would arrive as another record. Otherwise `first_change` compares their fields."""
        return field_names(type(self.sent)) is not None and field_names(type(self.received)) is not None

    def __str__(self) -> str:
        """The text has no values, since they may be secrets."""
        if type(self.sent) is type(self.received):
            return f"`{self.path}` would arrive with another value"
        return (
            f"`{self.path}` has the type {type(self.sent).__name__}, but would arrive as {type(self.received).__name__}"
        )


def first_change(sent: Any, received: Any, path: str, counts: Callable[[Change], bool] | None = None) -> Change | None:
    """Compare part by part, since `==` may skip fields, or compare identities. Lists and tuples count as equal.

    counts: returns False for a change that is to be skipped.
    """
    if type(sent) in _SCALARS and type(received) in _SCALARS and sent == received:
        return None

    parts = _parts(sent, received, path)
    if parts is None:
        found = None if _is_equal(sent, received) else Change(path, sent, received)
        return found if found is not None and (counts is None or counts(found)) else None

    for part in parts:
        if (change := first_change(*part, counts)) is not None:
            return change
    return None


def _parts(sent: Any, received: Any, path: str) -> Iterable[tuple[Any, Any, str]] | None:
    """Return the pairs of fields or items with their paths, or None unless both values have the same shape."""
    if (names := field_names(type(sent))) is not None:
        if _class_of(sent) is not _class_of(received):
            return None
        return ((getattr(sent, name, None), getattr(received, name, None), join(path, name)) for name in names)

    if isinstance(sent, Mapping) and isinstance(received, Mapping) and len(sent) == len(received):
        # Converted keys keep their order. The keys of a TypedDict may not.
        ignores_order = sent.keys() == received.keys() and not isinstance(sent, OrderedDict)
        keys = list(zip(sent, sent if ignores_order else received, strict=True))
        values = [(sent[before], received[after], f"{path}[...]") for before, after in keys]
        return [*((before, after, f"{path}.keys()") for before, after in keys), *values]

    sequence = (list, tuple, deque)
    if isinstance(sent, sequence) and isinstance(received, sequence) and len(sent) == len(received):
        return ((before, after, f"{path}[]") for before, after in zip(sent, received, strict=True))

    if isinstance(sent, set | frozenset) and sent == received:
        twins = {item: item for item in received}
        return ((item, twins[item], f"{path}[]") for item in sent)
    return None


def _class_of(record: Any) -> type:
    """pydantic creates a subclass for the parameters of a generic model."""
    kind = type(record)
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _is_equal(sent: Any, received: Any) -> bool:
    """The `==` of a program's class may raise for any other class. So it never gets a JSON form or another record."""
    if field_names(type(sent)) is not None or field_names(type(received)) is not None:
        return False
    if type(received) in _JSON_CLASSES and not (isinstance(sent, str | Number) or _is_lazy_text(sent)):
        return False
    if isinstance(sent, datetime | time) and isinstance(received, datetime | time):
        # `==` ignores the offset, and is always false in the hour that repeats when daylight saving time ends.
        return sent.isoformat() == received.isoformat()
    return bool(sent == received)
