"""`WorkerLoop`: the way from a handler's thread to the event loop that holds its lease."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from raftq.client.blocking.background_loop import WAKE_SECONDS
from raftq.client.blocking.sync_base import BLOCKED_SECONDS_MIN, LoopThread
from raftq.client.errors import OutcomeUnknown

_WORKER_ENDED = "the worker has ended, and its messages were released"


class WorkerLoop(LoopThread):
    """Lets handler threads run coroutines in the worker's event loop.

    timeout_seconds: how long a thread waits for a loop that is blocked, perhaps by a lock that the thread holds.
    """

    def __init__(self, timeout_seconds: float) -> None:
        self._blocked_seconds = max(timeout_seconds, BLOCKED_SECONDS_MIN)
        self._worker_loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._thread = threading.get_ident()

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller is running in the event loop's own thread."""
        return threading.get_ident() == self._thread and os.getpid() == self._process

    def run[T](self, coroutine: Coroutine[Any, Any, T], _on_unclaimed: object = None) -> T:
        if self.is_current_thread and not self._worker_loop.is_closed():
            coroutine.close()
            raise RuntimeError(
                "a blocking call cannot wait for the worker's event loop in that loop: an async job gets its delivery "
                "from current_async_delivery(), and awaits its methods"
            )
        future = self._submit(coroutine)
        #: Has an item for each heartbeat since the loop last ran one.
        missed_heartbeats: list[None] = []
        while not _is_done(future, WAKE_SECONDS):
            missed_heartbeats.append(None)
            if len(missed_heartbeats) * WAKE_SECONDS >= self._blocked_seconds and future.cancel():
                raise OutcomeUnknown(
                    f"it may have happened or not: the worker's event loop has been blocked for "
                    f"{self._blocked_seconds:g} s, as by an async handler or a logging handler that waits"
                )
            try:
                self._worker_loop.call_soon_threadsafe(missed_heartbeats.clear)
            except RuntimeError:
                if not future.done():
                    raise RuntimeError(_WORKER_ENDED) from None
        return future.result()

    async def arun[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(self._submit(coroutine))

    def _submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        if os.getpid() != self._process:
            coroutine.close()
            raise RuntimeError("a delivery can be settled only in the process of its worker")
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._worker_loop)
        except RuntimeError:
            coroutine.close()
            raise RuntimeError(_WORKER_ENDED) from None


def _is_done(future: Future[Any], seconds: float) -> bool:
    with suppress(TimeoutError):
        future.exception(seconds)
    return future.done()
