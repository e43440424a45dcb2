"""The warnings about results. Each names a difference that the program may rely on, so none is a refusal."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftq.client.log import Log
from raftq.client.values import columns, numpy_values
from raftq.client.values.changes import Change, changes
from raftq.client.values.dropped_fields import declared_names
from raftq.client.values.error_texts import describe
from raftq.client.values.guards import advice
from raftq.client.values.losses import first_difference
from raftq.client.values.records import records_in
from raftq.client.values.rows import unloaded_columns
from raftq.client.values.unset_fields import without_unset
from raftq.client.values.value_type import ValueType, own_type
from raftq.client.values.writing import to_json_value, to_plain

_log = Log("raftq.worker")


@advice(_log)
def warn_of_misfit(name: str, _result: Any, declared: ValueType, error: Exception) -> str | None:
    why = describe(error, declared_names(declared.kind))
    return f"the result of {name} does not fit its annotation, so result() may raise: {why}"


@advice(_log)
def warn_of_unloaded_columns(name: str, result: Any) -> str | None:
    """A next step may declare a dataclass. It cannot tell a row's JSON from a dict that leaves a field out."""
    names = {f"{type(row).__name__}.{column}" for row in columns.rows_in(result) for column in unloaded_columns(row)}
    if not names:
        return None
    return (
        f"the result of {name} lacks columns that are not loaded, so a step that reads it as another class gets their "
        f"defaults instead: {', '.join(sorted(names))}. Load them with `session.refresh(row, names)`, or return the "
        "row's id"
    )


@advice(_log)
def warn_of_change(name: str, result: Any, received: Any, *, has_loss: bool) -> str | None:
    """Without a loss, a conversion to or from JSON is what an annotation, or its absence, asks for."""
    for change in changes(result, received, "result"):
        is_comparable = not isinstance(change.received, Iterator)
        if is_comparable and (has_loss or _is_unexpected(change)):
            return f"the result of {name} does not arrive as it was returned: {change}"
    return None


def _is_unexpected(change: Change) -> bool:
    is_meant_for_conversion = isinstance(change.sent, dict | list) or numpy_values.is_numeric(change.sent)
    has_wrong_type = change.path == "result" and not is_meant_for_conversion  # as a UUID for `-> str`
    return change.is_private or has_wrong_type or not change.is_conversion


@advice(_log, is_costly=True)
def warn_of_loss(name: str, result: Any) -> str | None:
    """Search the records of a handler's result, of which `check_intact` skips some, such as those in a set."""
    for record in records_in(result, nested=False):
        if (own := own_type(record.__class__)) is None:
            continue

        with suppress(Exception):  # the next step may declare another class
            received = own.read(to_plain(record))
            if received != record and (path := first_difference(own.kind, record, received)):
                return f"the result of {name} does not arrive as it was returned: `{path}` of {type(record).__name__}"
    return None


@advice(_log)
def warn_of_unset_fields(name: str, result: Any) -> str | None:
    """This result has all fields of a model, for readers without its class. So in the next step they count as set."""
    record = next(filter(_has_unset_fields, records_in(result)), None)
    if record is None:
        return None
    return (
        f"{name} passes a {type(record).__name__} with unset fields to with_result(). In the next step they count as "
        "set. Only if the model is a partial update, which would then erase them, return "
        "`model.model_dump(exclude_unset=True)` instead"
    )


def _has_unset_fields(record: Any) -> bool:
    """As in an argument, a tag and the value of a factory such as `uuid4` count as set."""
    fields = getattr(type(record), "model_fields", {})
    if fields.keys() <= getattr(record, "model_fields_set", fields.keys()):
        return False
    if unloaded_columns(record):  # such a row is no partial update, and has its own warning
        return False

    with suppress(Exception):  # another record may still be readable
        plain = to_json_value(record)
        return bool(without_unset(record, plain) != plain)
    return False


@advice(_log)
def warn_of_doubts(what: str, value: Any, value_type: ValueType, plain: Any) -> str | None:
    """Warn if `value`, which was read from a result, may differ from what its job has returned."""
    if value_type.why_untyped and isinstance(plain, str | list | dict):
        return f"{what} stays plain JSON, since its annotation cannot be used: {value_type.why_untyped}"

    if (classes := value_type.similar_classes.first_doubt(value)) is None:
        return None
    chosen, other = (each.__name__ for each in classes)
    return (
        f"{what} is read as {chosen}, but {other} has the same JSON, so the job may have returned that: give the "
        "classes a tag field, such as `kind: Literal[...]`"
    )


@advice(_log)
def warn_of_dropped_field(what: str, value: Any, value_type: ValueType, plain: Any) -> str | None:
    path = value_type.first_dropped_field(plain, value, "result")
    return path and f"{what} is read without its field `{path}`, which its annotation lacks"
