"""Finds the parts of a value that would not arrive as they were sent, whatever its annotation says."""

import marshal
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, time
from numbers import Number
from types import NoneType
from typing import Any, NamedTuple

from raftq.client.values.error_texts import join
from raftq.client.values.records import field_names
from raftq.client.values.rows import unloaded_attributes
from raftq.client.values.writing import is_lazy_text

_SCALARS = frozenset({str, int, float, bool, NoneType})
_JSON_CLASSES = _SCALARS | {dict, list}


def is_json_scalar(value: Any) -> bool:
    return type(value) in _SCALARS


def are_identical(sent: Any, plain: Any, received: Any) -> bool:
    """Return True only for the same built-in types and values, in the same order. This is much faster than `changes`.

    `marshal` refuses subclasses, and its version 2 does not depend on the identity of objects.
    """
    try:
        return marshal.dumps(sent, 2) == marshal.dumps(plain, 2) == marshal.dumps(received, 2)
    except ValueError:
        return False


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
        """Whether a record would arrive as another record. Otherwise `changes` compares their fields."""
        return field_names(type(self.sent)) is not None and field_names(type(self.received)) is not None

    @property
    def is_of_key(self) -> bool:
        return self.path.endswith(".keys()")

    @property
    def is_private(self) -> bool:
        return self.path.rpartition(".")[2].startswith("_")

    def __str__(self) -> str:
        """The text has no values, since they may be secrets."""
        if type(self.sent) is type(self.received):
            return f"`{self.path}` would arrive with another value"
        return (
            f"`{self.path}` has the type {type(self.sent).__name__}, but would arrive as {type(self.received).__name__}"
        )


def first_change(sent: Any, received: Any, path: str) -> Change | None:
    is_same_scalar = type(sent) in _SCALARS and type(received) in _SCALARS and sent == received
    return None if is_same_scalar else next(changes(sent, received, path), None)


def changes(sent: Any, received: Any, path: str = "") -> Iterator[Change]:
    """Compare part by part, since `==` may skip fields, or compare identities. Lists and tuples count as equal.

    `Order(prices=[Decimal(1)])` and `Order(prices=["1"])` yield `Change("prices[]", Decimal(1), "1")`.
    """
    parts = paired_parts(sent, received, path)
    if parts is None:
        if not _is_equal(sent, received):
            yield Change(path, sent, received)
        return

    for before, after, place in parts:
        is_same_scalar = type(before) in _SCALARS and type(after) in _SCALARS and before == after
        if not is_same_scalar:
            yield from changes(before, after, place)


def has_other_class(sent: Any, received: Any) -> bool:
    """Return whether a record at any depth has become another record."""
    return any(change.is_of_class for change in changes(sent, received))


def paired_parts(sent: Any, received: Any, path: str) -> Iterable[tuple[Any, Any, str]] | None:
    """Return the pairs of fields or items with their paths, or None unless both values have the same shape."""
    if (names := field_names(type(sent))) is not None:
        if _class_of(sent) is not _class_of(received):
            return None
        if unloaded := unloaded_attributes(sent):  # reading one would start a query, or raise
            names = [name for name in names if name not in unloaded]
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
    if type(received) in _JSON_CLASSES and not (isinstance(sent, str | Number) or is_lazy_text(sent)):
        return False
    if isinstance(sent, datetime | time) and isinstance(received, datetime | time):
        # `==` ignores the offset, and is always false in the hour that repeats when daylight saving time ends.
        return sent.isoformat() == received.isoformat()
    return bool(sent == received)
