"""The interruption of a lease's work: `LeaseScope` knows the task to cancel, and `Cancellation` when that is due."""

import asyncio
import math
from collections.abc import Callable
from typing import Any


class LeaseScope:
    """The open `async with` blocks of one lease, and the task that the loss of this lease cancels.

    Blocks can nest, because a handler may open its own block inside the worker's block.

    A scope must not refer to its lease: a reference cycle would keep a dropped lease alive.
    """

    def __init__(self) -> None:
        #: The task that runs the innermost block. None outside all blocks.
        self.task: asyncio.Task[Any] | None = None
        #: The task's number of pending cancellations (`Task.cancelling()`) when it entered the block, and whether
        #: `interrupt` has cancelled the task since. Together they tell a lost lease from other cancellations.
        self._cancelling = 0
        self._was_cancelled = False
        #: For each open block, the `task` and `_cancelling` to restore at its end.
        self._outer_blocks: list[tuple[asyncio.Task[Any] | None, int]] = []

    @property
    def is_open(self) -> bool:
        return bool(self._outer_blocks)

    @property
    def is_running(self) -> bool:
        """False for the block of a thread, which has no task that still runs."""
        return self.task is not None and not self.task.done()

    def enter(self, task: asyncio.Task[Any]) -> None:
        self._outer_blocks.append((self.task, self._cancelling))
        self.task = task
        self._cancelling = task.cancelling()

    def leave(self) -> bool:
        """End the innermost block, and undo its interruption. Return whether anything else has cancelled its task."""
        task = self.task
        assert task is not None
        if self._was_cancelled:
            self._was_cancelled = False
            task.uncancel()

        is_cancelled_by_others = task.cancelling() > self._cancelling
        self.task, self._cancelling = self._outer_blocks.pop()
        return is_cancelled_by_others

    def work_in(self, task: asyncio.Task[Any] | None) -> None:
        """Set the task that `interrupt` cancels.

        Called by a worker inside its own block. Any blocks that the handler has left open are forgotten.
        """
        self.task = task
        self._cancelling = 0
        self._was_cancelled = False
        del self._outer_blocks[1:]

    def interrupt(self) -> None:
        """Cancel the task of the block, but only once, so that its cleanup can run."""
        if self.task is not None and self.task is not asyncio.current_task() and not self._was_cancelled:
            self._was_cancelled = True
            self.task.cancel()


class Cancellation:
    """One for each `Lease`, which passes the events on. It must not refer to that lease, except through the hook.

    The state also depends on whether the lease is lost. A job that learns of its cancellation may skip work, so the
    lease then counts as lost, and the job is not acked.

    | State    | Cancelled | Shielded | Lost | Meaning                                                    |
    |----------|-----------|----------|------|------------------------------------------------------------|
    | active   | no        | no       | no   | A notice interrupts the job.                               |
    | shielded | no        | yes      | no   | The work cannot be stopped, or is done.                    |
    | deferred | yes       | yes      | no   | The job does not know. It may finish, and be acked.        |
    | pending  | yes       | no       | no   | The job does not know, and nothing runs that could stop.   |
    | told     | yes       | yes      | yes  | The job knows, and keeps its group until its work returns. |
    | stopped  | yes       | no       | yes  | The message is released when its block ends.               |
    | lost     | no        | no       | yes  | The lease has ended for another reason.                    |

    These are the transitions of an unsettled lease whose block runs. A star interrupts that block, which happens only
    once. A look is any call by which the job can learn of a cancellation, such as `delivery.lost`.

    | From     | notice   | look     | shield   | unshield | work fails | loss     |
    |----------|----------|----------|----------|----------|------------|----------|
    | active   | stopped* | active   | shielded | active   | active     | lost*    |
    | shielded | deferred | shielded | shielded | active   | active     | lost*    |
    | deferred | deferred | told     | deferred | stopped* | pending    | stopped* |
    | pending  | stopped* | stopped  | deferred | stopped* | pending    | stopped* |
    | told     | told     | told     | told     | stopped* | stopped    | stopped* |
    | stopped  | stopped  | stopped  | stopped  | stopped  | stopped    | stopped  |
    | lost     | stopped  | lost     | lost     | lost     | lost       | lost     |

    Without a running block, a notice leads from `active` to `pending`. Once a settlement has begun, neither a look nor
    `unshield` makes the lease lost.

    Only the event loop writes these fields. A look may come from any thread, and writes only the lease's `lost_reason`.
    """

    #: True once the client knows of the message's cancellation, and the event loop time since when.
    is_cancelled = False
    cancelled_at = -math.inf
    is_shielded = False
    _before_interruption: Callable[[], None] | None = None

    def on_notice(self, now: float) -> None:
        self.is_cancelled = True
        self.cancelled_at = now

    def shield(self) -> None:
        self.is_shielded = True

    def unshield(self) -> None:
        self.is_shielded = False

    @property
    def is_due(self) -> bool:
        """Whether the message is cancelled, and no shield defers that."""
        return self.is_cancelled and not self.is_shielded

    def call_before_interruption(self, hook: Callable[[], None] | None) -> None:
        """Have the hook called just before a notice interrupts the block."""
        self._before_interruption = hook

    def before_interruption(self) -> None:
        if self._before_interruption is not None:
            self._before_interruption()
