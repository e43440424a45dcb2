"""Warns of a pydantic model with unset fields that a job passes to the next step.

A result has all fields of a model, for readers without its class. So in the next step they all count as set.
"""

from __future__ import annotations

from typing import Any

from raftq.client.log import Log
from raftq.client.worker.arguments.pydantic_types import is_tag
from raftq.client.worker.arguments.records import records_in

_log = Log("raftq.worker")


def warn_of_unset_fields(name: str, result: Any) -> None:
    for record in records_in(result):
        if _has_unset_fields(record):
            _log.warning_once(
                f"{name} passes a {type(record).__name__} with unset fields to with_result(). In the next step they "
                "count as set, so a partial update would erase them: return `model.model_dump(exclude_unset=True)`",
                key=("unset fields", name),
            )
            return


def _has_unset_fields(record: Any) -> bool:
    """A tag counts as set, as in an argument."""
    fields = getattr(type(record), "model_fields", {})
    unset = fields.keys() - getattr(record, "model_fields_set", fields)
    return not all(is_tag(fields[name]) for name in unset)
