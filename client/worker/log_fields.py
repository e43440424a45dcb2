"""`LogFields`: tells the lines that a handler logs from those about other messages."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from raftq.client import tracing
from raftq.client.current_delivery import current_delivery
from raftq.client.delivery import Delivery

#: Fields that each record gets, unless the program sets them with `extra`.
NAMES = ("queue", "message_id", "delivery", "trace_id")


class LogFields(logging.Filter):
    """Adds `queue`, `message_id`, `delivery` (its number) and `trace_id` to log records, for formats like
    `%(message_id)s`: `logging.getLogger().handlers[0].addFilter(LogFields())`. Outside of a handler they are None.

    `raftq worker` has it. It belongs to a handler of `logging`, since filters of a logger see only its own records.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        delivery, values = current_delivery.get(), list[object]([None] * len(NAMES))
        if delivery is not None:
            values = [delivery.queue, delivery.id, delivery.deliveries, tracing.trace_id(delivery.attributes)]
        for name, value in zip(NAMES, values, strict=True):
            vars(record).setdefault(name, value)
        return True


@contextmanager
def delivery_context(delivery: Delivery) -> Iterator[None]:
    """Let the lines of the block belong to the message, also those of threads that it calls."""
    token = current_delivery.set(delivery)
    try:
        yield
    finally:
        current_delivery.reset(token)
