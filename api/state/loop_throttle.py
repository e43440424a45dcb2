"""Event loop helpers: a throttle for the work in one loop iteration, work in steps, and waking of coroutines.

The throttle matters when thousands of clients connect or disconnect at once. Between two iterations, the loop polls its
sockets and timers, so a leader can still send its heartbeats.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from functools import partial

#: Long work written as a generator, which yields after each bounded step and finally returns its result.
type Steps[T] = Generator[None, None, T]

#: Maximum number of throttled calls in one loop iteration. Each, such as a WebSocket handshake, takes at most 0.5 ms.
CALLS_MAX = 32


async def run_in_steps[T](steps: Steps[T]) -> T:
    """Run the generator to its end and return its result, yielding to the event loop between steps."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        await asyncio.sleep(0)


def run_at_once[T](steps: Steps[T]) -> T:
    """Run the generator to its end without yielding to the event loop, and return its result. Only for small work."""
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
    """A broadcast notification: `notify_all` wakes every coroutine that is waiting at that moment."""

    def __init__(self) -> None:
        self._futures: set[asyncio.Future[None]] = set()

    def next(self) -> asyncio.Future[None]:
        """Return a future that the next `notify_all` completes. The caller may cancel it."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        return future

    def notify_all(self) -> None:
        for future in self._futures:
            wake(future)


class LoopThrottle:
    """Runs callbacks in order, at most CALLS_MAX of them in each iteration of the event loop."""

    def __init__(self) -> None:
        self._pending: deque[tuple[float, Callable[[], object]]] = deque()
        #: Number of calls in this loop iteration. None if `_on_next_iteration` is not scheduled.
        self._calls: float | None = None

    def call(self, work: Callable[[], object]) -> None:
        """Call `work` now if this loop iteration has capacity left, or else in a later iteration."""
        if self._try_reserve(1):
            work()
        else:
            self._pending.append((1, work))

    async def wait_turn(self, calls: float = 1) -> None:
        """Wait for a loop iteration that has capacity for the caller's next piece of work.

        `calls` is the cost of that work, in units of one call.
        """
        if not self._try_reserve(calls):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._pending.append((calls, partial(wake, turn)))
            await turn

    def _try_reserve(self, calls: float) -> bool:
        """Reserve capacity for `calls` in this loop iteration. Return False if none is left."""
        if self._calls is None:
            self._calls = 0
            asyncio.get_running_loop().call_soon(self._on_next_iteration)
        if self._calls >= CALLS_MAX:
            return False
        self._calls += calls
        return True

    def _on_next_iteration(self) -> None:
        """Reset the count at the start of a new loop iteration, and run pending callbacks."""
        self._calls = None
        while self._pending and self._try_reserve(self._pending[0][0]):
            _, work = self._pending.popleft()
            work()
