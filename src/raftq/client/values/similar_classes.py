"""Finds the classes of a union that JSON cannot tell apart, such as two models with the same fields."""

import functools
from contextlib import suppress
from types import UnionType
from typing import Any, Union, get_origin

from raftq.client.values import type_facts
from raftq.client.values.one_time_values import dump_uses_up, trial_dump
from raftq.client.values.reading import task_reader
from raftq.client.values.records import field_names, records_in
from raftq.client.values.type_facts import union_members
from raftq.client.values.writing import to_json_value

#: A model that allows extra fields can have any number of shapes.
_SHAPES_MAX = 1024


class SimilarClasses:
    """A large schema has thousands of pairs of classes, so only those that occur in a value are examined."""

    def __init__(self, kind: Any) -> None:
        #: A class -> the classes of the unions that contain it.
        self._members: dict[type, dict[type, None]] = {}
        #: A class that has occurred -> the other members that no tag rules out.
        self._rivals: dict[type, list[type]] = {}
        #: The classes that were examined, each with the fields that were set.
        self._shapes: set[tuple[type, frozenset[str]]] = set()

        for part in type_facts.parts(kind, in_models=True):
            if get_origin(part) in (Union, UnionType):
                members = dict.fromkeys(filter(_is_record, union_members(part)))
                for member in members if len(members) > 1 else ():
                    self._members.setdefault(member, {}).update(members)

    @functools.cached_property
    def are_declared(self) -> bool:
        """Whether a model of a union has all fields of another, and no tag tells them apart."""
        return any(_may_fit(kind, rival) for kind in self._members for rival in self._rivals_of(kind))

    def first_doubt(self, value: Any) -> tuple[type, type] | None:
        """Return the class of a record in a value that was read, and another class that writes the same JSON.

        The first record stands for all later ones of its class that have the same fields set.
        """
        if not self._members:
            return None

        for record in records_in(value):
            kind = type(record)
            if self._rivals_of(kind) and self._has_new_shape(record) and not dump_uses_up(record):
                for rival in self._rivals[kind]:
                    if _writes_same_json(rival, record):
                        return kind, rival
        return None

    def _has_new_shape(self, record: Any) -> bool:
        shape = type(record), frozenset(getattr(record, "model_fields_set", ()))
        is_new = shape not in self._shapes and len(self._shapes) < _SHAPES_MAX
        if is_new:
            self._shapes.add(shape)
        return is_new

    def _rivals_of(self, kind: type) -> list[type]:
        if kind not in self._rivals:
            others = [member for member in self._members.get(kind, ()) if member is not kind]
            self._rivals[kind] = [other for other in others if not _have_different_tags(kind, other)]
        return self._rivals[kind]


def _may_fit(kind: type, rival: type) -> bool:
    """Return whether the JSON of a model may be read as another model, which then drops none of its fields."""
    fields = type_facts.fields_of(kind).keys()
    other_fields = type_facts.fields_of(rival)
    required = {name for name, field in other_fields.items() if field.is_required()}
    return bool(fields) and required <= fields <= other_fields.keys()


def _have_different_tags(first: type, second: type) -> bool:
    tags = type_facts.tags_of(first)
    other_tags = type_facts.tags_of(second)
    return any(tags[name].isdisjoint(other_tags[name]) for name in tags.keys() & other_tags.keys())


_reader_of = functools.lru_cache(maxsize=1024)(task_reader)


def _writes_same_json(rival: type, record: Any) -> bool:
    with trial_dump(record), suppress(Exception):  # the JSON does not fit the rival
        read_as_rival = _reader_of(rival)(_json_of(record))
        return bool(to_json_value(read_as_rival) == _json_of(record))
    return False


def _is_record(kind: Any) -> bool:
    return isinstance(kind, type) and field_names(kind) is not None


def _json_of(record: Any) -> Any:
    """Return the JSON from which a record was read, which lacks the fields that have got their defaults."""
    if hasattr(record, "model_dump"):
        return record.model_dump(mode="json", exclude_unset=True)
    return to_json_value(record)
