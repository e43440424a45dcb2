"""Renews and settles all leases that a client holds. One background task extends them in bulk.

The cluster counts a lease from when it handles the request. The client counts from when it SENT the request, which is
earlier. So the client never works on a message that another program may already have, even if a response was slow. A
lease that is garbage collected with its delivery is no longer extended, and expires.

Deadlines are in event loop time, which leaves out a suspension of the machine. `check_suspension` makes up for that.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import Any
from weakref import WeakSet, ref

import msgspec

from raftq.client.connection.http.traffic import LeaseBudget
from raftq.client.consuming.cancellation_watch import CancellationWatch, Poll
from raftq.client.consuming.lease import CANCELLED, Lease, WorkSpec
from raftq.client.consuming.settlements import REPEAT_PAUSE_SECONDS, Action, Settle, Settlements, Verb, split_result
from raftq.client.consuming.suspension import suspended_seconds
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.errors import OutcomeUnknown, RaftqError, Unavailable
from raftq.client.lease_guard.guard import GuardSlot, LeaseGuard
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import Transacted

#: Leases are checked CHECKS_PER_LEASE times per duration of the shortest lease. With 6 checks, a lease is extended when
#: less than EXTEND_AT sixths of its duration remain, and counts as lost when less than one sixth remains.
CHECKS_PER_LEASE = 6
EXTEND_AT = 4.5
#: While this process is blocked, the lease guard extends its leases. For a prefetched message that no task has
#: started, the guard gives up after this many lease durations.
PREFETCHED_LEASES_MAX = 10
#: Suffix of the error message about a lost lease.
LOST_LEASE_SUFFIX = "; another program may have it"
#: How long `close` waits for the cluster to confirm pending releases and other settlements.
CLOSE_SECONDS = 5.0
#: A smaller difference between the clocks with and without suspensions is an error of measurement.
SUSPENSION_SECONDS_MIN = 0.01
#: A cancelled job keeps its lease for at most this long, in case its thread hangs.
CANCELLED_SECONDS_MAX = 600.0
#: Why the leases of a cluster are lost when the client leaves it.
CLUSTER_LEFT = "its lease is from a cluster that the client has left"

_logger = Log("raftq.client")
_log = RateLimitedLog(_logger)


class Leases:
    """Tracks the leases that a client holds, extends them, and sends their acks, nacks, releases and rejects.

    settle: sends one bulk request for `Settlements`.
    transact: `AsyncClient.transact`, for messages that are acked in a transaction.
    results: reads the results of a batch.
    start_guard: starts the lease guard. Called before the program gets its first message.
    coding: the client's payload codec.
    poll_cancellations: waits for notices of cancellations. Without it, only renewals find them.
    """

    def __init__(
        self,
        settle: Settle,
        transact: Callable[..., Awaitable[Transacted]],
        results: Callable[[str], Awaitable[list[Any]]],
        start_guard: Callable[[], LeaseGuard | None],
        coding: PayloadCodec = PayloadCodec(),  # noqa: B008 - it never changes
        poll_cancellations: Poll | None = None,
    ) -> None:
        self.transact = transact
        self.results = results
        self.coding = coding
        self._settlements = Settlements(settle)
        #: Queue -> the most messages to ask for, after a late response. It outlives consumers, which a worker replaces.
        self.request_sizes: dict[str, int] = {}
        #: Queue and lease duration -> the most bytes to ask for. It outlives consumers too.
        self.budgets: dict[tuple[str, float], LeaseBudget] = {}
        self.take_acks = self._settlements.take_acks
        self._held: WeakSet[Lease] = WeakSet()
        #: The callback that closes a running consumer -> its queue.
        self.close_consumers: dict[Callable[[], Awaitable[None]], str] = {}
        self._watch: CancellationWatch | None = None
        if poll_cancellations is not None:
            self._watch = CancellationWatch(poll_cancellations, self._held, self.close_consumers.values(), self.extend)
        #: The event loop of the leases, cached because `asyncio.get_running_loop` is slow.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._renewal_task: asyncio.Task[None] | None = None
        #: Length of the shortest lease that the renewal task currently covers.
        self._shortest_seconds = math.inf
        self._extending: asyncio.Task[None] | None = None
        #: How long the event loop was blocked before the last renewal check.
        self._blocked_seconds = 0.0
        #: Queues for which the warning about an unsettled message has been logged.
        self._warned_queues: set[str] = set()
        self._is_closing = False
        self.is_closed = False
        self._process = os.getpid()
        self._start_guard: Callable[[], LeaseGuard | None] | None = start_guard
        #: Code that may run in another thread reads this only once, since `stop_guard` can reset it at any time.
        self._guard: LeaseGuard | None = None
        #: Add this to event loop time to get `time.monotonic()`, the clock of the lease guard.
        self._clock_offset_seconds = 0.0
        #: Name and timeout of the job that is working on each lease, keyed by the lease's record in the memory shared
        #: with the lease guard. Used to log which jobs blocked this process.
        self._work: dict[GuardSlot, WorkSpec] = {}
        #: Number of lease requests in flight that `guard_request` has registered with the lease guard.
        self._pending_requests = 0
        #: The progress reports that have no response yet.
        self._reports: dict[Lease, asyncio.Future[str]] = {}
        #: The receipts whose settlement in the background has no response yet.
        self._unanswered: set[str] = set()
        #: The releases that began with a lease's `before_return`.
        self._hooked_releases: set[asyncio.Task[str]] = set()
        #: The suspensions that the deadlines take into account, and the event loop time when the last one was noticed.
        self._suspended_seconds = max(suspended_seconds(), suspended_seconds())
        self._resumed_at = -math.inf

    def check_suspension(self) -> float:
        """If the machine was suspended, shorten all leases by that time, and mark those as lost that have expired.

        Return the total time of all suspensions. The difference of two such values is missing in the event loop's time.
        """
        if (seconds := suspended_seconds() - self._suspended_seconds) >= SUSPENSION_SECONDS_MIN:
            self._sync_with_guard()
            self._suspended_seconds += seconds
            self._resumed_at = asyncio.get_running_loop().time()
            for lease in list(self._held):
                lease.after_suspension(seconds)
                if lease.until <= self._resumed_at and not lease.is_settling and not lease.is_unstoppable:
                    why = f"its lease has expired while this machine was suspended for {seconds:.0f} s"
                    self._lose(lease, why + LOST_LEASE_SUFFIX)
                    # The nodes may have slept too. Then the lease is still valid, and its expiry would be a failure.
                    self._release_at(self._resumed_at + lease.seconds / CHECKS_PER_LEASE, lease)
        return self._suspended_seconds

    def on_cluster_change(self) -> None:
        """Give up all leases, before the lease guard learns of the new cluster and extends their receipts there."""
        for lease in list(self._held):
            if lease.is_settling:
                self.drop(lease)
            else:
                self._lose(lease, CLUSTER_LEFT + LOST_LEASE_SUFFIX)
        if self._watch is not None:
            self._watch.stop()
        if self._guard is not None:
            self._guard.heartbeat()

    def hold(self, leases: Sequence[Lease]) -> None:
        """Extend these leases from now on, until `drop`."""
        self.loop = asyncio.get_running_loop()
        if leases and self._start_guard is not None:
            self._guard = self._start_guard()
            self._start_guard = None
            self._clock_offset_seconds = monotonic() - self.loop.time()
        if self._guard is not None:
            self._guard.leases.heartbeat()
            for lease in leases:
                until = lease.until + self._clock_offset_seconds
                limit = until + PREFETCHED_LEASES_MAX * lease.seconds
                lease.guard_slot = self._guard.add(f"{lease.queue} {lease.receipt}", lease.seconds, until, limit)
        self._held.update(leases)
        if leases and self._watch is not None and not self._is_closing:
            self._watch.start(self.loop)
        self._ensure_renewal_task(min((lease.seconds for lease in leases), default=math.inf))

    def _ensure_renewal_task(self, shortest: float) -> None:
        """Start or restart the renewal task if it does not yet check often enough for leases of `shortest` seconds."""
        if shortest < self._shortest_seconds:
            if self._renewal_task is not None:
                self._renewal_task.cancel()
            self._shortest_seconds = shortest
            self._renewal_task = asyncio.create_task(self._renewal_loop(shortest))

    def take(self, lease: Lease, work: WorkSpec) -> bool:
        """Called when the message is handed to the program. Return False if its lease has expired."""
        self.check_suspension()
        now = asyncio.get_running_loop().time()
        if lease.until <= now:
            self._sync_with_guard()
            if lease.until <= now:  # the lease guard has not extended it either
                self._lose(lease, f"its lease has expired{self.cause()}{LOST_LEASE_SUFFIX}")
                return False

        if lease.guard_slot is not None and self._guard is not None:
            limit = 0.0 if work.timeout_seconds is None else now + self._clock_offset_seconds + work.timeout_seconds
            self._guard.leases.set_limit(lease.guard_slot, limit)
            self._work[lease.guard_slot] = work
        return True

    def finish(self, lease: Lease) -> None:
        """Keep the lease alive past the job's timeout, now that the job has returned. May be called in any thread.

        While this process is blocked, the lease guard extends the lease, but normally only until the job's timeout.
        This method clears that limit (0.0), because other work may block this process before the finished job is acked.
        """
        guard = self._guard
        if (slot := lease.guard_slot) is not None and guard is not None:
            guard.leases.set_limit(slot, 0.0)

    def limit_guard(self, lease: Lease, seconds: float) -> None:
        """If this process is blocked, have the lease guard extend the lease for at most this long from now.

        May be called in any thread.
        """
        guard = self._guard
        if (slot := lease.guard_slot) is not None and guard is not None:
            guard.leases.set_limit(slot, monotonic() + seconds)

    @contextmanager
    def guard_request(self, queue: str, sent_at: float, request: Mapping[str, Any]) -> Iterator[None]:
        """Register a pending lease request with the lease guard.

        If this process is blocked and cannot read the response, the guard releases the leased messages.
        """
        if self._guard is None:
            yield
            return
        lease_seconds = request["lease_seconds"]
        text = f"{queue} {msgspec.json.encode(request).decode()}"
        slot = self._guard.add(text, lease_seconds, sent_at + self._clock_offset_seconds + lease_seconds, 0.0)
        self._pending_requests += 1
        self._ensure_renewal_task(lease_seconds)
        try:
            yield
        finally:
            self._pending_requests -= 1
            if slot is not None:
                self._free_slot(slot)

    def drop(self, lease: Lease) -> None:
        """Stop extending the lease."""
        self._held.discard(lease)
        if lease.guard_slot is not None:
            self._free_slot(lease.guard_slot)
            lease.guard_slot = None

    def abandon(self, slot: GuardSlot) -> None:
        """Tell the lease guard to forget a lease that was garbage collected.

        May be called in any thread. Does nothing in a forked child, which would otherwise change its parent's shared
        memory.
        """
        if os.getpid() == self._process:
            self._free_slot(slot)

    def _free_slot(self, slot: GuardSlot) -> None:
        """Remove a lease from the memory shared with the lease guard."""
        self._work.pop(slot, None)
        if (guard := self._guard) is not None:
            guard.leases.remove(slot)

    def report_unsettled(self, queue: str, message: str) -> None:
        """Warn that the program has dropped a message without settling it. Any thread may call this."""
        if self.loop is not None:
            with suppress(RuntimeError):  # the event loop is already closed
                self.loop.call_soon_threadsafe(self._warn_of_unsettled, queue, message)

    def _warn_of_unsettled(self, queue: str, message: str) -> None:
        if queue not in self._warned_queues and not self._is_closing:
            self._warned_queues.add(queue)
            _logger.warning(
                "message %s of %s was neither acked nor nacked, so it will be delivered again: put its work into "
                "`with message:` (in a coroutine `async with message:`), or call its ack()",
                message,
                queue,
            )

    def held_count(self) -> int:
        """Return the number of messages that are prefetched, running, or not settled yet."""
        return len(self._held)

    def settle(
        self, lease: Lease, verb: Verb, options: Mapping[str, Any], linger_seconds: float = 0.0
    ) -> asyncio.Future[str]:
        """Send an ack, nack, release or reject. Return a future of its status: `done`, or `gone` if the lease had
        already ended. The future may raise RaftqError.

        The lease is still extended until `drop` is called.
        """
        fields, result = split_result(options)
        action = Action(lease.queue, verb, fields, linger_seconds, lease.cluster)
        return self._settlements.settle(action, lease.receipt, result)

    def release(self, leases: Iterable[Lease], delay_seconds: float | None = None) -> list[asyncio.Future[str]]:
        """Release the messages to their queues. If no node responds, keep trying in the background.

        Only `close` needs to await the returned futures.
        """
        futures = []
        options = () if delay_seconds is None else (("delay_seconds", delay_seconds),)
        for lease in leases:
            self.drop(lease)
            action = Action(lease.queue, "release", options, cluster=lease.cluster)
            futures.append(self._release(lease, action))
        return futures

    def _release(self, lease: Lease, action: Action) -> asyncio.Future[str]:
        if lease.before_return is None:
            return self._settle_persistently(action, lease.receipt)

        task = asyncio.create_task(self._release_after(lease.before_return, action, lease.receipt))
        self._hooked_releases.add(task)
        task.add_done_callback(self._on_hooked_release)
        return task

    async def _release_after(self, hook: Callable[[], Awaitable[None]], action: Action, receipt: str) -> str:
        await hook()
        return await self._settle_persistently(action, receipt)

    def _on_hooked_release(self, task: asyncio.Task[str]) -> None:
        self._hooked_releases.discard(task)
        if not task.cancelled():
            task.exception()  # as with other releases, nobody has to await the error

    def is_held(self, lease: Lease) -> bool:
        """Return whether the client still extends the lease."""
        return lease in self._held

    def is_pending(self, lease: Lease) -> bool:
        """Return whether the client still extends the lease, or still tries to settle it."""
        return lease in self._held or lease.receipt in self._unanswered

    def settle_after_outage(self, action: Action, receipt: str, result: bytes = b"") -> None:
        """Repeat a settlement in the background, until a node responds or the client is closed.

        Lease time stands still while the cluster is halted or has no leader. So the lease may still be valid then, and
        its expiry would count as the crash of a worker.
        """
        if not self._is_closing:
            self._settle_persistently(action, receipt, result)

    def _settle_persistently(self, action: Action, receipt: str, result: bytes = b"") -> asyncio.Future[str]:
        """Return the future of the first request."""

        def retry(future: asyncio.Future[str]) -> None:
            if not future.cancelled() and isinstance(future.exception(), Unavailable | OutcomeUnknown):
                future.get_loop().call_later(REPEAT_PAUSE_SECONDS, self.settle_after_outage, action, receipt, result)
            else:
                self._unanswered.discard(receipt)

        self._unanswered.add(receipt)
        first = self._settlements.settle(action, receipt, result)
        first.add_done_callback(retry)
        return first

    async def extend(self, leases: Sequence[Lease], progress: bytes | None = None) -> None:
        """Extend the leases now, optionally with a progress report in msgpack.

        Raises RaftqError if no node responds.
        """
        # A report is sent even if its caller is cancelled, and must not overwrite a later report.
        if progress is not None and (earlier := [self._reports[one] for one in leases if one in self._reports]):
            await asyncio.wait(earlier)
        suspended_before = self.check_suspension()
        sent = asyncio.get_running_loop().time()
        report = () if progress is None else (("progress", progress),)
        futures = []
        failures = []
        for lease in leases:
            options = (("lease_seconds", lease.seconds), *report)
            action = Action(lease.queue, "extend", options, cluster=lease.cluster)
            futures.append(self._settlements.settle(action, lease.receipt))
        if progress is not None:
            for lease, future in zip(leases, futures, strict=True):
                self._reports[lease] = future
                future.add_done_callback(partial(self._reports.pop, lease))
            await asyncio.wait(futures)  # unlike a plain `await`, a cancelled wait leaves the futures pending
        for lease, future in zip(leases, futures, strict=True):
            try:
                status = await future
            except RaftqError as error:  # for example, a deleted queue: still process the other leases
                failures.append(error)
                continue
            if status in ("done", "cancelled"):
                missed_seconds = self.check_suspension() - suspended_before
                lease.until = sent - missed_seconds + lease.seconds
                if lease.guard_slot is not None and self._guard is not None:
                    self._guard.leases.extend(lease.guard_slot, lease.until + self._clock_offset_seconds)
            elif not lease.is_settling:
                self._lose(lease, f"its lease has expired or was ended{LOST_LEASE_SUFFIX}")

            if status == "cancelled" and not lease.is_settling and not lease.is_cancelled:
                self._on_cancelled(lease)
        if failures:
            raise failures[0]

    def _on_cancelled(self, lease: Lease) -> None:
        """Keep the lease of a job that has started, so that no job of its group starts beside it."""
        loop = asyncio.get_running_loop()
        if lease.on_cancelled(loop.time()):
            loop.call_later(CANCELLED_SECONDS_MAX, self._abandon_cancelled, ref(lease))
        else:
            self._lose(lease, CANCELLED)
            self.release([lease])

    def _abandon_cancelled(self, reference: ref[Lease]) -> None:
        lease = reference()
        if lease is not None and lease in self._held and not lease.is_settling:
            _logger.error(
                "%s of %s still runs %g s after its cancellation, so it is abandoned, and other jobs may run beside it",
                lease.message_id,
                lease.queue,
                CANCELLED_SECONDS_MAX,
            )
            self._lose(lease, CANCELLED)
            self.release([lease])

    def release_cancelled(self, lease: Lease) -> None:
        """Release a cancelled message if it is still held. That removes it at once, before its lease would expire."""
        if lease in self._held:
            self.release([lease])

    async def close(self) -> None:
        """Close all consumers, release unhandled messages, and wait for all pending settlements."""
        self._is_closing = True
        if self._watch is not None:
            self._watch.stop()
        try:
            await asyncio.gather(*(close() for close in list(self.close_consumers)))
            for lease in [lease for lease in self._held if not lease.is_settling]:
                self._lose(lease, f"the client was closed{LOST_LEASE_SUFFIX}")
                self.release([lease])
            if self._hooked_releases:
                await asyncio.wait(self._hooked_releases, timeout=CLOSE_SECONDS)
            await self._settlements.close(CLOSE_SECONDS)
        finally:
            self.is_closed = True
            self.stop_guard()

        for task in (self._renewal_task, self._extending, *self._hooked_releases):
            if task is not None:
                task.cancel()

    def stop_guard(self) -> None:
        """Stop the lease guard for good, and free its shared memory, which also has a file descriptor.

        A closed client is in reference cycles, so the memory must not wait for the client to be collected. Dropping
        the only reference frees the memory at once. Unlike `mmap.close`, that cannot fail a write of another thread.
        """
        self._start_guard = None
        if self._guard is not None:
            self._guard.close()
            self._guard = None

    def cause(self) -> str:
        """Return a suffix for the error about an expired lease if the program blocked the event loop, otherwise an
        empty string.
        """
        if not self._blocked_seconds:
            return ""
        return (
            f" because the event loop was blocked for {self._blocked_seconds:.1f} s: run blocking code in a thread, "
            "for example with `await asyncio.to_thread(function)`"
        )

    async def _renewal_loop(self, shortest_seconds: float) -> None:
        """Check all leases periodically, while any are held or requested.

        If these checks stop, the lease guard extends the leases.
        """
        pause = shortest_seconds / CHECKS_PER_LEASE
        now = asyncio.get_running_loop().time
        try:
            while self._held or self._pending_requests:
                due = now() + pause
                await asyncio.sleep(pause)
                late = now() - due
                self._blocked_seconds = late if late > pause else 0.0
                self._check()
        except asyncio.CancelledError:
            if self._renewal_task is asyncio.current_task():
                # The event loop is shutting down, so nothing will process the messages. Stop the lease guard, which
                # would keep extending their leases.
                self.stop_guard()
            raise
        self._shortest_seconds = math.inf

    def _check(self) -> None:
        """Extend the leases that are due, and mark as lost those that may expire before the next check."""
        self.check_suspension()
        self._sync_with_guard()
        now = asyncio.get_running_loop().time()
        due = []
        for lease in list(self._held):
            left = (lease.until - now) / lease.seconds * CHECKS_PER_LEASE
            if left < 1 and not lease.is_settling and not lease.is_unstoppable:
                why = f"its lease of {lease.seconds:g} s could not be extended in time{self.cause()}"
                self._lose(lease, why + LOST_LEASE_SUFFIX)
                if not self._blocked_seconds:
                    # The job has until the earliest expiry of its lease to stop.
                    self._release_at(lease.until, lease)
            elif left < EXTEND_AT:
                due.append(lease)
        if due and (self._extending is None or self._extending.done()):
            self._extending = asyncio.create_task(self._extend(due))

    def _release_at(self, when: float, lease: Lease) -> None:
        self._unanswered.add(lease.receipt)
        asyncio.get_running_loop().call_at(when, self._release_lost, lease)

    def _release_lost(self, lease: Lease) -> None:
        if not self._is_closing:
            self._release(lease, Action(lease.queue, "release", cluster=lease.cluster))

    def _sync_with_guard(self) -> None:
        """Synchronize with the lease guard.

        Adopt the deadlines of the leases that it has extended, log which jobs blocked this process, and send it a
        heartbeat.
        """
        if self._guard is None:
            return
        late = list[str]()
        # After a block, a new lease may send a heartbeat before this check runs.
        silent_seconds = max(self._guard.leases.silent_seconds, self._blocked_seconds)
        for lease in list(self._held):
            if lease.guard_slot is not None:
                until = self._guard.leases.extended_until(lease.guard_slot) - self._clock_offset_seconds
                # An extension from before a suspension ends earlier than the lease guard has noted.
                if until > lease.until and until - lease.seconds >= self._resumed_at:
                    lease.until = until
                    if lease.guard_slot in self._work:
                        late.append(self._work[lease.guard_slot].name)
        self._guard.heartbeat()
        if late:
            _logger.warning(
                "%s blocked this process for %.1f s. Leases that a second process has extended meanwhile: %d",
                ", ".join(sorted(set(late))),
                silent_seconds,
                len(late),
            )

    async def _extend(self, leases: Sequence[Lease]) -> None:
        try:
            await self.extend(leases)
        except Exception as error:
            _log.warning(f"cannot extend leases, retrying: {error}")

    def _lose(self, lease: Lease, why: str) -> None:
        self.drop(lease)
        lease.lose(why)
