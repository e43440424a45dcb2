"""`ValueType`: converts one argument or result of a task to JSON and back, and finds what that would change."""

from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache
from typing import Any, NamedTuple, get_origin

import msgspec

from raftq.client.values import columns, type_facts
from raftq.client.values.changes import first_change, is_json_scalar
from raftq.client.values.dropped_fields import ignored_fields
from raftq.client.values.losses import declares_attrs
from raftq.client.values.reading import is_path_type, task_reader
from raftq.client.values.records import field_names, has_complete_eq
from raftq.client.values.similar_classes import SimilarClasses
from raftq.client.values.type_facts import union_members
from raftq.client.values.unset_fields import without_unset
from raftq.client.values.writing import encode_hook, to_plain


class RoundTrip(NamedTuple):
    """The JSON form of an argument, and the value that a worker reads from it."""

    plain: Any
    received: Any
    #: `first_change` has already compared `received` with the argument, and has found no change.
    is_known_equal: bool = False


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
        return any(map(is_path_type, type_facts.parts(self.kind)))

    @cached_property
    def has_models(self) -> bool:
        return type_facts.has_rules(self.kind)

    @cached_property
    def has_rows(self) -> bool:
        return columns.declares_rows(self.kind)

    @cached_property
    def has_attrs(self) -> bool:
        return declares_attrs(self.kind)

    @cached_property
    def has_times(self) -> bool:
        return type_facts.declares_time(self.kind)

    @cached_property
    def has_bytes(self) -> bool:
        return type_facts.has_part(self.kind, lambda part: part is bytes or part is bytearray)

    @cached_property
    def similar_classes(self) -> SimilarClasses:
        return SimilarClasses(self.kind)

    @cached_property
    def has_classes_of_program(self) -> bool:
        classes = (part for part in type_facts.parts(self.kind) if isinstance(part, type))
        return self.has_models or any(field_names(each) is not None or issubclass(each, Enum) for each in classes)

    @cached_property
    def _has_complete_eq(self) -> bool:
        classes = (part for part in type_facts.parts(self.kind, in_models=True) if isinstance(part, type))
        return all(has_complete_eq(each) for each in classes if field_names(each) is not None)

    @cached_property
    def declares_text(self) -> bool:
        """Whether the value or a part of it, such as a key, may be declared as `str`."""
        return str in type_facts.parts(self.kind)

    @cached_property
    def has_only_real_text(self) -> bool:
        """Whether the type has text, and no untyped part, in which a text might be the base64 of bytes."""
        return self.declares_text and not type_facts.has_part(self.kind, type_facts.is_open)

    def takes_text_for_bytes(self, value: Any) -> bool:
        return isinstance(value, str) and bytes in self._classes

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
        trip = self._without_unset(value, plain)
        return plain if trip is None else trip.plain

    def round_trip(self, value: Any) -> RoundTrip:
        """Take the steps of `write` and `read`, without reading the same JSON twice. Raises like both."""
        plain = to_plain(value)
        return self._without_unset(value, plain) or RoundTrip(plain, self.read(plain))

    def _without_unset(self, value: Any, plain: Any) -> RoundTrip | None:
        """Return None unless the value has unset fields, and arrives equal without them."""
        if self.has_models:
            with suppress(Exception):  # a union or a validator may need the unset fields
                sparse = without_unset(value, plain)
                if sparse != plain and first_change(value, received := self.read(sparse), "") is None:
                    return RoundTrip(sparse, received, is_known_equal=True)
        return None

    def loses_class(self, sent: Any, received: Any) -> bool:
        """An annotated subclass of dict, such as a Counter, would arrive as an equal plain dict."""
        return isinstance(sent, dict) and type(sent) in self._classes and not isinstance(received, type(sent))

    def read(self, plain: Any) -> Any:
        """Return the value for its JSON form. Raises what the type's validators raise."""
        if not is_json_scalar(plain):
            plain = msgspec.to_builtins(plain, enc_hook=encode_hook)  # a copy, which a validator or the job may change
        elif type(plain) is self.kind:
            return plain
        return self.convert(plain)

    def convert(self, copy: Any) -> Any:
        """Like `read`, for a value that may be changed, and whose UUIDs, decimals, dates and bytes may be no text."""
        return copy if self.kind is Any else self._read(copy)


class NextSteps(NamedTuple):
    """The tasks that get a job's result."""

    #: The type with which each step reads the result.
    parameters: Sequence[ValueType]
    #: The task or its batch keeps the result, so that readers without its class need all its fields.
    is_kept: bool


def own_type(kind: type) -> ValueType | None:
    """Return the type of a record that no annotation describes, or None if JSON cannot be converted into its class."""
    with suppress(Exception):  # an annotation is arbitrary code
        return _usable_type(kind)
    return None


@lru_cache(maxsize=256)
def _usable_type(kind: type) -> ValueType:
    """A failure is not cached, since its cause may be a name that is not defined yet."""
    value_type = ValueType(kind)
    if value_type.why_untyped:
        raise TypeError(value_type.why_untyped)
    return value_type
