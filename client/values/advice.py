"""Warns of a pydantic model with unset fields that a job passes to the next step.

A result has all fields of a model, for readers without its class. So in the next step they all count as set.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from raftq.client.log import Log
from raftq.client.values.records import records_in
from raftq.client.values.unset_fields import without_unset
from raftq.client.values.writing import to_json_value

_log = Log("raftq.worker")


def warn_of_unset_fields(name: str, result: Any) -> None:
    for record in records_in(result):
        if _has_unset_fields(record):
            _log.warning_once(
                f"{name} passes a {type(record).__name__} with unset fields to with_result(). In the next step they "
                "count as set. Only if the model is a partial update, which would then erase them, return "
                "`model.model_dump(exclude_unset=True)` instead",
                key=("unset fields", name),
            )
            return


def _has_unset_fields(record: Any) -> bool:
    """As in an argument, a tag and the value of a factory such as `uuid4` count as set."""
    fields = getattr(type(record), "model_fields", {})
    if fields.keys() <= getattr(record, "model_fields_set", fields.keys()):
        return False

    with suppress(Exception):  # the settlement reports a value that is no JSON
        plain = to_json_value(record)
        return bool(without_unset(record, plain) != plain)
    return False
