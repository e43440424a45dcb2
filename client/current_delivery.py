"""A context variable with the delivery whose handler is running in the current task or thread."""

from __future__ import annotations

from contextvars import ContextVar

from raftq.client.delivery import Delivery

current_delivery: ContextVar[Delivery | None] = ContextVar("raftq_delivery", default=None)
