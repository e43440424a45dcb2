"""Request ids: the idempotency keys that let a retried write take effect only once."""

import enum
import os
import time
from collections.abc import Mapping
from typing import Any, Final, TypedDict

from raftq.client.validation import check_seconds


class Fresh(enum.Enum):
    """Sentinel default of `request_id`: generate a new id.

    With None, no id is sent, and a lost response raises OutcomeUnknown.
    """

    FRESH = enum.auto()


FRESH: Final = Fresh.FRESH
RequestId = str | None | Fresh
#: How long nodes remember a request id by default, to deduplicate retries.
REQUEST_SECONDS = 300.0


class RequestOptions(TypedDict, total=False):
    """Options that make a write idempotent.

    request_id: the idempotency key. Requests with the same id take effect only once.
    request_seconds: how long the node caches the first response for retries; None: the node's default.
    """

    request_id: RequestId
    request_seconds: float | None


def unique_id() -> str:
    """Return 32 hexadecimal digits that no fork or clone of this process returns too.

    Clones of a running virtual machine get the same random bytes until their kernels reseed, so the time is mixed in.
    """
    return f"{int.from_bytes(os.urandom(16)) ^ time.time_ns():032x}"


def request_fields(request_id: RequestId = FRESH, request_seconds: float | None = None) -> dict[str, Any]:
    """Return the `request_id` and `request_seconds` fields for the body of a write."""
    if request_id is None:
        return {}
    check_seconds(request_seconds=request_seconds)
    if request_id is FRESH:
        request_id = unique_id()
    fields: dict[str, Any] = {"request_id": request_id}
    if request_seconds is not None:
        fields["request_seconds"] = request_seconds
    return fields


def reply_cache_seconds(body: Mapping[str, Any]) -> float:
    """Return how long nodes remember the request id in this request body, or 0 if it has none."""
    return body.get("request_seconds", REQUEST_SECONDS) if "request_id" in body else 0.0
