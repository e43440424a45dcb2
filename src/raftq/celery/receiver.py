"""Receives the messages of one channel in the background thread, and settles its tasks.

An outage never reaches Celery as an error. Celery would reconnect, which releases the tasks that are still running.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from typing import Any, Final, Literal

from raftq.celery import envelope
from raftq.celery.broadcasts import Listener
from raftq.celery.broker import Broker
from raftq.client.consuming.consumer import IDLE_SECONDS, MESSAGES_MAX, Consumer
from raftq.client.consuming.delivery import LINGER_SECONDS, Delivery
from raftq.client.errors import NotFound, RaftqError
from raftq.client.log import Log, RateLimitedLog

Verb = Literal["ack", "nack", "reject", "release"]
#: The arguments of a `kombu.Message`, or the error that has ended a consumer.
Received = dict[str, Any] | Exception

#: Celery's pools for threads and gevent do not wake its main loop to ack a task. So the loop is woken at this interval
#: while the prefetch limit is reached.
_WAKE_SECONDS: Final = 0.05
#: The head start of a queue whose last task had to be released.
_HEAD_START_SECONDS: Final = 0.2
_MISSING_QUEUE_SECONDS: Final = 1.0
_FOREIGN_MESSAGE_SECONDS: Final = 60.0

_log = RateLimitedLog(Log("raftq.celery"))


class Receiver:
    """Celery's threads may use `is_full`, `set_limit` and `settle`. All else belongs to the background thread."""

    def __init__(
        self, broker: Broker, lease_seconds: float, hand_over: Callable[[str, Received], None], wake: Callable[[], None]
    ) -> None:
        self.broker, self._lease_seconds, self._hand_over, self._wake = broker, lease_seconds, hand_over, wake
        self._loop: asyncio.AbstractEventLoop | None = None
        self._limit = MESSAGES_MAX
        #: First receipt -> a task that Celery has not settled. The client extends these leases.
        self._held: dict[str, Delivery] = {}
        #: Message id -> its key in `_held`.
        self._first_receipts: dict[str, str] = {}
        self._has_room = asyncio.Event()
        self._wake_timer: asyncio.TimerHandle | None = None
        self._settlements: deque[tuple[str, Verb]] = deque()
        self._is_flush_due = False
        self._readers: dict[str, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        #: The consumers that have released a task because another queue took the room, in that order.
        self._passed_over: dict[str, None] = {}

    @property
    def is_full(self) -> bool:
        return len(self._held) >= self._limit

    def set_limit(self, prefetch_count: int) -> None:
        self._limit = prefetch_count or MESSAGES_MAX
        self._flush_after(0)

    def settle(self, receipt: str, verb: Verb) -> None:
        """Do not wait for the cluster. Settlements cross to the background thread in groups, which saves CPU time."""
        self._settlements.append((receipt, verb))
        if len(self._settlements) == (self._limit + 1) // 2:
            self._flush_after(0)
        elif not self._is_flush_due:
            self._flush_after(LINGER_SECONDS)

    def _flush_after(self, seconds: float) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._is_flush_due = True
            self._loop.call_soon_threadsafe(self._loop.call_later, seconds, self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        while self._settlements:
            receipt, verb = self._settlements.popleft()
            if (delivery := self._held.pop(receipt, None)) is not None:
                self._first_receipts.pop(delivery.id, None)
                self._spawn(_settle(delivery, verb))
        if not self.is_full:
            self._has_room.set()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._tasks.discard)
        return task

    async def start(self, tag: str, source: str | Listener) -> None:
        self._loop = asyncio.get_running_loop()
        self._readers[tag] = self._spawn(self._read(tag, source))

    async def cancel(self, tag: str) -> None:
        self._readers.pop(tag).cancel()
        self._passed_over.pop(tag, None)

    async def close(self, timeout_seconds: float) -> None:
        """Send the pending settlements, and release all other tasks."""
        for tag in list(self._readers):
            await self.cancel(tag)
        self._settlements.extend((receipt, "release") for receipt in self._held)
        self._flush()
        await asyncio.sleep(0)  # a cancelled reader may release one more task
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_seconds)

    async def _read(self, tag: str, source: str | Listener) -> None:
        try:
            if isinstance(source, Listener):
                await source.follow(partial(self._hand_over, tag))
            else:
                await self._consume(tag, source)
        except Exception as error:
            self._hand_over(tag, error)

    async def _consume(self, tag: str, queue: str) -> None:
        while True:
            try:
                async with self.broker.client.queue(queue).consume(lease_seconds=self._lease_seconds) as consumer:
                    await self._receive_tasks(tag, consumer)
            except NotFound:
                _log.warning(f"the queue {queue} was deleted: waiting until it exists again")
                await asyncio.sleep(_MISSING_QUEUE_SECONDS)

    async def _receive_tasks(self, tag: str, consumer: Consumer) -> None:
        fence = None
        while True:
            await self._wait_for_turn(tag)
            delivery = await consumer.next_of_many(self._limit - len(self._held))
            if (arguments := envelope.unpack(delivery.body, redelivered=delivery.failures > 0)) is None:
                _log.warning(f"{delivery.queue} has messages that were not sent through raftq://: move or delete them")
                reason = "not a task that Celery has sent through raftq://"
                self._spawn(_settle(delivery, "nack", delay_seconds=_FOREIGN_MESSAGE_SECONDS, reason=reason))
                continue
            if self._replace_lease(delivery):
                continue
            try:
                # A task must not overtake a revoke that precedes its lease in the Raft log. The tasks of one lease
                # have the same fence, and share one linearizable read.
                if delivery.fence != fence:
                    await self.broker.broadcasts.read_commands()
                    fence = delivery.fence
                if self.is_full:  # another queue has taken the room
                    async with asyncio.timeout(IDLE_SECONDS):
                        await self._wait_for_room()
            except BaseException as error:
                self._spawn(_settle(delivery, "release"))
                if not isinstance(error, TimeoutError):
                    raise
                self._passed_over[tag] = None
            else:
                if not delivery.lost:
                    self._held[delivery.receipt] = delivery
                    self._first_receipts[delivery.id] = delivery.receipt
                    self._hand_over(tag, arguments | {"delivery_tag": delivery.receipt})

    def _replace_lease(self, delivery: Delivery) -> bool:
        """If Celery still has this task, as after an outage, settle the new lease when that run ends."""
        receipt = self._first_receipts.get(delivery.id)
        # A cluster that was rebuilt may use an id again.
        if receipt is None or self._held[receipt].body != delivery.body:
            return False
        self._held[receipt] = delivery
        return True

    async def _wait_for_turn(self, tag: str) -> None:
        """Wait for room, so that no queue starves the others."""
        if len(self._readers) > 1:
            await asyncio.sleep(0)
        while self.is_full:
            await self._wait_for_room()
            if next(iter(self._passed_over), tag) != tag:
                await asyncio.sleep(_HEAD_START_SECONDS)
        if tag in self._passed_over:
            await asyncio.sleep(0)  # the other readers must see the entry first
            del self._passed_over[tag]

    async def _wait_for_room(self) -> None:
        while self.is_full:
            self._schedule_wake()
            self._has_room.clear()
            await self._has_room.wait()

    def _schedule_wake(self) -> None:
        if self._wake_timer is None:
            self._wake_timer = asyncio.get_running_loop().call_later(_WAKE_SECONDS, self._on_wake_timer)

    def _on_wake_timer(self) -> None:
        self._wake_timer = None
        if self.is_full:
            self._wake()
            self._schedule_wake()


async def _settle(delivery: Delivery, verb: Verb, **options: Any) -> None:
    try:
        # The block repeats an ack or a release after an outage. A lease that only may be lost is worth one attempt.
        async with nullcontext() if delivery.lost else delivery:
            await (delivery.ack_with_others() if verb == "ack" else getattr(delivery, verb)(**options))
    except RaftqError as error:
        _log.warning(f"cannot {verb} a task, so it may be delivered again: {error}")
