"""Tells schemathesis what the OpenAPI document cannot: how to read and write msgpack, and some more rules."""

import gc
from typing import Any

import msgspec
import schemathesis

from tests.api.openapi.strict_document import strict

# Schemathesis keeps large schemas in memory, which each garbage collection would traverse.
gc.set_threshold(50_000)

#: Longest wait of long polls.
WAIT_SECONDS = 0.05
#: Details of refusals that a request may get although its schema allows it. Add one for a new route only if a schema
#: cannot express the rule.
BEYOND_SCHEMAS = (
    "query.cursor: ",  # it is a text that the page before gave
    "receipts: belong to several queues",
    "results: give one for each receipt",
    "results_dropped: give either this or results",
    "query.external_ids: give a JSON array",  # it is JSON text
    "group_rate_limit: needs max_leased_per_group",
    "rate_limit: a queue with partitions cannot have one",
    "fair: a queue with partitions cannot be fair",
    "dead_letter_queue: name another queue",
    "to: must be another queue",
    "to: there is no queue",
    "to: partitions add up to",
    "until_ms: is before ",
    "give each end of the range as a time or as a duration",
    "queue: is a partition",
    "query.queues: is true with prefix",
    "backoff.max_seconds: is at least initial_seconds",
    "bytes of text",  # ids are limited in bytes, lengths in schemas are characters
    "does not fit in 64 bits",
    "groups: the queue has no max_leased_per_group",
    "group: only a queue with max_leased_per_group",
    "pause_group: needs pause_seconds",
    "filter: ",  # a language of its own, as these are
    "query.attributes: ",
    "cron: ",
    "time_zone: ",
    "dedup_id: leave it out",
    "give either dedup_id or replace_key",
    "dedup_until: ",  # it needs a dedup_id
    "wait_for: needs delay_seconds",
    "signal_json: ",  # it is JSON text, and needs wait_for
    "progress_json: JSON is malformed",
    "progress_json: Input data was truncated",
    "value_json: ",  # it is JSON text
    "value: null stands for a timeout",
    "takes_result: ",  # only one message can have a result
    "is only for messages that are enqueued",  # and not published, or of a schedule
    "body: is not a string that holds one JSON value",
    "attributes_json: ",  # it is JSON text
    "attributes: give attributes_json instead",
)


@schemathesis.hook
def before_load_schema(context: Any, raw_schema: dict[str, Any]) -> None:
    raw_schema.update(strict(raw_schema))


@schemathesis.serializer("application/msgpack")
def to_msgpack(context: Any, value: Any) -> bytes:
    return value if isinstance(value, bytes) else msgspec.msgpack.encode(_within_64_bits(value))


@schemathesis.deserializer("application/msgpack")
def from_msgpack(context: Any, response: Any) -> Any:
    return msgspec.msgpack.decode(response.content)


@schemathesis.check
def what_the_schemas_allow_is_taken(context: Any, response: Any, case: Any) -> None:
    if response.status_code not in (400, 415, 422) or case.meta is None or not case.meta.generation.mode.is_positive:
        return
    detail = response.json()["detail"] if response.content else ""
    assert detail == "" or any(known in detail for known in BEYOND_SCHEMAS), f"refused: {detail}"


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    # Half of the requests would end at a redirect, which is not followed. tests/api covers redirects.
    case.headers.setdefault("Raftq-Forward", "proxy")
    if isinstance(case.body, dict | list):
        case.body = _whole(case.body)
    for given, name in ((case.body, "wait_seconds"), (case.query, "wait")):
        if isinstance(given, dict) and WAIT_SECONDS < _seconds(given.get(name)) <= 60:
            given[name] = WAIT_SECONDS
    if case.meta is not None and case.meta.generation.mode.is_positive:
        _complete(case)


def _complete(case: Any) -> None:
    """Set the fields that another field requires, so that the node must accept the request."""
    if case.operation.label == "GET /v1/queues/{queue}/messages" and case.query:
        if case.query.get("worker"):
            case.query["state"] = "leased"
            case.query.pop("wait", None)
        elif "wait" in case.query:
            case.query["state"] = "any"

        allows_newest = "wait" not in case.query and case.query.get("state", "ready") in ("ready", "any")
        if not allows_newest:
            case.query.pop("newest", None)
    elif case.operation.label == "POST /v1/tokens" and isinstance(case.body, dict):
        for grant in case.body["grants"]:
            if grant["scope"] == "backup":
                grant["names"] = case.body["namespace"] = "*"
    elif isinstance(case.body, dict) and case.body.get("repair") is not None and case.body.get("source") is None:
        case.body["source"] = "a"
    elif case.operation.label == "POST /v1/queues/{queue}/resume" and isinstance(case.body, dict):
        if case.body.get("failed_message") is not None:
            case.body["failed_message"] = "1-0-1"
            case.body["skip_failed"] = True
        if case.body.get("skip_failed") and case.body.get("group") is None:
            case.body["group"] = "a"


def _seconds(value: Any) -> float:
    """In a query the value may be a text."""
    try:
        return float(value)
    except TypeError, ValueError, OverflowError:
        return 0.0


def _whole(value: Any) -> Any:
    """JSON Schema accepts 3.0 as an integer; the API does not."""
    if isinstance(value, dict):
        return {key: _whole(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_whole(inner) for inner in value]
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53 else value


def _within_64_bits(value: Any) -> Any:
    """msgpack has no larger integers."""
    if isinstance(value, dict):
        return {key: _within_64_bits(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_within_64_bits(inner) for inner in value]
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
        return float(value) if abs(value) < 1 << 1000 else []
    return value
