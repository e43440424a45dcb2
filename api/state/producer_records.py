"""Tracks, for monitoring, how many messages each producer has enqueued through this node in the last hour."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

from msgspec import Struct

_MINUTE_MS = 60_000
_MINUTES = 60
#: Maximum number of tracked producers. A program counts once for each queue that it enqueues to.
_TRACKED_MAX = 2_000


class Producer(Struct, frozen=True, array_like=True, gc=False):
    #: Key of the queue.
    queue: str
    #: The name in the producer's `Raftq-Worker` header, or else its token id or address.
    worker: str
    #: Name of the producer's token. None if it has no token.
    token: str | None


class ProducerTracker:
    def __init__(self) -> None:
        #: Producer -> minute (since 1970) -> number of messages. The least recently active producer, and each
        #: producer's oldest minute, come first.
        self._sent: OrderedDict[Producer, dict[int, int]] = OrderedDict()

    def record(self, producer: Producer, messages: int, wall_ms: int) -> None:
        """Record that an enqueue of this many messages was committed at `wall_ms`."""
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
        """Yield each producer of the namespace's queues, with the number of messages that it has sent in
        the last hour.
        """
        first = wall_ms // _MINUTE_MS - _MINUTES + 1
        for producer, minutes in self._sent.items():
            count = sum(messages for minute, messages in minutes.items() if minute >= first)
            if count and producer.queue.startswith(f"{namespace}/"):
                yield producer, count
