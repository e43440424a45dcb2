"""`Operation`: the request, the handler and the audit of an operation of SQS or SNS."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec

from raftq.api.request.audit import RouteActivity
from raftq.api.sqs.request import SqsRequest


class Operation(NamedTuple):
    input_type: type[msgspec.Struct]
    handler: Callable[[SqsRequest, Any], Awaitable[msgspec.Struct | None]]
    #: It changes queues or topics, and goes into the audit log.
    audit: RouteActivity | None = None
