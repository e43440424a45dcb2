"""Coalesces concurrent calls from many tasks into few bulk requests.

A `Coalescer` has one request in flight at a time. Calls that arrive meanwhile go into the next request, in call order.
So no call waits for a timer, and requests grow with the load.

When a response arrives, the waiting callers resume before the next request is sent, since they may call again. With
very many callers, only some of them resume first. The cluster then processes their new calls while the remaining
callers resume.
"""

import asyncio
import copy
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextvars import Context
from functools import partial
from typing import Any

import msgspec

#: After a response, the waiting callers are resumed in groups of this size. If they have then made enough new calls (at
#: least this many), the next request is sent before the remaining callers resume. Smaller requests would cost more than
#: the overlap gains.
CALLERS_PER_STEP = 500


class PendingCall(msgspec.Struct):
    future: asyncio.Future[Any]


class Coalescer[C: PendingCall](
    ABC,
):
    """Base class that sends waiting calls in bulk requests, one request at a time.

    calls_max: maximum number of calls per request.
    linger_seconds: how long a call waits for further calls if no request is in flight.
    """

    def __init__(self, calls_max: int, linger_seconds: float = 0.0) -> None:
        self.loop = asyncio.get_running_loop()
        self.waiting: deque[C] = deque()
        #: The calls of the latest request.
        self._sent: list[C] = []
        #: Completed calls with their results, which have not been passed to the callers' futures yet.
        self._undelivered: deque[tuple[C, Any]] = deque()
        self._calls_max = calls_max
        self._linger_seconds = linger_seconds

    @property
    def is_awaited(self) -> bool:
        """Whether a caller still waits for a request."""
        return any(not call.future.done() for call in (*self._sent, *self.waiting))

    @abstractmethod
    async def send(self, calls: list[C]) -> None:
        """Send one request. On return, each call must have a result (`set_results`) or have failed."""

    def next_calls(self) -> list[C]:
        """Remove the calls for the next request from `waiting` and return them: always at least one."""
        return [self.waiting.popleft() for _ in range(min(len(self.waiting), self._calls_max))]

    def set_results(self, calls: Sequence[C], results: Iterable[Any]) -> None:
        """Store one result per call. `deliver` later passes the results to the callers' futures.

        Raises ValueError if the numbers of calls and results differ.
        """
        self._undelivered.extend(zip(calls, results, strict=True))

    async def run(self) -> None:
        """Send requests until no call is waiting."""
        try:
            await self._linger()
            while self.waiting:
                self._sent = self.next_calls()
                # Resume the remaining callers of the previous request only after the new request has been sent, so that
                # the cluster works meanwhile. The nested `call_soon` waits two event loop iterations for that.
                if self._undelivered:
                    self.loop.call_soon(self.loop.call_soon, self.deliver, len(self._undelivered))
                await self.send(self._sent)
                while self._undelivered and not self._has_enough_calls():
                    self.deliver(CALLERS_PER_STEP)
                    await self._linger()
        except Exception as error:
            fail_calls((*self._sent, *self.waiting), error)
        finally:
            self.deliver(len(self._undelivered))
            # calls are still unresolved here only if the event loop is shutting down
            self.cancel_calls()

    def cancel_calls(self) -> None:
        for call in (*self._sent, *self.waiting):
            call.future.cancel()

    def _has_enough_calls(self) -> bool:
        """Return whether the next request is worth sending before the remaining callers have resumed."""
        return len(self.waiting) >= max(len(self._undelivered), CALLERS_PER_STEP)

    async def _linger(self) -> None:
        """Give other tasks time to add calls: at least one iteration of the event loop."""
        is_full = len(self.waiting) >= self._calls_max
        if self._undelivered or is_full:
            await asyncio.sleep(0)
        else:
            await asyncio.sleep(self._linger_seconds)

    def deliver(self, count: int) -> None:
        """Resolve the futures of up to `count` completed calls."""
        for _ in range(min(count, len(self._undelivered))):
            call, result = self._undelivered.popleft()
            if not call.future.done():
                call.future.set_result(result)


class Coalescers[K: Hashable, C: PendingCall](dict[K, Coalescer[C]]):
    """The running coalescers, by key.

    A missing coalescer is created with `create`, and removed when it has no waiting calls.
    """

    def __init__(self, create: Callable[[K], Coalescer[C]]) -> None:
        super().__init__()
        self._create = create
        self._tasks: set[asyncio.Task[None]] = set()

    def __missing__(self, key: K) -> Coalescer[C]:
        coalescer = self[key] = self._create(key)
        # The task serves many callers, so it must not inherit the context variables of the current caller.
        task = coalescer.loop.create_task(self._run(key, coalescer), context=Context())
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_end, key, coalescer))
        return coalescer

    def _on_end(self, key: K, coalescer: Coalescer[C], task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        was_cancelled_before_start = self.get(key) is coalescer
        if was_cancelled_before_start:
            del self[key]
            coalescer.cancel_calls()

    async def _run(self, key: K, coalescer: Coalescer[C]) -> None:
        try:
            await coalescer.run()
        finally:
            del self[key]

    async def flush(self) -> None:
        """Wait until all calls have completed."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def cancel(self) -> None:
        """Cancel all pending calls."""
        for task in self._tasks:
            task.cancel()


def fail_calls(calls: Iterable[PendingCall], error: Exception) -> None:
    """Fail the futures of all these calls with the error."""
    for call in calls:
        if not call.future.done():
            try:
                # each caller needs its own copy, since raising adds a traceback to the exception
                error_copy = copy.copy(error)
                error_copy.__cause__ = error.__cause__
            except Exception:  # not every exception can be copied
                error_copy = error
            call.future.set_exception(error_copy)
            # mark the exception as retrieved, so that asyncio does not log it if the caller is gone
            call.future.exception()
