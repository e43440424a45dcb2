"""`LeaseScope`: the open `async with` blocks of one lease, and the task that the loss of this lease cancels."""

import asyncio
from typing import Any


class LeaseScope:
    """Blocks can nest, because a handler may open its own block inside the worker's block.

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
