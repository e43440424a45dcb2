"""Tracks the requests that wait for a message to complete, for example to be acked, or that follow a queue.

Each node wakes the requests that it serves when it applies the log entry that completes the message.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raftq.api.state.loop_throttle import wake
from raftq.queues.features.results import CompletedRange
from raftq.queues.records import MessagePosition
from raftq.queues.replies import Effect


class CompletionWaiters:
    def __init__(self) -> None:
        #: (queue number, priority, sequence number) under which a message was first enqueued -> the futures of the
        #: requests that wait for it to complete. Under the key of a queue, requests wait for its next message.
        self._waiting: dict[MessagePosition | str, set[asyncio.Future[None]]] = {}

    def has_waiters(self) -> bool:
        return bool(self._waiting)

    def on_completed(self, completed: Iterable[CompletedRange]) -> None:
        """Wake the requests that wait for these messages, which the applied log entry has completed."""
        for (queue, priority, first), count in completed if self._waiting else ():
            for number in range(first, first + count):
                for future in self._waiting.get((queue, priority, number), ()):
                    wake(future)

    def on_effects(self, effects: Iterable[Effect]) -> None:
        """Wake the requests that follow the queues in which the applied log entry has made messages ready."""
        for effect in effects if self._waiting else ():
            self.wake(effect.queue)

    def wake(self, key: str) -> None:
        """Wake the requests that wait under the key of this queue."""
        for future in self._waiting.get(key, ()):
            wake(future)

    @contextmanager
    def watching(self, *keys: MessagePosition | str) -> Iterator[asyncio.Future[None]]:
        """Yield a future that is done when the message completes, or when one of the queues is woken.

        To miss no wake-up, check the message's state only inside the `with` block.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        for key in keys:
            self._waiting.setdefault(key, set()).add(future)
        try:
            yield future
        finally:
            future.cancel()
            for key in keys:
                futures = self._waiting[key]
                futures.discard(future)
                if not futures:
                    del self._waiting[key]

    def close(self) -> None:
        """Wake all waiting requests, because the node is shutting down."""
        for futures in self._waiting.values():
            for future in futures:
                wake(future)
