"""Everything that values need to know of SQLAlchemy. A *row* is an instance of a class that it maps.

The tables of SQLModel are such classes. They leave an unloaded column out of their JSON, and convert no value that they
read. `columns.py` has the rule that follows from this.

Nothing here reads a column, since reading one that is not loaded starts a query, or raises if the session is closed.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from decimal import Decimal
from typing import Any, NamedTuple

from raftq.client.integrations import imported

_NO_NAMES: Set[str] = frozenset()


def may_exist() -> bool:
    return "sqlalchemy" in sys.modules


def tables_may_exist() -> bool:
    return "sqlmodel" in sys.modules


@functools.lru_cache(maxsize=4096)
def is_row_class(kind: Any) -> bool:
    sqlalchemy = imported("sqlalchemy")
    return sqlalchemy is not None and sqlalchemy.inspect(kind, raiseerr=False) is not None


def is_table(kind: Any) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_fields") and is_row_class(kind)


def may_be_table(kind: Any) -> bool:
    """Return whether a field of this type may hold a row. A table often extends a model that is no table."""
    sqlmodel = imported("sqlmodel")
    return sqlmodel is not None and isinstance(kind, type) and sqlmodel.SQLModel in kind.__mro__


def is_pending(value: Any) -> bool:
    """Return whether the value is a row that the next flush of its session completes."""
    state = _state_of(value)
    return state is not None and state.pending


def is_stored(row: Any) -> bool:
    """Return whether a session has loaded or saved the row, so that the program can refresh it."""
    return bool(_state_of(row).has_identity)


def is_expired(row: Any) -> bool:
    """Return whether a commit has unloaded all columns."""
    return bool(_state_of(row).expired)


def unloaded_attributes(value: Any) -> Set[str]:
    """Return the columns and relationships of a row that hold no value. Any other object has none."""
    state = _state_of(value)
    if state is None or state.mapper.class_manager.keys() <= vars(value).keys():
        return _NO_NAMES

    # A copy of a row shares the state of its original, which knows no values once the original is freed.
    unloaded: Set[str] = (state.unloaded | _missing_columns(state)) - vars(value).keys()
    return unloaded


def unloaded_columns(value: Any) -> list[str]:
    """Return the fields that a row's JSON lacks only because they are not loaded."""
    if not (unloaded := unloaded_attributes(value)):
        return []

    if not is_stored(value):  # the columns that a new row lacks have no value anywhere
        unloaded &= _missing_columns(_state_of(value))
    fields = getattr(type(value), "model_fields", {})
    return [name for name, field in fields.items() if name in unloaded and not field.exclude]


def with_primary_keys(rows: Iterable[Any]) -> AbstractContextManager[None]:
    """Lend each row its primary key, if that is unloaded. The row knows it without a query."""
    missing = []
    for row in rows:
        state = _state_of(row)
        for name, key in zip(_key_names(state.mapper), state.identity or (), strict=False):
            if name not in vars(row):
                missing.append((row, name, key))
    return _lending(missing) if missing else nullcontext()


@contextmanager
def _lending(keys: list[tuple[Any, str, Any]]) -> Iterator[None]:
    try:
        for row, name, key in keys:
            vars(row)[name] = key
        yield
    finally:
        for row, name, _ in keys:
            vars(row).pop(name, None)


def convert_columns(row: Any) -> None:
    """Give the columns of a row that was read from JSON their types. A value that does not fit stays as it is."""
    kind: Any = type(row)
    values = vars(row)
    for name in row.model_fields_set & values.keys():
        try:  # noqa: SIM105 - `suppress` would cost as much as the conversion
            values[name] = _column_reader(kind, name)(values[name])
        except Exception:  # noqa: S110 - an annotation is arbitrary code
            pass


def unload_missing(row: Any) -> None:
    """If a row was read from JSON with its primary key, take away the defaults of the columns that the JSON lacks."""
    state = _state_of(row)
    given = row.model_fields_set
    if not all(name in given and vars(row).get(name) is not None for name in _key_names(state.mapper)):
        return

    written = {name for name, field in type(row).model_fields.items() if not field.exclude}
    missing = written.intersection(state.mapper.column_attrs.keys()) - given
    for name in missing:
        vars(row).pop(name, None)

    # The row stays transient. As a detached row it would raise too, but `session.add` would insert nothing.
    state.callables = {**state.callables, **{name: _MissingColumn(name) for name in missing}}


class _MissingColumn(NamedTuple):
    """The loader that SQLAlchemy calls for a column of `unload_missing`."""

    name: str

    def __call__(self, state: Any, passive: Any) -> Any:
        from sqlalchemy import exc, orm

        if not passive & orm.PassiveFlag.SQL_OK:  # SQLAlchemy only asks whether the value is there
            return orm.LoaderCallableStatus.PASSIVE_NO_RESULT

        # No AttributeError, for which `getattr` and pydantic's `from_attributes` would take a default.
        table = state.class_.__name__
        raise exc.InvalidRequestError(
            f"{table}.{self.name} is not in the result or checkpoint that this row was read from: the column was not "
            f"loaded, or was added to {table} later. Load the row by its primary key, as with `session.get`"
        )


def _missing_columns(state: Any) -> set[str]:
    return {name for name, loader in dict(state.callables).items() if isinstance(loader, _MissingColumn)}


@functools.lru_cache(maxsize=1024)
def _key_names(mapper: Any) -> list[str]:
    return [mapper.get_property_by_column(column).key for column in mapper.primary_key]


@functools.lru_cache(maxsize=4096)
def _column_reader(kind: Any, name: str) -> Callable[[Any], Any]:
    """A value is converted only if its annotation and its SQL type agree, or SQLAlchemy could not save it."""
    with suppress(Exception):  # the field is no column, or pydantic does not know its type
        loaded = _loaded_class(imported("sqlalchemy").inspect(kind).columns[name].type)
        written_as = kind.model_config.get("ser_json_bytes")
        config = {"val_json_bytes": written_as} if written_as else None
        validate = imported("pydantic").TypeAdapter(kind.model_fields[name].annotation, config=config).validate_python

        def read(value: Any) -> Any:
            if loaded is str or isinstance(value, (dict, list)):
                return value
            converted = validate(value)
            if loaded is Decimal and isinstance(value, str) and type(converted) in (int, float):
                return Decimal(value)
            return converted if loaded in (Any, type(converted)) else value

        return read
    return lambda value: value


def _loaded_class(sql_type: Any) -> Any:
    """Return the class of the values that a column loads: `Any` if its own code converts them, `object` if unknown.

    Code that converts a text often returns a text, as encryption does. So it counts only with another `python_type`.
    """
    decorator = imported("sqlalchemy").TypeDecorator
    is_decorated = isinstance(sql_type, decorator)

    loaded = object
    with suppress(NotImplementedError):
        loaded = sql_type.python_type
    if loaded is object and is_decorated:
        loaded = _loaded_class(sql_type.impl)

    has_own_code = is_decorated and type(sql_type).process_result_value is not decorator.process_result_value
    return Any if has_own_code and loaded is not str else loaded


def _state_of(value: Any) -> Any:
    kind: Any = type(value)
    return _sqlalchemy().inspect(value, raiseerr=False) if is_row_class(kind) else None


@functools.cache
def _sqlalchemy() -> Any:
    """Call this only for a row, which proves that the import has finished."""
    return imported("sqlalchemy")
