"""The settings that a file can have, and their values in the form in which a node reports them.

The names and defaults come from the structs of the API and the client, so a new setting needs no code in this folder.
"""

import json
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

import msgspec

from raftq.api.http.request_schemas import QueueRequest, ScheduleRequest, milliseconds
from raftq.api.http.response_schemas import ScheduledMessage
from raftq.cli.apply.sources import Table
from raftq.client.encoding.body_encoding import encode_json
from raftq.client.settings import QueueSettings
from raftq.queues.records import MAX_FAILURES
from raftq.requests import SCHEDULE_FILE_ATTRIBUTE

OWNER = SCHEDULE_FILE_ATTRIBUTE
ARCHIVE_DEFAULT: Final = "on"

_NOT_DECLARED = ("paused", "pause", "dead_letters_to", "inherited_retention_seconds")
QUEUE_KEYS = tuple(key for key in QueueRequest.__struct_fields__ if key not in _NOT_DECLARED)
SCHEDULE_KEYS = tuple(key for key in ScheduleRequest.__struct_fields__ if key != "paused")
MESSAGE_KEYS: tuple[str, ...] = ScheduledMessage.__struct_fields__

_QUEUE_DEFAULTS = msgspec.structs.asdict(QueueSettings(strict_order=False))
_SCHEDULE_DEFAULTS = {"time_zone": "UTC", "missed": "one", "priority": 0, "attributes": {}}
_UNITS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}


def queue_default(key: str, settings: Mapping[str, Any]) -> Any:
    """Return what a node reports for the unset setting `key` of a queue with these other settings."""
    return MAX_FAILURES if key == "max_failures" and settings.get("dead_letter_queue") else _QUEUE_DEFAULTS.get(key)


def with_implied_settings(settings: Table) -> Table:
    """Return the declared settings with what a node adds to them."""
    implies_limit = settings.get("strict_order") and settings.get("max_leased_per_group") is None
    return settings | {"max_leased_per_group": 1} if implies_limit else settings


def declared_defaults(settings: Table, state: Mapping[str, Any], declarations: Mapping[str, Table]) -> Table:
    """Return the values that a node takes from the code of running workers, where the file says "default"."""
    code = {key: each["value"] for key, each in declarations.items() if each["state"] != "no_longer_declared"}
    found = {key: code[key] for key, value in settings.items() if value is None and key in code}
    found.pop("rate_seconds", None)

    # The declared window applies only together with the declared rate.
    has_declared_rate = "rate_limit" in code and {**state, **settings, **found}["rate_limit"] == code["rate_limit"]
    resets_window = settings["rate_seconds"] is None if "rate_seconds" in settings else "rate_limit" in found
    if has_declared_rate and resets_window:
        found["rate_seconds"] = code["rate_seconds"]
    return found


def non_default_settings(state: Mapping[str, Any]) -> Table:
    return {key: state[key] for key in QUEUE_KEYS if key in state and state[key] != queue_default(key, state)}


def schedule_definition(schedule: Mapping[str, Any]) -> Table:
    """Return the settings of a schedule, from a request or a response, without defaults and without the owner."""
    message = {key: schedule["message"].get(key) for key in MESSAGE_KEYS}
    message["encoding"] = None  # a binary body is bytes here
    message["attributes"] = {key: value for key, value in (message["attributes"] or {}).items() if key != OWNER}
    fields = {key: schedule.get(key) for key in SCHEDULE_KEYS if key != "message"}
    return _without_defaults(fields) | {"message": _without_defaults(message)}


def _without_defaults(fields: Table) -> Table:
    return {key: value for key, value in fields.items() if value not in (None, _SCHEDULE_DEFAULTS.get(key))}


def owner_of(schedule: Mapping[str, Any]) -> Any:
    return schedule["message"]["attributes"].get(OWNER)


def rounded(value: Any) -> Any:
    """Round numbers to thousandths, as a node does when it stores durations and factors."""
    if isinstance(value, dict):
        return {key: rounded(inner) for key, inner in value.items()}
    return milliseconds(value) / 1000 if isinstance(value, float) else value


def is_same_json(first: Any, second: Any) -> bool:
    """Compare two values as JSON. The order of keys does not matter, but 1, 1.0 and true all differ."""
    first, second = (
        json.loads(encode_json(value), parse_int=lambda text: (text,), parse_float=lambda text: (Decimal(text),))
        for value in (first, second)
    )
    return bool(first == second)


def with_units(key: str, value: Any) -> Any:
    """Return a setting's value as people write it: a duration of whole seconds gets its largest exact unit."""
    if key == "backoff" and value is not None:
        return {name: with_units(name, inner) for name, inner in value.items()}
    if not isinstance(value, float) or not value.is_integer():
        return value
    if not key.endswith("_seconds") or not value:
        return int(value)
    return next(f"{int(value) // seconds}{unit}" for unit, seconds in _UNITS.items() if not value % seconds)


def shown(key: str, value: Any) -> str:
    """Return a setting's value for a line of the plan."""
    value = with_units(key, value)
    if value is None:
        return "none"
    text = value if isinstance(value, str) else encode_json(value).decode()
    return text if len(text) <= 100 else f"{text[:100]}..."
