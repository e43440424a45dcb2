"""A concurrency limit that several handlers of a worker share, with a fair (round robin) order among their queues.

The limit has one slot for each job that may run at once. A handler acquires a slot before it leases a message. If its
queue is empty, it releases the slot and keeps long-polling the queue. So handlers with messages take turns, none
starves, and other workers can lease the messages that would otherwise wait here.

A long poll may return a message during a *stall*, when no slot becomes free for SLOT_WAIT_SECONDS. That message is
released, but its lease has counted against the queue's limits. So a queue with a limit starts a poll only when it could
get a slot, and the sooner after a stall, the shorter that poll is.

Stalls can have the same period as a rate limit, and would then waste each of its leases. So after such a release, the
queue's polls do not wait for messages, and each has a slot. The worker waits between the polls instead.
"""

import asyncio
import math
from collections import deque
from contextlib import suppress
from weakref import WeakSet

from raftq.client.consuming.consumer import Consumer, prefetcher_of
from raftq.client.consuming.delivery import Delivery

#: How long a leased message waits for the concurrency limit to allow another job, before it is released to its queue.
SLOT_WAIT_SECONDS = 0.5
#: How long a handler reserves a slot of the concurrency limit while it waits for a message. After that, its queue
#: counts as empty, and the slot is freed for other handlers.
MESSAGE_WAIT_SECONDS = 0.1
#: A poll of a queue with a limit waits for at most this fraction of the time since the last stall.
POLL_FRACTION = 0.5
#: How long a handler reserves a slot for the response to a poll that does not wait for messages.
RESPONSE_WAIT_SECONDS = 2.0


class ConcurrencyLimit:
    """A semaphore with `count` slots for running jobs. None means no limit.

    tracks_stalls: False for a semaphore whose `next` is never called, since only its polls depend on stalls.
    """

    def __init__(self, count: int | None, *, tracks_stalls: bool = True) -> None:
        self._tracks_stalls = tracks_stalls
        self.has_limit = count is not None
        self._free = math.inf if count is None else count
        #: One future for each handler that waits to start a job. Handlers that have already leased a message are at the
        #: front.
        self._waiters: deque[asyncio.Future[None]] = deque()
        #: Since when the waiters have got no slot.
        self._waiting_since = 0.0
        self._stall_ended_at = -math.inf
        self._without_long_polls: WeakSet[Consumer] = WeakSet()

    def suspend_long_polls(self, consumer: Consumer) -> None:
        """Let the consumer lease only with a slot, until it gets a message.

        With a time limit, several workers could take turns at wasting the leases.
        """
        self._without_long_polls.add(consumer)

    async def next(self, consumer: Consumer) -> tuple[Delivery, bool]:
        """Return the consumer's next message, and whether a slot of the concurrency limit was acquired for its job.

        With a limit, only one task per queue may wait here. Raises the errors of iterating over the consumer.
        """
        if not self.has_limit:
            if (delivery := consumer.next_prefetched()) is not None:
                return delivery, True  # without a limit, there is always a slot
            return await anext(consumer), False
        while (delivery := await self._next_with_slot(consumer)) is None:
            if (delivery := await self._next_without_slot(consumer)) is not None:
                return delivery, False
        if self._without_long_polls:
            self._without_long_polls.discard(consumer)
        return delivery, True

    async def _next_with_slot(self, consumer: Consumer) -> Delivery | None:
        """Acquire a slot and a message. If the queue has no message, release the slot and return None."""
        await self.acquire()
        if (delivery := consumer.next_prefetched()) is not None:  # a timer would cost more than a short job
            return delivery

        prefetcher = prefetcher_of(consumer)
        poll_seconds = self._long_poll_seconds(consumer)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(MESSAGE_WAIT_SECONDS if poll_seconds else RESPONSE_WAIT_SECONDS):
                    if prefetcher.is_limited:
                        delivery = await prefetcher.poll(anext(consumer), poll_seconds)
                    else:
                        delivery = await anext(consumer)
            return delivery
        finally:
            if delivery is None:
                self.release()

    async def _next_without_slot(self, consumer: Consumer) -> Delivery | None:
        """Wait for a message of a queue that had none. Return None if the next poll needs a slot."""
        prefetcher = prefetcher_of(consumer)
        if not prefetcher.is_limited:
            return await anext(consumer)

        while prefetcher.is_polling or (self._free > 0 and self._long_poll_seconds(consumer)):
            if (delivery := await prefetcher.poll(anext(consumer), self._long_poll_seconds(consumer))) is not None:
                return delivery

        if not self._long_poll_seconds(consumer):  # a poll that does not wait would be repeated in a tight loop
            await prefetcher.skip_poll(max(self._poll_interval_seconds(), MESSAGE_WAIT_SECONDS))
        return None

    def _long_poll_seconds(self, consumer: Consumer) -> float:
        """Return how long the consumer's next poll may wait for a message."""
        if not prefetcher_of(consumer).is_limited:
            return math.inf
        return 0.0 if consumer in self._without_long_polls else self._poll_interval_seconds()

    def _poll_interval_seconds(self) -> float:
        """Return the longest time from one poll of a queue with a limit to the next, while a slot is free."""
        seconds = (asyncio.get_running_loop().time() - self._stall_ended_at) * POLL_FRACTION
        return seconds if seconds >= MESSAGE_WAIT_SECONDS else 0.0

    async def try_acquire(self) -> bool:
        """Acquire a slot of the concurrency limit for a message that is already leased.

        Return False if none becomes free within SLOT_WAIT_SECONDS.
        """
        if self._free > 0:
            self._free -= 1
            return True
        try:
            async with asyncio.timeout(SLOT_WAIT_SECONDS):
                await self.acquire(has_message=True)
        except TimeoutError:
            return False
        return True

    async def acquire(self, *, has_message: bool = False) -> None:
        """Wait for a slot. Tasks get slots in the order of their calls, but those with a message come first."""
        if self._free > 0:
            self._free -= 1
            return
        loop = asyncio.get_running_loop()
        if self._tracks_stalls and not self._waiters:
            self._waiting_since = loop.time()
        waiter: asyncio.Future[None] = loop.create_future()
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

    @property
    def is_exceeded(self) -> bool:
        """Whether more slots are in use than the limit now allows."""
        return self._free < 0

    def remove_slot(self) -> None:
        """Lower the limit by one. If no slot is free, the next one that is released disappears."""
        self._free -= 1

    def release(self) -> None:
        """Free one slot of the concurrency limit, and hand it to the next waiting handler if there is one."""
        while self._waiters and self._free >= 0:
            waiter = self._waiters.popleft()
            if self._tracks_stalls:
                self._end_wait(waiter.get_loop().time())
            if not waiter.done():  # skip waiters that were cancelled
                waiter.set_result(None)
                return
        self._free += 1

    def _end_wait(self, now: float) -> None:
        if now - self._waiting_since >= SLOT_WAIT_SECONDS:
            self._stall_ended_at = now
        self._waiting_since = now
