"""Requests that wait until a message has ended. Each node wakes its own when it applies the entry."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raftq.api.state.loop_throttle import wake
from raftq.queues.features.results import CompletedRange
from raftq.queues.records import MessagePosition


class CompletionWaiters:
    def __init__(self) -> None:
        #: First place of a message -> the requests that wait for its end.
        self._waiting: dict[MessagePosition, set[asyncio.Future[None]]] = {}

    def on_completed(self, completed: Iterable[CompletedRange]) -> None:
        """The applied entry has ended these messages."""
        for (queue, priority, first), count in completed if self._waiting else ():
            for number in range(first, first + count):
                for future in self._waiting.get((queue, priority, number), ()):
                    wake(future)

    @contextmanager
    def watching(self, position: MessagePosition) -> Iterator[asyncio.Future[None]]:
        """Give a future that is done once the message has ended. Look at the message only within the block."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        futures = self._waiting.setdefault(position, set())
        futures.add(future)
        try:
            yield future
        finally:
            future.cancel()
            futures.discard(future)
            if not futures:
                self._waiting.pop(position, None)

    def close(self) -> None:
        """The node stops: answer all of them."""
        for futures in self._waiting.values():
            for future in futures:
                wake(future)
