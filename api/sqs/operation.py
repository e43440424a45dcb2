"""Describes one SQS or SNS operation: its input type, its handler, and its entry in the audit log."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec

from raftq.api.request.audit import RouteActivity
from raftq.api.sqs.request import SqsRequest


class Operation(NamedTuple):
    input_type: type[msgspec.Struct]
    handler: Callable[[SqsRequest, Any], Awaitable[msgspec.Struct | None]]
    #: The audit log action of an operation that changes queues or topics. None for other operations.
    audit: RouteActivity | None = None
