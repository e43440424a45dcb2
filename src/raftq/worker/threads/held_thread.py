"""`HeldThread`: keeps the thread that has run a job's function, so that the job's last step can run there too."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from types import CoroutineType
from typing import Any

from raftq.worker.threads.thread_pool import Outcome, ThreadPool, outcome_of


class HeldThread:
    """Takes a thread of the pool at its first call, and returns it after `end`. No other job runs there in between."""

    def __init__(self, pool: ThreadPool) -> None:
        self._pool = pool
        #: The last step has no future, because its outcome is that of `_serve`.
        self._calls: SimpleQueue[tuple[Future[Outcome] | None, Callable[[], Any]]] = SimpleQueue()
        self._serving: asyncio.Future[Outcome] | None = None
        self._latest: Future[Outcome] | None = None
        self._has_ended = False

    @property
    def _is_busy(self) -> bool:
        return self._latest is not None and not self._latest.done()

    def run(self, call: Callable[[], Any]) -> asyncio.Future[Outcome]:
        """Make the call in the held thread. Use another thread behind a call that may never return, and after `end`."""
        if self._is_busy or self._has_ended:
            return self._pool.run(call)
        if self._serving is None:
            self._serving = self._pool.run(partial(copy_context().run, self._serve))  # the context names the job

        self._latest = Future()
        self._latest.set_running_or_notify_cancel()  # a cancelled waiter must not make the call look done
        self._calls.put((self._latest, call))
        return asyncio.wrap_future(self._latest)

    async def end(self, last_step: Callable[[], Any]) -> None:
        """Run the step where the function has run, and raise its error. Do not wait for a call that still runs."""
        self._has_ended = True
        if self._serving is None or self._has_returned_coroutine():
            self._calls.put((None, lambda: None))
            last_step()
            return

        self._calls.put((None, last_step))
        if self._is_busy:
            self._serving.cancel()  # tells the pool that the call is abandoned
        elif (error := (await self._serving).error) is not None:
            raise error

    def _has_returned_coroutine(self) -> bool:
        """An `async def` under a synchronous decorator does its work in the event loop."""
        return self._latest is not None and self._latest.done() and type(self._latest.result().value) is CoroutineType

    def _serve(self) -> None:
        while True:
            future, call = self._calls.get()
            if future is None:
                call()
                return
            future.set_result(outcome_of(call))
