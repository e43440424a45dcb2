"""How a `CallSupervisor` holds the leases of its call. Otherwise only `KeptLocks` shields a lease.

|                          | `SingleCallLease`                      | `BulkCallLeases`                         |
|--------------------------|----------------------------------------|------------------------------------------|
| A loss or a cancellation | Cancels the call's task at once        | Ends the call if it needs no other lease |
| The shield lasts         | While an uninterruptible function runs | For the whole call                       |
| The supervisor checks    | Rarely, for a job that ignores a loss  | Often, since nothing else ends the call  |

In both, a message whose work has succeeded stays shielded until its ack.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

from raftq.client.consuming.delivery import lease_of
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.job_state import job_of
from raftq.worker.threads.thread_pool import CLEAN_UP_SECONDS, Outcome

#: The longest interval between two checks of whether a bulk call has lost all its leases.
LEASE_CHECK_SECONDS = 0.1


class CallLeases(Protocol):
    """The leases of one call. The supervisor calls the methods in this order."""

    deliveries: Sequence[HandlerDelivery]
    #: The interval between two calls of `is_needed`.
    check_seconds: float

    def begin(self, before_interruption: Callable[[], None]) -> None:
        """before_interruption: must be called just before a cancellation interrupts the call."""

    def on_task_start(self) -> None:
        """Called in the call's task."""

    def may_delay_check(self) -> bool:
        """Return whether a loss would interrupt the call without the supervisor, and none has happened yet."""

    def is_needed(self) -> bool:
        """Return whether the call may go on."""

    def before_interruption(self) -> None:
        """Called before the supervisor cancels the call's task, for any reason."""

    def may_have_skipped_work(self, *, is_interrupted: bool) -> bool:
        """Called in the call's task if the call has returned. If true, that is no success."""

    def on_task_end(self, *, has_succeeded: bool) -> None:
        """Called in the call's task, which an abandoned call may reach after `end`."""

    def failed_deliveries(self, outcome: Outcome) -> Collection[HandlerDelivery]: ...

    def end(self, failed: Collection[HandlerDelivery], /) -> None:
        """Give the leases back to the blocks of their deliveries."""

    def is_cause_of_interruption(self, *, is_before_timeout: bool) -> bool:
        """Return whether a call that has ended with CancelledError was stopped for its leases.

        is_before_timeout: the supervisor has interrupted the call, and its timeout has not passed yet.
        """


class SingleCallLease:
    """The `CallLeases` of a single job. During the call, the lease interrupts the call's task instead of its block."""

    def __init__(self, delivery: HandlerDelivery) -> None:
        self.deliveries: Sequence[HandlerDelivery] = (delivery,)
        self._lease = lease_of(delivery)
        self.check_seconds = self._lease.seconds

    def begin(self, before_interruption: Callable[[], None]) -> None:
        self._lease.cancellation.call_before_interruption(before_interruption)

    def on_task_start(self) -> None:
        self._lease.scope.work_in(asyncio.current_task())

    def may_delay_check(self) -> bool:
        return not self._lease.is_lost

    def is_needed(self) -> bool:
        """A cancelled job stops by itself: it may still run in its thread, or be cleaning up."""
        cancellation = self._lease.cancellation
        is_cleaning_up = asyncio.get_running_loop().time() < cancellation.cancelled_at + CLEAN_UP_SECONDS
        return not self._lease.is_lost or cancellation.is_shielded or is_cleaning_up

    def before_interruption(self) -> None:
        """The lease calls the hook itself."""

    def may_have_skipped_work(self, *, is_interrupted: bool) -> bool:
        return (is_interrupted or self._lease.is_lost) and not self._lease.is_settling

    def on_task_end(self, *, has_succeeded: bool) -> None:
        if has_succeeded:
            self._lease.shield()
        else:
            self._lease.cancellation.unshield()  # the call has ended, so there is nothing to interrupt

    def failed_deliveries(self, outcome: Outcome) -> Collection[HandlerDelivery]:
        return () if outcome.error is None else self.deliveries

    def end(self, _failed: Collection[HandlerDelivery], /) -> None:
        self._lease.cancellation.call_before_interruption(None)
        self._lease.scope.work_in(asyncio.current_task())

    def is_cause_of_interruption(self, *, is_before_timeout: bool) -> bool:  # noqa: ARG002 - for bulk calls
        return self._lease.is_lost  # the lease may also have been lost after the wait, while the function cleaned up

    # Around the function, which a middleware may call several times

    def shield(self) -> None:
        """Called before a function that cannot be stopped. Raises as `stop_if_cancelled` does."""
        if self._lease.is_cancelled:  # a middleware calls again
            self.stop_if_cancelled()
        self._lease.shield()

    async def unshield(self) -> None:
        """Called if that function has returned a coroutine, which the event loop can interrupt."""
        self._lease.unshield()

    def stop_if_cancelled(self) -> None:
        """Called for a function that has not done its work.

        Raises CancelledError if its message was cancelled, so that no middleware commits, and no failure is logged.
        """
        if self._lease.unshield():
            raise asyncio.CancelledError


class BulkCallLeases:
    """The `CallLeases` of a bulk call, whose value is a list with the outcome of each message.

    is_interruptible: False for a thread, which cannot be stopped, and so keeps even its cancelled messages.
    """

    def __init__(self, deliveries: Sequence[HandlerDelivery], *, is_interruptible: bool) -> None:
        self.deliveries = deliveries
        self._leases = list(map(lease_of, deliveries))
        self._is_interruptible = is_interruptible
        self._before_interruption: Callable[[], None] | None = None
        self.check_seconds = min(LEASE_CHECK_SECONDS, self._leases[0].seconds / 20)

    def begin(self, before_interruption: Callable[[], None]) -> None:
        self._before_interruption = before_interruption
        for lease in self._leases:
            lease.shield()

    def on_task_start(self) -> None:
        """Each lease keeps the task of its `HeldMessage`."""

    def may_delay_check(self) -> bool:
        return False

    def is_needed(self) -> bool:
        """A loss ends the shield of a lease."""
        shielded = (lease for lease in self._leases if lease.cancellation.is_shielded)
        return any(not (self._is_interruptible and lease.is_cancelled) for lease in shielded)

    def before_interruption(self) -> None:
        if self._before_interruption is not None and any(lease.is_cancelled for lease in self._leases):
            self._before_interruption()

    def may_have_skipped_work(self, *, is_interrupted: bool) -> bool:
        return is_interrupted

    def on_task_end(self, *, has_succeeded: bool) -> None:
        """Each message has its own outcome, so `end` decides about its shield."""

    def failed_deliveries(self, outcome: Outcome) -> Collection[HandlerDelivery]:
        if outcome.error is not None:
            return set(self.deliveries)
        return {each for each, own in zip(self.deliveries, outcome.value, strict=True) if own.error is not None}

    def end(self, failed: Collection[HandlerDelivery]) -> None:
        self._before_interruption = None  # the hook refers to the supervisor, and so to the call's results
        for delivery, lease in zip(self.deliveries, self._leases, strict=True):
            if (delivery in failed or lease.is_lost) and job_of(delivery).kept_lock is None:
                lease.unshield()

    def is_cause_of_interruption(self, *, is_before_timeout: bool) -> bool:
        return is_before_timeout
