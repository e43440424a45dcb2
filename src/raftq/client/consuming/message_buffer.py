"""`MessageBuffer`: holds the prefetched messages of a consumer, and hands them to its tasks in order."""

import asyncio
from collections.abc import Callable

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import WorkSpec

#: The consumer keeps only as many prefetched messages as its tasks have taken in this time, and releases the others.
IDLE_SECONDS = 2.0


class MessageBuffer:
    """The buffer neither leases nor releases messages. It stores no callback, which would put its owner in a cycle."""

    def __init__(self) -> None:
        #: After the iteration has ended, this holds an end marker: None after a normal close, or the error that ended
        #: the iteration.
        self._items: asyncio.Queue[Delivery | Exception | None] = asyncio.Queue()
        #: Number of tasks that wait for a message.
        self.waiting = 0
        #: Total number of messages that tasks have taken.
        self.taken = 0
        self._has_idle_timer = False

    def __len__(self) -> int:
        """Return the number of messages. An end marker counts as one, since a task needs no request to get it."""
        return self._items.qsize()

    def put(self, delivery: Delivery) -> None:
        self._items.put_nowait(delivery)

    def end(self, error: Exception | None = None) -> None:
        """End the iteration of every task after the buffered messages."""
        self._items.put_nowait(error)

    async def take(self, work: WorkSpec, on_demand: Callable[[], None]) -> Delivery | None:
        """Wait for the next delivery whose lease is not lost. At the end, return None or raise its error.

        on_demand: called before each message is removed or awaited, while the task counts as waiting.
        """
        while True:
            self.waiting += 1
            try:
                on_demand()
                item = await self._items.get() if self._items.empty() else self._items.get_nowait()
            finally:
                self.waiting -= 1

            if not isinstance(item, Delivery):
                self._items.put_nowait(item)  # put the end marker back for the next caller
                if item is not None:
                    raise item
                return None
            if lease_of(item).take(work):
                self.taken += 1
                return item

    def take_nowait(self, work: WorkSpec, on_demand: Callable[[], None]) -> Delivery | None:
        """Like `take`, but return None instead of waiting, and at the end of the iteration.

        on_demand: called after each message is removed.
        """
        while not self._items.empty():
            item = self._items.get_nowait()
            if not isinstance(item, Delivery):
                self._items.put_nowait(item)  # nothing follows the end marker, so the order is kept
                return None

            on_demand()
            if lease_of(item).take(work):
                self.taken += 1
                return item
        return None

    def peek(self) -> list[Delivery]:
        items = self._drain()
        for item in items:
            self._items.put_nowait(item)
        return [item for item in items if isinstance(item, Delivery)]

    def remove_after(self, keep_count: int) -> list[Delivery]:
        """Remove and return all messages after the first `keep_count`. An end marker stays."""
        items = self._drain()
        deliveries = [item for item in items if isinstance(item, Delivery)]
        end_markers = [item for item in items if not isinstance(item, Delivery)]
        for item in [*deliveries[:keep_count], *end_markers]:
            self._items.put_nowait(item)
        return deliveries[keep_count:]

    def close(self) -> list[Delivery]:
        """End the iteration at once, and without an error. Return the messages that no task has taken."""
        items = self._drain()
        self.end()
        return [item for item in items if isinstance(item, Delivery)]

    def start_idle_timer(self, on_timeout: Callable[[int], None]) -> None:
        """After IDLE_SECONDS, call `on_timeout` with the number of messages that tasks have taken meanwhile.

        Do nothing if a timer is already running.
        """
        if not self._has_idle_timer:
            self._has_idle_timer = True
            asyncio.get_running_loop().call_later(IDLE_SECONDS, self._end_idle_timer, on_timeout, self.taken)

    def _end_idle_timer(self, on_timeout: Callable[[int], None], taken_before: int) -> None:
        self._has_idle_timer = False
        on_timeout(self.taken - taken_before)

    def _drain(self) -> list[Delivery | Exception | None]:
        return [self._items.get_nowait() for _ in range(self._items.qsize())]
