"""Wakes coroutines, and bounds the work of one pass of the event loop when thousands of clients come or leave at once.

Between two passes, the loop looks at its sockets and timers, so that a leader can send its heartbeats.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import TypeVar

T = TypeVar("T")

#: Work that yields after each step, and returns its result.
Steps = Generator[None, None, T]

#: Calls in one pass. Each takes half a millisecond at most, such as the handshake of a WebSocket.
CALLS_MAX = 32


async def run_in_steps(steps: Steps[T]) -> T:
    """Return the result, and let the event loop run other tasks between the steps."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        await asyncio.sleep(0)


def run_at_once(steps: Steps[T]) -> T:
    """Return the result of work that is small."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def wake(future: asyncio.Future[None] | None) -> None:
    """Complete the future, unless there is none or it is already done."""
    if future is not None and not future.done():
        future.set_result(None)


class Signal:
    """Wakes everyone that waits for it now."""

    def __init__(self) -> None:
        self._futures: set[asyncio.Future[None]] = set()

    def next(self) -> asyncio.Future[None]:
        """Return a future that the next `give` completes. The caller may cancel it."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        return future

    def notify_all(self) -> None:
        for future in self._futures:
            wake(future)


class LoopThrottle:
    """Calls functions in order, up to CALLS_MAX of them in each pass."""

    def __init__(self) -> None:
        self._pending: deque[tuple[float, Callable[[], object]]] = deque()
        #: Calls in this pass. None: `_go_on` is not scheduled.
        self._calls: float | None = None

    def call(self, work: Callable[[], object]) -> None:
        """Call `work` now, or in a later pass."""
        if self._try_reserve(1):
            work()
        else:
            self._pending.append((1, work))

    async def wait_turn(self, calls: float = 1) -> None:
        """Return in a pass that has room for what the caller does next.

        calls: how many calls that work counts for."""
        if not self._try_reserve(calls):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._pending.append((calls, partial(wake, turn)))
            await turn

    def _try_reserve(self, calls: float) -> bool:
        """Return whether this pass has room for more calls. If so, count these."""
        if self._calls is None:
            self._calls = 0
            asyncio.get_running_loop().call_soon(self._on_next_iteration)
        if self._calls >= CALLS_MAX:
            return False
        self._calls += calls
        return True

    def _on_next_iteration(self) -> None:
        """A new pass has begun."""
        self._calls = None
        while self._pending and self._try_reserve(self._pending[0][0]):
            _, work = self._pending.popleft()
            work()
