"""`LogFields`: a logging filter that tags each log record with the message that the current handler is processing."""

import logging

from raftq.client.consuming.current_delivery import current_delivery
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding import tracing

#: Fields that are added to each log record, unless the program sets them with `extra`.
NAMES = ("queue", "message_id", "delivery", "trace_id")


class LogFields(logging.Filter):
    """Adds `queue`, `message_id`, `delivery` (the delivery count) and `trace_id` to log records, for formats like
    `%(message_id)s`: `logging.getLogger().handlers[0].addFilter(LogFields())`. Outside of a job they are None.

    `raftq worker` installs this filter. Add it to a logging handler, not to a logger, since a logger's filters see only
    that logger's own records.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields to the `record`, and let it pass."""
        delivery = current_delivery.get()
        values = list[object]([None] * len(NAMES))
        if delivery is not None:
            values = [delivery.queue, delivery.id, delivery.deliveries, tracing.trace_id(delivery.attributes)]
        for name, value in zip(NAMES, values, strict=True):
            vars(record).setdefault(name, value)
        return True


class delivery_context:  # noqa: N801 - used like a function. A class is faster than a generator.
    """Make `delivery` the current delivery in the block, so that log records are tagged with it, also in threads that
    the block calls.
    """

    __slots__ = ("_delivery", "_token")

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery

    def __enter__(self) -> None:
        self._token = current_delivery.set(self._delivery)

    def __exit__(self, *_: object) -> None:
        current_delivery.reset(self._token)
