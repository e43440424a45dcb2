"""Recognizes what a running task sends through Celery's own transport for SQS, so that it passes full dead letters.

That transport cannot set `Rq-From-Job`, and Celery drops a task whose retry is refused.
"""

import base64
from typing import Any

import msgspec


class _Headers(msgspec.Struct):
    parent_id: Any = None
    retries: Any = None


class _Message(msgspec.Struct):
    headers: _Headers


def is_sent_by_task(body: str) -> bool:
    """body: the body of an SQS message. kombu encodes its JSON as base64, unless `sqs_base64_encoding` is off."""
    try:
        text = body if body.startswith("{") else base64.b64decode(body)
        headers = msgspec.json.decode(text, type=_Message).headers
    except ValueError, msgspec.DecodeError, RecursionError:
        return False
    return bool(headers.parent_id or headers.retries)
