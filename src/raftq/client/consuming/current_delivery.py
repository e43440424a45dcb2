"""Context variables that say which handler call is running in the current task or thread."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raftq.client.consuming.delivery import Delivery

current_delivery: ContextVar[Delivery | None] = ContextVar("raftq_delivery", default=None)
#: True during the call of a bulk handler. Such a call has many messages, so `current_delivery` is None.
in_bulk_call: ContextVar[bool] = ContextVar("raftq_in_bulk_call", default=False)


@contextmanager
def bulk_call() -> Iterator[None]:
    """Mark the block as the call of a bulk handler."""
    delivery_token = current_delivery.set(None)
    bulk_token = in_bulk_call.set(True)
    try:
        yield
    finally:
        in_bulk_call.reset(bulk_token)
        current_delivery.reset(delivery_token)
