"""`SharedTimer`: one timeout for many short waits, since a timer for each job would cost more than a short job."""

import asyncio
from collections.abc import Callable
from contextvars import Context

#: The longest time until a future of `SharedTimer` is done.
SHORT_WAIT_SECONDS = 0.1
#: How much longer a future waits if its owner then has nothing to check.
LONG_WAIT_SECONDS = 2.0


class SharedTimer:
    """Use it from one event loop only."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waits: dict[asyncio.Future[None], Callable[[], bool] | None] = {}
        self._is_running = False

    def future(self, may_go_on: Callable[[], bool] | None = None) -> asyncio.Future[None]:
        """Return a future that is done after any time up to SHORT_WAIT_SECONDS, or earlier if passed to `wake`.

        may_go_on: is called at that time. If it returns True, the future waits for another LONG_WAIT_SECONDS.
        """
        if not self._is_running:
            self._is_running = True
            self._loop.call_later(SHORT_WAIT_SECONDS, self._expire, context=Context())
        future = self._loop.create_future()
        self._waits[future] = may_go_on
        return future

    def wake(self, future: asyncio.Future[None]) -> None:
        """End the wait, and forget `may_go_on`, which may keep a finished job's result in memory."""
        self._waits.pop(future, None)
        if not future.done():
            future.set_result(None)

    def _expire(self) -> None:
        waits = self._waits
        self._waits = {}
        self._is_running = False

        going_on = []
        for future, may_go_on in waits.items():
            if future.done():
                continue
            if may_go_on is not None and may_go_on():
                going_on.append(future)
            else:
                future.set_result(None)

        if going_on:
            self._loop.call_later(LONG_WAIT_SECONDS, _wake_all, going_on, context=Context())


def _wake_all(futures: list[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
