"""Adds to the OpenAPI document what a fuzzer needs: links between operations, and rules that relate several fields.

Both are valid OpenAPI 3.1. Nodes do not serve them, because common client generators fail on them.
"""

from copy import deepcopy
from typing import Any

from raftq.api.http.request_schemas import MESSAGE_DEFAULTS, OPERATIONS

#: With `encoding: base64`, the body must be a base64 string.
_BASE64: dict[str, Any] = {
    "if": {"required": ["encoding"], "properties": {"encoding": {"const": "base64"}}},
    "then": {
        "properties": {
            "body": {
                "type": "string",
                "contentEncoding": "base64",
                "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
            }
        }
    },
}
#: Fields that a follow-up message (one in `then`) must not have.
_NO_IDS = ("dedup_id", "dedup_until", "replace_key")
#: JSON Schema rule for every request struct with `request_seconds`: that field requires a `request_id`.
_NEEDS_REQUEST_ID = {
    "if": {"required": ["request_seconds"], "properties": {"request_seconds": {"type": "number"}}},
    "then": {"required": ["request_id"], "properties": {"request_id": {"type": "string"}}},
}
_ONE_OR_MANY = {
    "allOf": [_BASE64],
    "anyOf": [
        {"required": ["body"], "properties": {"messages": {"type": "null"}}},
        {
            "required": ["messages"],
            "properties": {"messages": {"type": "array"}, "body": False, "attributes": {"const": None}}
            | {name: {"const": value} for name, value in MESSAGE_DEFAULTS.items()},
        },
    ],
}
#: Published name of a schema -> its additional rules.
_RULES: dict[str, dict[str, Any]] = {
    "MessageGiven": _BASE64,
    "CopiedMessage": _BASE64,
    "EditMessageRequest": {"allOf": [_BASE64]},
    "EnqueueGiven": _ONE_OR_MANY,
    "PublishGiven": _ONE_OR_MANY,
    "NextGiven": {
        "allOf": [_BASE64, {"properties": {name: {"type": "null"} for name in _NO_IDS}}],
        "anyOf": [
            {"required": ["body"], "properties": {"takes_result": {"const": False}}},
            {"required": ["takes_result"], "properties": {"takes_result": {"const": True}, "body": False}},
        ],
    },
    "LeasesEnd": {
        "anyOf": [
            {
                "required": [given],
                "properties": {given: {"type": kind}, **{name: {"type": "null"} for name in others}},
            }
            for given, kind, others in (
                ("ids", "array", ("group", "worker")),
                ("group", "string", ("ids", "worker")),
                ("worker", "string", ("ids", "group")),
            )
        ],
    },
    "OperationGiven": {
        "oneOf": [{"required": [kind], "properties": {kind: {"type": "object"}}} for kind in OPERATIONS]
    },
    "ScheduleGiven": {
        "allOf": [
            {"oneOf": [{"required": [name], "properties": {name: {"not": {"type": "null"}}}} for name in either]}
            for either in (("cron", "interval_seconds"), ("queue", "topic"))
        ]
    },
}

#: OpenAPI runtime expressions, for use in `LINKS` below. `LINKS` says which operations can follow a response: operation
#: id -> response status -> link name -> (next operation id, its parameters, its request body or None).
_QUEUE = {"queue": "$request.path.queue"}
_TOPIC = {"topic": "$request.path.topic"}
_SUBSCRIPTION = _TOPIC | _QUEUE
_SCHEDULE = {"schedule": "$request.path.schedule"}
_CREATED_ID = {"id": "$response.body#/id"}
_FIRST = "$response.body#/messages/0/"
_RECEIPTS = [f"{_FIRST}receipt"]
LINKS: dict[str, dict[int, dict[str, tuple[str, dict[str, str], Any]]]] = {
    "queues_define": {
        status: {
            "read": ("queues_read", _QUEUE, None),
            "enqueue": ("messages_enqueue", _QUEUE, None),
            "redrive": ("redrives_begin", _QUEUE, None),
            "remove": ("queues_remove", _QUEUE, None),
        }
        for status in (200, 201)
    },
    "messages_enqueue": {
        201: {
            "lease": ("leases_lease", _QUEUE, {"max": 1}),
            "read": ("messages_read_one", _QUEUE | {"id": f"{_FIRST}id"}, None),
            "cancel": ("jobs_cancel", _QUEUE | {"id": f"{_FIRST}id"}, None),
            "delete": ("operations_delete_message", _QUEUE | {"id": f"{_FIRST}id"}, None),
        }
    },
    "leases_lease": {
        200: {
            name: (f"settlements_{name}", _QUEUE, {"receipts": _RECEIPTS})
            for name in ("ack", "nack", "release", "extend", "reject")
        }
        | {
            f"{name} in a transaction": (
                "transactions_transact",
                {},
                {"operations": [{name: {"queue": "$request.path.queue", "receipts": _RECEIPTS}}]},
            )
            for name in ("ack", "nack", "release", "reject")
        }
    },
    "redrives_begin": {202: {"read": ("redrives_read", _QUEUE, None), "cancel": ("redrives_cancel", _QUEUE, None)}},
    "topics_define": {
        status: {
            "subscribe": ("topics_subscribe", _TOPIC, None),
            "publish": ("topics_publish", _TOPIC, None),
            "remove": ("topics_remove", _TOPIC, None),
        }
        for status in (200, 201)
    },
    "topics_subscribe": {
        status: {
            "read": ("topics_read_subscription", _SUBSCRIPTION, None),
            "publish": ("topics_publish", _TOPIC, None),
            "lease": ("leases_lease", _QUEUE, {"max": 1}),
            "unsubscribe": ("topics_unsubscribe", _SUBSCRIPTION, None),
        }
        for status in (200, 201)
    },
    "schedules_define": {
        status: {
            "read": ("schedules_read", _SCHEDULE, None),
            "run": ("schedules_run", _SCHEDULE, None),
            "remove": ("schedules_remove", _SCHEDULE, None),
        }
        for status in (200, 201)
    },
    "tokens_create": {
        201: {"read": ("tokens_read", _CREATED_ID, None), "revoke": ("tokens_revoke", _CREATED_ID, None)}
    },
    "curl_take_one": {
        200: {"ack": ("curl_ack", _QUEUE | {"receipt": "$response.header.Raftq-Receipt"}, None)},
    },
}


def strict(served: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the document with the rules and links. Raises KeyError if they name something that it lacks."""
    document = deepcopy(served)
    schemas = document["components"]["schemas"]
    for name, rules in _RULES.items():
        schemas[name] |= rules
    for schema in schemas.values():
        if "request_seconds" in schema.get("properties", ()):
            schema |= _NEEDS_REQUEST_ID
    operations = {each["operationId"]: each for methods in document["paths"].values() for each in methods.values()}
    for source, statuses in LINKS.items():
        for status, links in statuses.items():
            operations[source]["responses"][str(status)]["links"] = {
                name: _link(operations[target], parameters, body) for name, (target, parameters, body) in links.items()
            }
    return document


def _link(operation: dict[str, Any], parameters: dict[str, str], body: Any) -> dict[str, Any]:
    link = {"operationId": operation["operationId"], "parameters": parameters}
    if body is not None:
        link["requestBody"] = body
    return link
