"""Describes a change: its path, the type that would arrive, and the way out. No text has a value: it may be secret."""

import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

from raftq.client.values.changes import BINARY, UNLOADED, Change
from raftq.client.values.losses import is_left_out, is_of_private_state, is_secret
from raftq.client.values.records import objects_in
from raftq.client.values.time_subclasses import has_named_zone
from raftq.client.values.writing import to_json

_KEYS = (
    "Use text keys, or annotate their type. Without an annotation, all keys of a dict must have one type: str, "
    "int, UUID, Decimal, datetime, date or time. In the field of a class, they must be texts"
)


def describe_change(change: Change, name: str) -> str:
    """name: what the path calls the whole value."""
    path = "`" + name + "".join(step.text for step in change.steps) + "`"
    sent = type(change.sent).__name__
    received = type(change.received).__name__

    if change.sent is UNLOADED:
        return f"{path} is not loaded, and would arrive as a default {received}: refresh the row, or pass its id"
    if sent == received:
        return f"{path} would arrive with another value of the type {received}. {_way_out(change)}"
    return f"{path} has the type {sent}, but would arrive as {received}. {_way_out(change)}"


def _way_out(change: Change) -> str:
    _, sent, received = change
    if is_secret(sent):
        return "JSON has only the asterisks of a secret: pass `get_secret_value()`, and protect it with a codec"
    if has_named_zone(sent):
        return "Its zone has no fixed offset: pass the zone's name beside `replace(tzinfo=None)`, or pass a datetime"
    if is_left_out(change, {}) or is_of_private_state(change):
        return "Its class leaves it out of the JSON, so the reader gets its default: send it in an ordinary field"
    if change.is_of_bytes and isinstance(sent, (str, *BINARY)) and isinstance(received, (str, *BINARY)):
        return "JSON has bytes as text, such as base64: declare the type that is sent, or convert the value first"
    if change.is_of_key or change.merges_keys:
        return _KEYS
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        return "Pass exactly the keys that its type declares"
    if change.is_of_class:
        return "Declare its class, and give similar classes a tag field, such as `kind: Literal[...]`"
    if isinstance(sent, float) and not math.isfinite(sent):
        return "JSON has no NaN and no infinity: pass None instead"
    if isinstance(sent, datetime) and (sent.utcoffset() or timedelta()).seconds % 60:
        return "JSON has an offset only in whole minutes: pass the time in UTC"
    if change.lacks_annotation:
        return "Annotate it with its type, or pass plain JSON values"
    if change.gains_type:
        return "Pass the type that is declared, or remove the other type from its union"
    return "Validators run again, in pydantic's Python mode: let no validator or serializer change the value"


def describe_wrong_dict(value: Any, error: Exception) -> str | None:
    """Search a refused argument for a dict that no annotation takes, whose error would blame something else."""
    with suppress(Exception):  # reading a field may run the program's own code
        for each in (part for part in objects_in(value) if isinstance(part, dict) and part):
            if hasattr(each, "getlist"):  # Django's QueryDict
                return (
                    f"a {type(each).__name__} has a list of values for each key, but shows only the last: pass "
                    "`data.dict()` for the last values, or `dict(data.lists())` for all"
                )
            if isinstance(error, TypeError) and not _has_writable_keys(each):
                types = " and ".join(sorted({type(key).__name__ for key in each}))
                return f"JSON cannot have the keys of one of its dicts ({types}). {_KEYS}"
    return None


def _has_writable_keys(value: dict[Any, Any]) -> bool:
    try:
        to_json(dict.fromkeys(value))
    except TypeError:
        return False
    return True
