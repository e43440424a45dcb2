"""`BulkQueueRun`: collects the messages of one queue into lists, and calls a bulk handler with them."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, NamedTuple

from raftq.client.consuming.consumer import Consumer, prefetcher_of
from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.lease import WorkSpec
from raftq.client.errors import RaftqError, failure_text
from raftq.client.log import Log, RateLimitedLog
from raftq.client.pauses import asks_for_group_pause, requested_pause_seconds
from raftq.client.values.writing import Dumps
from raftq.worker import failed_frames
from raftq.worker.arguments import kind_routing
from raftq.worker.bulk.crash_recovery import CrashRecovery
from raftq.worker.bulk.handler import BulkHandler, record_outcomes
from raftq.worker.bulk.held_message import HeldMessage
from raftq.worker.bulk.splitting import (
    OUTAGE_RELEASE_SECONDS,
    RetrySize,
    Splitter,
    is_last_attempt,
)
from raftq.worker.bulk.unfinished import PauseHistory, pause_for
from raftq.worker.calls import per_job_context
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.failures import circuit_breaker
from raftq.worker.failures.circuit_breaker import START_INTERVAL_SECONDS, CircuitBreaker
from raftq.worker.failures.decision import DeliveryOutcome, Unfinished
from raftq.worker.failures.poison import may_have_crashed
from raftq.worker.failures.retry_later import is_real_failure
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext
from raftq.worker.jobs.isolation import Isolation
from raftq.worker.metrics import DeliveryCounts
from raftq.worker.processes.messages import JobNotStarted
from raftq.worker.threads.thread_pool import Outcome

#: A list is full when its bodies have this size.
BODY_BYTES_MAX = 8 * 1024 * 1024
#: Number of lists that may wait for the responses to their acks while the handler works on further lists.
SETTLING_LISTS_MAX = 2
#: Minimum interval between two warnings that a list is split. Messages that fail alone are logged by `FailureLog`.
SPLIT_LOG_INTERVAL_SECONDS = 10.0

_log = Log("raftq.worker")


class RunServices(NamedTuple):
    """The parts of the worker's main loop that the queue of a bulk handler uses."""

    context: HandlerContext
    counts: DeliveryCounts
    #: The limit that the handler shares with other handlers.
    limit: ConcurrencyLimit
    isolation: Isolation
    #: Sets the queue up again if this message shows that the queue was created again. Returns whether the message may
    #: run, which it may not if the queue lacks a declared setting.
    check_settings: Callable[[Consumer, Delivery], Awaitable[bool]]
    #: Handles one message as for an ordinary handler. The second argument is `on_work_done` of `JobAttempt`.
    handle: Callable[[Delivery, Callable[[], Awaitable[None]]], Awaitable[DeliveryOutcome]]


class BulkQueueRun:
    """handlers: the list with the queue's only handler, which a notebook may replace while the worker runs.
    calls: has up to `concurrency` slots, one for each list that is being collected or handled.
    """

    def __init__(
        self, queue: str, handlers: Sequence[Handler], concurrency: int, calls: ConcurrencyLimit, services: RunServices
    ) -> None:
        assert isinstance(handlers[0], BulkHandler)
        self._queue = queue
        self._handlers = handlers
        self._use(handlers[0])
        self._services = services
        self._context = services.context
        self._calls = calls
        self._lists_max = concurrency + SETTLING_LISTS_MAX
        #: One task for each list, and one for each message.
        self._lists: set[asyncio.Task[None]] = set()
        self._messages: set[asyncio.Task[None]] = set()
        #: The tasks of the messages that keep a lock after a timeout. No list waits for them.
        self._keeping_locks: set[asyncio.Task[None]] = set()
        self._recovery = CrashRecovery()
        self._retry_size = RetrySize()
        self._pauses = PauseHistory()
        #: The queue's settings, as of the last message with failures.
        self._settings: Mapping[str, Any] = {}
        #: Number of lists that have ended in an assumed outage.
        self._outages = 0
        self._has_checked_groups = False
        self._split_logged_at = -math.inf
        self._random = Random()  # noqa: S311 - not a secret
        self._limited_log = RateLimitedLog(_log)

    def _use(self, handler: BulkHandler) -> None:
        self._handler = handler
        self._only_handler = kind_routing.HandlerList([handler])

    async def __aenter__(self) -> BulkQueueRun:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Let the lists finish. When cancelled, stop the calls before their messages are released."""
        try:
            if kind is not asyncio.CancelledError:
                await _wait_for(self._lists | self._messages)
        finally:
            try:
                await _cancel(self._lists)
            finally:
                await _cancel(self._messages)

    async def consume(self, consumer: Consumer) -> None:
        """Work on lists until the consumer is closed. Raises the errors of iterating over the consumer."""
        consumer.serve(WorkSpec(self._handler.name))  # the timeout starts with a call, not with the wait
        is_open = True
        while is_open:
            while len(self._lists) >= self._lists_max:
                await asyncio.wait(self._lists, return_when=asyncio.FIRST_COMPLETED)
            await self._calls.acquire()
            messages: list[HeldMessage] = []
            try:
                is_open = await self._collect(consumer, messages)
            except RaftqError:
                self._release(messages)
                self._calls.release()
                raise
            if messages and self._starts_recovery(last := messages[-1]):
                if self._recovery.size != 1:
                    is_open = False
                    await consumer.close()  # a lease request for many messages may be in flight
                self._recovery.start(last)
                self._release(messages[:-1])
                await _wait_for({message.task for message in messages[:-1]})
                await (self._run_suspect(last) if self._is_last(last) else self._run_in_recovery([last], consumer))
            elif self._recovery.size is not None:
                await self._run_in_recovery(messages, consumer)
            else:
                _track(asyncio.create_task(self._run_list(messages, consumer)), self._lists)

    def _is_last(self, message: HeldMessage) -> bool:
        return is_last_attempt(message, self._handler.retries, self._settings)

    def _starts_recovery(self, message: HeldMessage) -> bool:
        is_suspect = may_have_crashed(message.delivery) and self._is_last(message)
        return is_suspect or self._recovery.shows_new_crash(message)

    async def _collect(self, consumer: Consumer, messages: list[HeldMessage]) -> bool:
        """Add messages to the list until it is full or its wait is over. Return False if the consumer is closed."""
        # Wait until a call could start. Holding the slot while the list fills would block the other handlers.
        await self._services.limit.acquire()
        self._services.limit.release()
        if isinstance(self._handlers[0], BulkHandler):
            self._use(self._handlers[0])
        loop = asyncio.get_running_loop()
        size = self._recovery.size or self._handler.size
        if (breaker := self._open_breaker()) is not None:
            consumer.suspend_prefetch()
            await asyncio.sleep(max(breaker.next_start_at - loop.time(), 0.0))
            breaker.next_start_at = loop.time() + START_INTERVAL_SECONDS
            size = 1 if self._open_breaker() else size
        until = None
        body_bytes = 0
        while len(messages) < min(size, consumer.max_leased or math.inf) and body_bytes < BODY_BYTES_MAX:
            if (delivery := consumer.next_prefetched()) is None:
                if until is not None and loop.time() >= until:
                    break
                try:
                    async with asyncio.timeout_at(until):
                        delivery = await consumer.next_of_many(size - len(messages))
                except TimeoutError:
                    break
                except StopAsyncIteration:
                    return False
            message = HeldMessage(delivery, self._services.counts, loop)
            _track(message.task, self._messages)
            if not await self._services.check_settings(consumer, delivery):
                self._release([message])
                return False
            if message.failures:
                self._settings = await self._handler.settings.cached(self._context.client, self._queue)
            if self._accepts(message):
                messages.append(message)
                body_bytes += message.body_bytes
                if message.failures and self._starts_recovery(message):
                    break
                if until is None:
                    until = loop.time() + self._handler.wait_seconds
                    await self._warn_of_waiting_groups()
        return True

    def _accepts(self, message: HeldMessage) -> bool:
        """Return whether the handler can take the message. If not, settle the message alone."""
        handler = self._handler
        delivery = message.delivery
        if message.failures and (breaker := self._breaker()) is not None and breaker.postpones(delivery):
            self._release([message], circuit_breaker.postpone_seconds(self._settings))
            return False
        try:
            kind_routing.select_handler(self._queue, self._only_handler, delivery)
            handler.parameters.body(delivery)
        except Exception as error:  # Rejected, or an error of the program's own validators
            message.settle(partial(handler.settler.fail, delivery, error, self._context))
        else:
            return True
        return False

    async def _warn_of_waiting_groups(self) -> None:
        if self._handler.wait_seconds and not self._has_checked_groups:
            self._has_checked_groups = True
            with suppress(RaftqError):
                if (await self._context.client.queue_settings(self._queue)).get("max_leased_per_group") == 1:
                    _log.warning(
                        "%s has wait_seconds=%g, and %s has max_leased_per_group=1. Unless there are enough groups to "
                        "fill a list, each group advances by one message per wait: set wait_seconds=0",
                        self._handler.name,
                        self._handler.wait_seconds,
                        self._queue,
                    )

    async def _run_in_recovery(self, messages: list[HeldMessage], consumer: Consumer) -> None:
        await _wait_for(self._lists)
        _track(asyncio.create_task(self._run_list(messages, consumer)), self._lists)
        await _wait_for(self._lists)
        self._recovery.after_list(messages, self._handler.size)

    async def _run_suspect(self, message: HeldMessage) -> None:
        """Pass the last attempt of a message that may crash the worker to the main loop, which isolates it."""

        async def on_work_done() -> None:
            if message.keeps_lock and not keeps_lock.done():
                keeps_lock.set_result(None)

        keeps_lock: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        has_slot = await self._acquire_slot()
        try:
            if has_slot and self._may_call():
                message.restore_body()
                message.settle(partial(self._services.handle, message.delivery, on_work_done))
            self._release([message])
            await asyncio.wait([message.task, keeps_lock], return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._calls.release()
            if has_slot:
                self._services.limit.release()

    async def _acquire_slot(self) -> bool:
        """Wait for a slot of the shared limit. Return False if an isolation begins, which waits for these messages,
        if the handler has no process, or if the worker's capacity has fallen.
        """
        while not self._services.isolation.blocks(self._context.client) and not self._cannot_start_process():
            if self._calls.is_exceeded:
                return False
            if await self._services.limit.try_acquire():
                return True
        return False

    async def _run_list(self, messages: list[HeldMessage], consumer: Consumer) -> None:
        try:
            if not await self._acquire_slot():
                return
            try:
                with per_job_context.error_scope():
                    idle_seconds = await self._call_until_settled(messages, consumer)
            finally:
                self._services.limit.release()
            if idle_seconds is not None:
                await _wait_for({message.task for message in messages} - self._keeping_locks)
                consumer.release_prefetched()
                await asyncio.sleep(idle_seconds)
        finally:
            self._release(messages)
            self._calls.release()
        await _wait_for({message.task for message in messages} - self._keeping_locks)

    async def _call_until_settled(self, messages: list[HeldMessage], consumer: Consumer) -> float | None:
        """Start a settlement for each message.

        Return how long after these settlements the next list may be collected, or None if it need not wait for them.
        """
        splitter = Splitter(messages, HeldMessage.is_open, self._random, self._retry_size, self._is_last, self._pauses)
        is_paused = False
        idle_seconds = None
        while self._may_call() and (call := splitter.next_call()):
            now = asyncio.get_running_loop().time()
            if any(message.lease.may_be_obsolete(now) for message in call):
                prefetcher = prefetcher_of(consumer)
                await prefetcher.drop_obsolete([message.delivery for message in (*call, *splitter.remaining())])
                if not (call := [message for message in call if message.is_open()]):
                    continue
            if self._handler.work.timeout_seconds is not None:
                # If the call blocks this process, the leases of the waiting messages must end at its timeout too.
                for message in (*call, *splitter.remaining()):
                    message.lease.take(self._handler.work)
            pauses = await self._call(call, splitter)
            if pauses is None:
                self._free_failed_call()
                pauses = []
            await self._wait_for_process()
            if is_paused := not all(asks_for_group_pause(error) for _, error in pauses):
                break
            if groups := {group for group, _ in pauses}:
                self._release([message for message in splitter.remaining() if message.group in groups])
                idle_seconds = 0.0
            if self._open_breaker() is not None:
                self._release(splitter.remaining(), OUTAGE_RELEASE_SECONDS)
        if self._may_call() and not is_paused and (remaining := splitter.remaining()):
            self._limited_log.warning(
                f"{self._handler.name} fails with every message, so an outage is likely. The other messages of its "
                f"list return to {self._queue} without using up a retry"
            )
            self._release(remaining, OUTAGE_RELEASE_SECONDS)
            # Wait for the released messages. Otherwise the failed ones would return first, and use up their retries.
            # But look behind every other full list, in case it was only a long run of bad messages.
            self._outages += 1
            looks_behind = len(messages) == self._handler.size and self._outages % 2
            if not looks_behind and not all(message.failures for message in remaining):
                idle_seconds = OUTAGE_RELEASE_SECONDS
        self._release(messages)
        return 0.0 if is_paused else idle_seconds

    async def _call(
        self, call: list[HeldMessage], splitter: Splitter[HeldMessage]
    ) -> list[tuple[str | None, BaseException]] | None:
        """Make one call, and settle the messages that need no other.

        Return its pauses, each with its group, or None if the call has failed and its messages are split.
        """
        handler = self._handler
        context = self._context
        breaker = self._breaker()
        deliveries = [message.delivery for message in call]
        for message in call:
            message.restore_body()
            if breaker is not None:
                breaker.before_job(message.delivery)
        outcomes, error, is_abandoned = await handler.attempt(deliveries, context)
        if isinstance(error, JobNotStarted):
            self._release([*call, *splitter.remaining()])
            return []
        if is_abandoned:
            for message in call:
                if message.keeps_lock:
                    _track(message.task, self._keeping_locks)

        if error is None:
            splitter.on_return(call, has_success=any(outcome.error is None for outcome in outcomes))
            self._pauses.after_call(handler.name, deliveries, outcomes)
        elif not is_abandoned and splitter.split_by_group(call, error):
            return None
        elif requested_pause_seconds(error) or splitter.on_raise(call) or is_abandoned:
            outcomes = [Outcome(error=error)] * len(call)
        else:
            if (now := asyncio.get_running_loop().time()) >= self._split_logged_at + SPLIT_LOG_INTERVAL_SECONDS:
                self._split_logged_at = now
                _log.warning(
                    "%s failed with %d messages, which are split: %s", handler.name, len(call), failure_text(error)
                )
            return None
        return self._settle(call, outcomes, record_outcomes(breaker, deliveries, outcomes, handler.retries))

    def _free_failed_call(self) -> None:
        """The parts of a split list run at once, and need the memory that the failed call still holds."""
        if not self._handler.runs_in_process(self._context):
            failed_frames.collector.collect_now_or_soon()

    def _settle(
        self, call: list[HeldMessage], outcomes: Sequence[Outcome], are_outages: list[bool]
    ) -> list[tuple[str | None, BaseException]]:
        handler = self._handler
        pauses = [
            (message.group, error)
            for message, (_, error) in zip(call, outcomes, strict=True)
            if error is not None and requested_pause_seconds(error)
        ]
        dumps: Dumps = {}
        for message, own, is_outage in zip(call, outcomes, are_outages, strict=True):
            if is_real_failure(own.error) and not handler.runs_in_process(self._context):
                message.task.add_done_callback(_collect_soon)

            outcome = own
            if isinstance(own.error, Unfinished):
                outcome = Outcome(error=pause_for(message.group, pauses))
                if outcome.error is None or not message.is_open():
                    self._release([message])
                    continue
            retries = handler.retries_in_call(len(call), message.delivery)
            settle = partial(handler.settler.settle, message.delivery, outcome, retries, self._context)
            message.settle(partial(settle, _do_nothing, is_outage, dumps))
        return pauses

    def _may_call(self) -> bool:
        processes = self._context.processes
        # A process that has crashed is not replaced if the worker is stopping, and its replacement may fail to start.
        lacks_process = processes is not None and processes.has(self._handler) and not processes.has_free
        return not self._services.isolation.blocks(self._context.client) and not lacks_process

    def _cannot_start_process(self) -> bool:
        processes = self._context.processes
        return processes is not None and processes.has(self._handler) and processes.is_broken

    async def _wait_for_process(self) -> None:
        if self._context.processes is not None and self._context.processes.has(self._handler):
            await self._context.processes.wait_for_free()

    def _breaker(self) -> CircuitBreaker | None:
        if not (seconds := self._handler.retries.circuit_breaker_seconds):
            return None
        breaker = self._context.breakers.get(self._handler, self._queue, self._handler.name, seconds)
        breaker.paces_queue = True
        return breaker

    def _open_breaker(self) -> CircuitBreaker | None:
        breaker = self._breaker()
        return breaker if breaker is not None and breaker.state() == "open" else None

    def _release(self, messages: Sequence[HeldMessage], delay_seconds: float | None = None) -> None:
        """Release the messages that have no settlement yet."""
        for message in messages:
            message.settle(partial(_release, message.delivery, delay_seconds))


async def _release(delivery: Delivery, delay_seconds: float | None) -> DeliveryOutcome:
    if delivery.settling:
        return "settled"
    await circuit_breaker.release(delivery, delay_seconds)
    return "released"


def _collect_soon(_settlement: asyncio.Task[None]) -> None:
    failed_frames.collector.collect_soon()


async def _do_nothing() -> None: ...


def _track(task: asyncio.Task[None], tasks: set[asyncio.Task[None]]) -> None:
    tasks.add(task)
    task.add_done_callback(tasks.discard)


async def _wait_for(tasks: set[asyncio.Task[Any]]) -> None:
    if tasks:
        await asyncio.wait(tasks)


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await _wait_for(tasks)
