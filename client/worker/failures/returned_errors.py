"""An exception with which a job decides about its message has the same effect whether it is raised or returned."""

from __future__ import annotations

from typing import Any

from raftq.client.errors import Rejected
from raftq.client.pauses import PauseQueue
from raftq.client.worker.failures.retry_later import RetryLater


def raise_if_returned(result: Any) -> None:
    """Raise a returned `Rejected`, `PauseQueue` or `RetryLater`, or such a class. Other libraries teach `return`."""
    result_type = result if issubclass(type(result), type) else type(result)  # a lazy proxy's `__class__` may raise
    if issubclass(result_type, (Rejected, PauseQueue, RetryLater)):
        raise result
