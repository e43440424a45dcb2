"""`SharedTimer`: one timeout for many short waits, since a timer for each job would cost more than a short job."""

from __future__ import annotations

import asyncio
from contextvars import Context

#: The longest time until a future of `SharedTimer` is done.
SHORT_WAIT_SECONDS = 0.1


class SharedTimer:
    """Use it from one event loop only."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._futures: list[asyncio.Future[None]] = []

    def future(self) -> asyncio.Future[None]:
        """Return a future that is done after any time up to SHORT_WAIT_SECONDS, or earlier if passed to `wake`."""
        if not self._futures:
            self._loop.call_later(SHORT_WAIT_SECONDS, self._expire, context=Context())
        future = self._loop.create_future()
        self._futures.append(future)
        return future

    def _expire(self) -> None:
        futures = self._futures
        self._futures = []
        for future in futures:
            if not future.done():
                future.set_result(None)


def wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
