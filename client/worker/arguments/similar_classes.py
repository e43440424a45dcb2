"""Finds the classes of a union that JSON cannot tell apart, such as two models with the same fields."""

from __future__ import annotations

from contextlib import suppress
from itertools import permutations
from types import UnionType
from typing import Any, Union, get_origin

from raftq.client.encoding import pydantic_types
from raftq.client.encoding.body_encoding import to_json_value
from raftq.client.encoding.one_time_values import dump_uses_up, trial_dump
from raftq.client.worker.arguments.json_round_trip import union_members
from raftq.client.worker.arguments.records import field_names, records_in
from raftq.client.worker.arguments.type_conversion import task_reader


class SimilarClasses:
    def __init__(self, kind: Any) -> None:
        #: A class -> the other classes of the unions that contain it -> their readers.
        self._rivals: dict[type, dict[type, Any]] = {}
        for part in pydantic_types.all_parts(kind):
            if get_origin(part) in (Union, UnionType):
                self._add([member for member in union_members(part) if _is_record(member)])

    def _add(self, members: list[type]) -> None:
        for member, rival in permutations(members, 2):
            with suppress(TypeError):  # only pydantic can read the class, and only as a part of the union
                self._rivals.setdefault(member, {})[rival] = task_reader(rival)

    def first_doubt(self, value: Any) -> tuple[type, type] | None:
        """Return the class of a record in a value that was read, and another class that writes the same JSON."""
        for record in records_in(value) if self._rivals else ():
            if dump_uses_up(record):
                continue

            for rival, read in self._rivals.get(type(record), {}).items():
                with trial_dump(record), suppress(Exception):  # the JSON does not fit the rival
                    if to_json_value(read(_json_of(record))) == _json_of(record):
                        return type(record), rival
        return None


def _is_record(kind: Any) -> bool:
    return isinstance(kind, type) and field_names(kind) is not None


def _json_of(record: Any) -> Any:
    """Return the JSON from which a record was read, which lacks the fields that have got their defaults."""
    if hasattr(record, "model_dump"):
        return record.model_dump(mode="json", exclude_unset=True)
    return to_json_value(record)
