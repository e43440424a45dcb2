"""The timer that wakes a node when no message does.

An idle node spends most of its CPU time on waking up, because its code has left the CPU's caches by then. So the timer
has no fixed period: the caller sets it to the next deadline.
"""

import asyncio
from collections.abc import Callable
from typing import Final

#: libuv rounds both its clock and a delay to milliseconds. Without this margin, a timer could fire before its deadline.
_MARGIN_SECONDS: Final = 0.0015
_NEVER: Final = float("inf")


class Ticker:
    def __init__(self, monotonic: Callable[[], float], on_tick: Callable[[float], None], retry_seconds: float) -> None:
        """`on_tick` receives by how many seconds the tick is late, and must ask for the next tick with `wake_by`."""
        self._monotonic = monotonic
        self._on_tick = on_tick
        self._retry_seconds = retry_seconds
        self._timer: asyncio.TimerHandle | None = None
        #: The deadline for which the timer is set.
        self.due_at = _NEVER

    def wake_by(self, deadline: float) -> None:
        """Tick at the monotonic time `deadline`, unless a tick comes earlier anyway.

        A deadline in the past belongs to work that cannot be done now, for example during a log write. That work is
        tried again after `retry_seconds`, because a tick at once would be a busy loop.
        """
        now = self._monotonic()
        if deadline <= now:
            deadline = now + self._retry_seconds
        if deadline >= self.due_at:
            return

        if self._timer is not None:
            self._timer.cancel()
        self.due_at = deadline
        self._timer = asyncio.get_running_loop().call_later(deadline - now + _MARGIN_SECONDS, self._tick)

    def stop(self) -> None:
        """Never tick again."""
        if self._timer is not None:
            self._timer.cancel()
        self.due_at = -_NEVER

    def _tick(self) -> None:
        late_seconds = self._monotonic() - self.due_at - _MARGIN_SECONDS
        self._timer = None
        self.due_at = _NEVER
        self._on_tick(max(late_seconds, 0.0))
