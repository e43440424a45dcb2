"""Runs a task alone before crashes use up its `max_failures`, so that it does not die of another task's crashes.

A crash counts a failure for every task that the worker held. `raftq.worker.failures.poison` has the rule, and
this module lets the `Isolation` of raftq's own worker apply it to Celery's tasks. Everything here runs in the
background thread.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Protocol

from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import RaftqError
from raftq.client.integrations import imported
from raftq.client.log import Log
from raftq.worker.failures import poison
from raftq.worker.failures.decision import DeliveryOutcome
from raftq.worker.failures.settings_cache import SettingsCache
from raftq.worker.jobs.isolation import Isolation

#: How long to wait for a suspect that was released while the other tasks finished.
_LEASE_AGAIN_SECONDS: Final = 2.0
#: How long a suspect has the worker to itself. It may be waiting for a subtask that only this worker can run.
ALONE_SECONDS = 300.0

_log = Log("raftq.celery")


class Start(Protocol):
    """Hands a task over to Celery, or returns it to its queue."""

    def __call__(self, delivery: Delivery, *, is_alone: bool = False) -> Awaitable[None]: ...


class Suspects:
    """held: the tasks that Celery has not settled, by their first receipt.
    running: the tasks that still have a lease after Celery's early ack, in the same form.
    wake: makes Celery's main loop send its acks for as long as a suspect has its turn.
    """

    def __init__(
        self,
        client: AsyncClient,
        held: Mapping[str, Delivery],
        running: Mapping[str, Delivery],
        lease_seconds: float,
        wake: Callable[[], None],
    ) -> None:
        self.client = client
        self._held = held
        self._running = running
        self._lease_seconds = lease_seconds
        self._wake = wake
        self.consumers: set[Consumer] = set()
        self._stopping = asyncio.Event()
        self._isolation = Isolation(self.consumers, self, lambda: False, self._stopping)
        self.settings: defaultdict[str, SettingsCache] = defaultdict(SettingsCache)
        self._failure_limits: dict[str, float] = {}
        self._has_settled = asyncio.Event()

    @property
    def has_turn(self) -> bool:
        """Whether a suspect is waiting for the other tasks, or is running alone."""
        return self._isolation.blocks(self.client)

    @property
    def in_hand(self) -> Mapping[str, int]:
        """With early acks, only Celery knows that a task is still running."""
        state = imported("celery.worker.state")
        return {"suspect": 1, "others": len(self._held) or (len(state.active_requests) if state else 0)}

    @asynccontextmanager
    async def consumer(self, queue: str) -> AsyncIterator[Consumer]:
        """Wait until no suspect has its turn. The next turn closes the consumer."""
        await self._isolation.until_over(self.client)
        async with self.client.queue(queue).consume(lease_seconds=self._lease_seconds) as consumer:
            self.consumers.add(consumer)
            try:
                yield consumer
            finally:
                self.consumers.discard(consumer)

    async def is_last_attempt(self, delivery: Delivery) -> bool:
        """Return whether the next failure makes the task a dead letter."""
        if delivery.failures or delivery.queue not in self._failure_limits:
            settings = await self.settings[delivery.queue].cached(self.client, delivery.queue)
            self._failure_limits[delivery.queue] = poison.failure_limit(settings)
            if self._failure_limits[delivery.queue] == 1:
                _log.warning_once(
                    f"with max_failures 1, a crash fails every task of {delivery.queue} that the worker holds: set "
                    "it to 2 or more, so that the tasks get another attempt alone"
                )
        return delivery.failures + 1 >= self._failure_limits[delivery.queue]

    async def has_become_last_attempt(self, delivery: Delivery) -> bool:
        """Like `is_last_attempt`, with the current settings: `max_failures` may have changed since the task started."""
        with suppress(RaftqError):
            settings = await self.settings[delivery.queue].read(self.client, delivery.queue)
            self._failure_limits[delivery.queue] = poison.failure_limit(settings)
            if delivery.failures + 1 >= self._failure_limits[delivery.queue]:
                del self.settings[delivery.queue]
                return True
        return False

    async def first_suspect(self, deliveries: Iterable[Delivery]) -> Delivery | None:
        for delivery in deliveries:
            if await self._isolation.treatment(_Task(self, delivery)) != "none":
                return delivery
        return None

    async def handle(self, delivery: Delivery, start: Start) -> None:
        """Start a task that has failed before. If it is a suspect, return when its turn is over."""
        await self._handle(_Task(self, delivery, start), partial(self._lease_again, delivery.queue, start))

    async def _handle(self, task: _Task, lease_again: Callable[[], Awaitable[None]] | None) -> None:
        self._wake()
        try:
            await self._isolation.handle(task, lease_again)
        except RaftqError as error:
            _log.warning("cannot return a task to %s, so it waits until its lease expires: %s", task.source, error)
            self.client.leases.release([lease_of(task.delivery)])

    async def _lease_again(self, queue: str, start: Start) -> None:
        """Run the queue's next task alone, which is the suspect unless another worker has taken it."""
        delivery = None
        async with self.client.queue(queue).consume(lease_seconds=self._lease_seconds, prefetch=0) as consumer:
            with suppress(TimeoutError):
                async with asyncio.timeout(_LEASE_AGAIN_SECONDS):
                    delivery = await anext(consumer, None)
        if delivery is not None:
            try:
                await self._handle(_Task(self, delivery, partial(start, is_alone=True)), None)
            except BaseException:
                if self.is_unclaimed(delivery):
                    self.client.leases.release([lease_of(delivery)])
                raise

    def is_unclaimed(self, delivery: Delivery) -> bool:
        """Return whether the task was neither handed over to Celery nor settled."""
        return not (delivery.settling or delivery in self._held.values() or delivery in self._running.values())

    def stop(self) -> None:
        """Stop polling for the settlement of a lone attempt, because the client may be closed next."""
        self._stopping.set()

    def on_settled(self) -> None:
        self._has_settled.set()

    async def until_lone_attempt_ends(self, delivery: Delivery) -> None:
        try:
            async with asyncio.timeout(ALONE_SECONDS):
                while lease_of(delivery).key in self._held:
                    self._wake()
                    self._has_settled.clear()
                    await self._has_settled.wait()
            if lease_of(delivery).key in self._running:  # it cannot run again, and may be waiting for a subtask
                self._isolation.resume_early()
        except TimeoutError:
            _log.warning(
                "task %s of %s has run alone for %g s: other tasks start again, since it may be waiting for one",
                delivery.id,
                delivery.queue,
                ALONE_SECONDS,
            )
            self._isolation.resume_early()


class _Task:
    """The `Work` of `Isolation`."""

    def __init__(self, suspects: Suspects, delivery: Delivery, start: Start | None = None) -> None:
        self._suspects = suspects
        self._start = start
        self.delivery = delivery
        self.client = suspects.client
        self.source = delivery.queue

    async def retries(self) -> None:
        """Celery's retries are new messages."""

    async def queue_settings(self) -> Mapping[str, Any]:
        return await self._suspects.settings[self.source].cached(self.client, self.source)

    async def run(self, after_lone_job: Callable[[], None] | None = None) -> DeliveryOutcome:
        assert self._start is not None
        if after_lone_job is None:
            await self._start(self.delivery)
        else:
            await self._start(self.delivery, is_alone=True)
            await self._suspects.until_lone_attempt_ends(self.delivery)
            after_lone_job()
        return "settled"

    async def give_up(self, reason: str) -> DeliveryOutcome:
        await self.delivery.reject(reason=reason)
        return "rejected"

    async def on_work_done(self) -> None:
        """A task has no slot before it is handed over."""
