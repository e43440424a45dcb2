"""`MessageBuffer`: holds the prefetched messages of a consumer, and hands them to its tasks in order."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import WorkSpec

#: The consumer keeps only as many prefetched messages as its tasks have taken in this time, and releases the others.
IDLE_SECONDS = 2.0


class MessageBuffer:
    """The buffer neither leases nor releases messages. It stores no callback, which would put its owner in a cycle.

    It is no `asyncio.Queue`, which would check a size limit and count unfinished work for each message.
    """

    def __init__(self) -> None:
        #: After the iteration has ended, this holds an end marker: None after a normal close, or the error that ended
        #: the iteration.
        self._items: deque[Delivery | Exception | None] = deque()
        #: One future for each task that no item has woken yet, in the order of their calls.
        self._sleepers: deque[asyncio.Future[None]] = deque()
        #: Number of tasks that wait for a message.
        self.waiting = 0
        #: Total number of messages that tasks have taken.
        self.taken = 0
        self._has_idle_timer = False

    def __len__(self) -> int:
        """Return the number of messages. An end marker counts as one, since a task needs no request to get it."""
        return len(self._items)

    def put(self, delivery: Delivery) -> None:
        self._items.append(delivery)
        self._wake_next()

    def end(self, error: Exception | None = None) -> None:
        """End the iteration of every task after the buffered messages."""
        self._items.append(error)
        self._wake_next()

    async def take(self, work: WorkSpec, on_demand: Callable[[], None]) -> Delivery | None:
        """Wait for the next delivery whose lease is not lost. At the end, return None or raise its error.

        on_demand: called before each message is removed or awaited, while the task counts as waiting.
        """
        while True:
            self.waiting += 1
            try:
                on_demand()
                while not self._items:
                    await self._sleep()
            finally:
                self.waiting -= 1

            item = self._items.popleft()
            if not isinstance(item, Delivery):
                self.end(item)  # put the end marker back for the next caller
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
        while self._items:
            item = self._items.popleft()
            if not isinstance(item, Delivery):
                self.end(item)  # nothing follows the end marker, so the order is kept
                return None

            on_demand()
            if lease_of(item).take(work):
                self.taken += 1
                return item
        return None

    def peek(self) -> list[Delivery]:
        return [item for item in self._items if isinstance(item, Delivery)]

    def remove_after(self, keep_count: int) -> list[Delivery]:
        """Remove and return all messages after the first `keep_count`. An end marker stays."""
        deliveries = self.peek()
        end_markers = [item for item in self._items if not isinstance(item, Delivery)]
        self._items = deque([*deliveries[:keep_count], *end_markers])
        return deliveries[keep_count:]

    def close(self) -> list[Delivery]:
        """End the iteration at once, and without an error. Return the messages that no task has taken."""
        deliveries = self.peek()
        self._items.clear()
        self.end()
        return deliveries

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

    async def _sleep(self) -> None:
        """Wait until an item is added. Another task may take that item first."""
        sleeper: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sleepers.append(sleeper)
        try:
            await sleeper
        except BaseException:
            sleeper.cancel()
            with suppress(ValueError):  # `_wake_next` has removed the future
                self._sleepers.remove(sleeper)
            if self._items and not sleeper.cancelled():  # this task was woken for an item that it will not take
                self._wake_next()
            raise

    def _wake_next(self) -> None:
        while self._sleepers:
            sleeper = self._sleepers.popleft()
            if not sleeper.cancelled():
                sleeper.set_result(None)
                return
