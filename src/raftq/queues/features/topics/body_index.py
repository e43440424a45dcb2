"""A columnar index of a message's JSON body, shared by all subscription filters that read this body.

A body may have arrays with tens of thousands of objects, and a topic may have many filters. So each nesting level of
the body is traversed once, when the first filter needs it. After that, a filter works on sets of values and of rows.
The objects at one path form a table: a row is the index of one object, and a column is one field of all objects.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

from raftq.queues.features.topics.conditions import Conditions, ValueSet, comparable

#: If a JSON field has up to this many values in a body, they are tested one by one, which is faster than indexing them.
_UNINDEXED_MAX: Final = 8


class Level:
    """All JSON objects at one path of a body, treated as a table. A row is the index of an object in that list."""

    __slots__ = ("_columns", "_fields", "_objects", "_rows")

    def __init__(self, objects: list[dict[str, Any]]) -> None:
        self._objects = objects
        self._rows: set[int] | None = None
        #: Field name -> the indexes of the objects that have the field. Built on first use.
        self._fields: dict[str, list[int]] | None = None
        self._columns: dict[str, Column] = {}

    def rows(self) -> set[int]:
        """Return the indexes of all objects. The set is cached, so the caller must not modify it."""
        if self._rows is None:
            self._rows = set(range(len(self._objects)))
        return self._rows

    def column(self, name: str) -> Column:
        """Return the values of a field in all objects.

        A dot in `name` may also separate nested fields: "a.b" includes the field `b` of `a`.
        """
        column = self._columns.get(name)
        if column is None:
            column = self._columns[name] = self._read(name)
        return column

    def _read(self, name: str) -> Column:
        fields = self._index()
        objects = self._objects
        rows = list(fields.get(name, ()))
        values = [objects[row][name] for row in rows]
        index = name.find(".")
        while index >= 0:
            if name[:index] in fields:
                owners, level = self._child_level(name[:index])
                inner = level.column(name[index + 1 :])
                rows += [owners[row] for row in inner.rows]
                values += inner.values
            index = name.find(".", index + 1)
        return Column(rows, values)

    def _child_level(self, field: str) -> tuple[list[int], Level]:
        """Return the nested objects in the field with exactly this name, without treating dots as separators.

        The result is (for each nested object, the index of the object that contains it; the nested objects).
        """
        if "." not in field:
            return self.column(field).objects()
        rows = self._index()[field]
        return Column(rows, [self._objects[row][field] for row in rows]).objects()

    def _index(self) -> dict[str, list[int]]:
        if self._fields is None:
            fields = self._fields = defaultdict(list)
            for row, json_object in enumerate(self._objects):
                for name in json_object:
                    fields[name].append(row)
        return self._fields


class Column:
    """The values of one JSON field, each with its row: the index of the object that contains it.

    Arrays are replaced by their elements.
    """

    __slots__ = (
        "_objects",
        "_rows_by_value",
        "_rows_with_scalar",
        "_scalars",
        "_types",
        "_value_set",
        "rows",
        "values",
    )

    def __init__(self, rows: list[int], values: list[Any]) -> None:
        self._types = set(map(type, values))
        if list in self._types:
            rows, values = _flatten(rows, values)
            self._types = set(map(type, values))
        self.rows = rows
        self.values = values
        self._objects: tuple[list[int], Level] | None = None
        self._scalars: tuple[list[int], list[Any]] | None = None
        self._value_set: ValueSet | None = None
        self._rows_by_value: dict[Any, list[int]] | None = None
        #: Cached indexes of the objects in which the field has at least one scalar value.
        self._rows_with_scalar: set[int] | None = None

    def objects(self) -> tuple[list[int], Level]:
        """Return the index of the object that contains each value, and the values as the next nesting level.

        A value that is not an object becomes an empty object.
        """
        if self._objects is None:
            values = self.values
            if self._types != {dict}:
                values = [value if type(value) is dict else {} for value in values]
            self._objects = self.rows, Level(values)
        return self._objects

    def scalars(self) -> tuple[list[int], list[Any]]:
        """Return two lists: for each scalar, the index of its object and its value. Nested objects are left out."""
        if self._scalars is None:
            self._scalars = self.rows, self.values
            if dict in self._types:
                kept = [index for index, value in enumerate(self.values) if type(value) is not dict]
                self._scalars = [self.rows[index] for index in kept], [self.values[index] for index in kept]
        return self._scalars

    def select(self, conditions: Conditions) -> set[int]:
        """Return the indexes of the objects in which a value of the field meets the conditions.

        The set may be cached, so the caller must not modify it.
        """
        rows, values = self.scalars()
        if len(values) <= _UNINDEXED_MAX:
            return {row for row, value in zip(rows, values, strict=True) if conditions.matches(value)}
        if self._value_set is None:
            self._value_set = ValueSet(set(self._comparable(values)))
        accepted = conditions.select(self._value_set)
        if not accepted:
            return set()
        if len(accepted) == len(self._value_set.all):
            self._rows_with_scalar = self._rows_with_scalar or set(rows)
            return self._rows_with_scalar
        if self._rows_by_value is None:
            self._rows_by_value = defaultdict(list)
            for row, value in zip(rows, self._comparable(values), strict=True):
                self._rows_by_value[value].append(row)
        return set(chain.from_iterable(map(self._rows_by_value.__getitem__, accepted)))

    def _comparable(self, values: list[Any]) -> Iterator[Any]:
        return map(comparable, values) if bool in self._types else iter(values)


def _flatten(rows: list[int], values: list[Any]) -> tuple[list[int], list[Any]]:
    """Replace arrays by their elements, at any depth.

    An empty array becomes an empty object, since neither has a value to match.
    """
    flat_rows: list[int] = []
    flat: list[Any] = []

    def add(array: list[Any]) -> None:
        if list not in map(type, array):
            flat.extend(array or [{}])
            return
        for element in array:
            if type(element) is list:
                add(element)
            else:
                flat.append(element)

    for row, value in zip(rows, values, strict=True):
        if type(value) is list:
            add(value)
        else:
            flat.append(value)
        flat_rows += [row] * (len(flat) - len(flat_rows))
    return flat_rows, flat
