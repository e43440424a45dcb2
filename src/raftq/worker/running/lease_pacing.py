"""Slows down the leases of a queue while the circuit breaker of its only handler is open.

The messages then wait in the queue, where healthy workers can get them. A queue with several handlers is not paced,
since that would also hold up the healthy handlers: see `CircuitBreaker.admit`.
"""

import asyncio
from collections.abc import Sequence

from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.failures.circuit_breaker import START_INTERVAL_SECONDS, CircuitBreaker, CircuitBreakers
from raftq.worker.jobs.handler import Handler


class LeasePacer:
    def __init__(
        self,
        queue: str,
        handlers: Sequence[Handler],
        breakers: CircuitBreakers,
        limit: ConcurrencyLimit,
        stopping: asyncio.Event,
    ) -> None:
        self._queue = queue
        self._handlers = handlers
        self._breakers = breakers
        self._limit = limit
        self._stopping = stopping
        #: While the circuit breaker is open, this lock lets only one task at a time wait for the next message.
        self._lock = asyncio.Lock()

    async def next(self, consumer: Consumer) -> tuple[Delivery, bool]:
        """Return the next message like `ConcurrencyLimit.next`, but first wait until the circuit breaker allows another
        job.

        That wait does not count against the worker's concurrency limit.
        """
        breaker = self._breaker()
        if breaker is not None and self._is_paced(breaker):
            async with self._lock:
                now = asyncio.get_running_loop().time()
                start_at = max(now, breaker.next_start_at)
                if self._is_paced(breaker):
                    await asyncio.sleep(start_at - now)
                if self._is_paced(breaker):
                    consumer.suspend_prefetch()
                    found = await self._limit.next(consumer)
                    breaker.next_start_at = start_at + START_INTERVAL_SECONDS
                    return found
        consumer.resume_prefetch()
        return await self._limit.next(consumer)

    def _is_paced(self, breaker: CircuitBreaker) -> bool:
        return breaker.state() == "open" and not self._stopping.is_set()

    def _breaker(self) -> CircuitBreaker | None:
        """Return the circuit breaker of the queue's only handler, or None if it has none or the queue has several
        handlers.

        The result is not cached, since a notebook can replace or add handlers while the worker runs.
        """
        handler = self._handlers[0]
        if not (seconds := handler.retries.circuit_breaker_seconds):
            return None
        breaker = self._breakers.get(handler, self._queue, handler.name, seconds)
        breaker.paces_queue = len(self._handlers) == 1
        return breaker if breaker.paces_queue else None
