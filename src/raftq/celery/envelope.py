"""Converts between kombu's messages and raftq's.

The body of a raftq message is an envelope: a JSON object with the arguments of `kombu.Message`. Tasks wait in queues
across upgrades, so this format must stay readable.
"""

from __future__ import annotations

import base64
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from celery.utils.time import maybe_make_aware
from kombu.utils import json

from raftq.client.models import NewMessage

#: These headers come first, because lists of messages show only the beginning of a body.
_FIRST_HEADERS: Final = ("task", "argsrepr", "kwargsrepr")
_PRIORITY_MAX: Final = 9
#: Just below the nodes' limit. A worker holds a task that arrives early until its `eta`.
_DELAY_MAX: Final = timedelta(days=364)


class Envelope(msgspec.Struct):
    headers: dict[str, Any]
    body: str
    is_base64: bool
    content_type: str | None
    content_encoding: str | None
    properties: dict[str, Any]
    exchange: str
    routing_key: str

    def message_arguments(self, *, redelivered: bool) -> dict[str, Any]:
        """Return the arguments of `kombu.Message`. Raises ValueError."""
        return {
            "body": base64.b64decode(self.body) if self.is_base64 else self.body.encode(),
            "headers": self.headers,
            "content_type": self.content_type,
            "content_encoding": self.content_encoding,
            "properties": self.properties,
            "delivery_info": {"exchange": self.exchange, "routing_key": self.routing_key, "redelivered": redelivered},
        }


def pack(message: dict[str, Any], exchange: str, routing_key: str, *, reverse_priorities: bool) -> NewMessage:
    """Convert the result of `Channel.prepare_message`."""
    headers, body = message["headers"], message["body"]
    first = {name: _printable(headers[name]) for name in _FIRST_HEADERS if name in headers}
    envelope = Envelope(
        headers=first | headers | first,
        body=body if isinstance(body, str) else base64.b64encode(body).decode(),
        is_base64=not isinstance(body, str),
        content_type=message["content_type"],
        content_encoding=message["content_encoding"],
        properties={name: value for name, value in message["properties"].items() if _is_json(value)},
        exchange=exchange,
        routing_key=routing_key,
    )
    priority = max(0, min(int(envelope.properties["priority"]), _PRIORITY_MAX))
    # Celery's workers read a naive `eta` as UTC, whatever their time zone.
    eta = maybe_make_aware(datetime.fromisoformat(headers["eta"])) if headers.get("eta") else None
    attributes = {"task": headers.get("task"), "routing_key": exchange and routing_key}
    return NewMessage(
        body=msgspec.json.decode(json.dumps(msgspec.structs.asdict(envelope))),
        attributes={name: value for name, value in attributes.items() if value},
        priority=_PRIORITY_MAX - priority if reverse_priorities else priority,
        eta=min(eta, datetime.now(UTC) + _DELAY_MAX) if eta else None,
    )


def _printable(value: object) -> object:
    """Escape lone surrogates, as in an undecodable file name, because nodes accept only valid Unicode."""
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value


def _is_json(value: object) -> bool:
    """Celery passes unknown options on as properties. RabbitMQ ignores them, so they may be any objects."""
    try:
        return isinstance(value, str | int | None) or bool(json.dumps(value))
    except TypeError:
        return False


def unpack(body: Any, *, redelivered: bool = False) -> dict[str, Any] | None:
    """Return the arguments of `kombu.Message`, or None if the body is no envelope."""
    try:
        if b'"__type__"' in (text := msgspec.json.encode(body)):  # kombu's marker for dates, UUIDs and the like
            body = json.loads(text)
        return msgspec.convert(body, Envelope).message_arguments(redelivered=redelivered)
    except (ValueError, TypeError, ArithmeticError, msgspec.ValidationError):
        return None
