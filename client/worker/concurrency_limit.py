"""`ConcurrencyLimit`: limits the number of messages that several handlers work on at once.

A handler takes a place before it leases a message. If its queue is empty, it gives the place back and goes on waiting
at the queue. So handlers with messages take turns, none starves, and other workers can lease the messages that wait.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque

from raftq.client.consumer import Consumer
from raftq.client.delivery import Delivery

#: How long a leased message waits for a place, before it returns to its queue.
SLOT_WAIT_SECONDS = 0.5
#: How long a place waits for the message of the handler whose turn it is. After that, its queue counts as empty.
MESSAGE_WAIT_SECONDS = 0.1


class ConcurrencyLimit:
    """count: None means no limit."""

    def __init__(self, count: int | None) -> None:
        self.has_limit = count is not None
        self._free = math.inf if count is None else count
        #: Handlers that wait for a place. Those with a message come first.
        self._waiters: deque[asyncio.Future[None]] = deque()

    async def next(self, consumer: Consumer) -> tuple[Delivery, bool]:
        """Return the next message, and whether it has a place. With a limit, only one task may wait at each queue.
        Raises like the iteration over the consumer."""
        if self.has_limit:
            await self._acquire()
            try:
                async with asyncio.timeout(MESSAGE_WAIT_SECONDS):
                    return await anext(consumer), True
            except TimeoutError:
                self.release()
            except BaseException:
                self.release()
                raise
        return await anext(consumer), False

    async def try_acquire(self) -> bool:
        """Take a place for a message. Return False if there is none for a while."""
        try:
            async with asyncio.timeout(None if self._free else SLOT_WAIT_SECONDS):
                await self._acquire(has_message=True)
        except TimeoutError:
            return False
        return True

    async def _acquire(self, *, has_message: bool = False) -> None:
        if self._free:
            self._free -= 1
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if has_message:
            self._waiters.appendleft(waiter)
        else:
            self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Give the place to the next handler."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():  # else it was cancelled
                waiter.set_result(None)
                return
        self._free += 1
