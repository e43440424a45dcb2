"""Remembers how many messages each program has enqueued through this node in the last hour."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

from msgspec import Struct

_MINUTE_MS = 60_000
_MINUTES = 60
#: Programs that are remembered, counted once for each queue.
_TRACKED_MAX = 2_000


class Producer(Struct, frozen=True, array_like=True, gc=False):
    #: Key of the queue.
    queue: str
    #: Name of the worker that sent the messages, or else of the client.
    worker: str
    #: Name of its token.
    token: str | None


class ProducerTracker:
    def __init__(self) -> None:
        #: Producer -> minute -> messages. Both are in the order in which they were counted last.
        self._sent: OrderedDict[Producer, dict[int, int]] = OrderedDict()

    def record(self, producer: Producer, messages: int, wall_ms: int) -> None:
        """A majority has these messages at `wall_ms`."""
        minutes, minute = self._sent.get(producer), wall_ms // _MINUTE_MS
        if minutes is None:
            minutes = self._sent[producer] = {}
            if len(self._sent) > _TRACKED_MAX:
                self._sent.popitem(last=False)
        else:
            self._sent.move_to_end(producer)
        if minute not in minutes and len(minutes) >= _MINUTES:
            del minutes[next(iter(minutes))]
        minutes[minute] = minutes.get(minute, 0) + messages

    def last_hour(self, namespace: str, wall_ms: int) -> Iterator[tuple[Producer, int]]:
        """Yield how many messages each producer has sent to queues of the namespace."""
        first = wall_ms // _MINUTE_MS - _MINUTES + 1
        for producer, minutes in self._sent.items():
            count = sum(messages for minute, messages in minutes.items() if minute >= first)
            if count and producer.queue.startswith(f"{namespace}/"):
                yield producer, count
