"""Combines calls of many tasks into few requests.

A `Coalescer` has one request under way at a time. Calls that come meanwhile go into the next request, in the order of the
calls. So no call waits for a timer, and the more calls there are, the more of them share a request.

When answers arrive, their callers continue before the next request is sent, since they may call again. With very many
callers, only some of them continue first. Then the cluster works on their new calls while the other callers continue.
"""

from __future__ import annotations

import asyncio
import copy
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextvars import Context
from typing import Any, Generic, TypeVar

import msgspec

#: Number of callers that continue at a time. If as many new calls are waiting then, they are sent before the other
#: callers continue. Smaller requests cost more than they gain.
CALLERS_PER_STEP = 500


class PendingCall(msgspec.Struct):
    answer: asyncio.Future[Any]


C = TypeVar("C", bound=PendingCall)
K = TypeVar("K", bound=Hashable)


class Coalescer(ABC, Generic[C]):
    """calls_max: maximum number of calls per request.
    linger_seconds: how long a call waits for others if no request is under way."""

    def __init__(self, calls_max: int, linger_seconds: float = 0.0) -> None:
        self.loop = asyncio.get_running_loop()
        self.waiting: deque[C] = deque()
        #: Calls with answers that their callers do not have yet.
        self._undelivered: deque[tuple[C, Any]] = deque()
        self._calls_max, self._linger_seconds = calls_max, linger_seconds

    @abstractmethod
    async def send(self, calls: list[C]) -> None:
        """Send one request. Afterwards each of the calls has its answer or has failed."""

    def next_calls(self) -> list[C]:
        """Remove the calls of the next request from `waiting`: at least one."""
        return [self.waiting.popleft() for _ in range(min(len(self.waiting), self._calls_max))]

    def set_results(self, calls: Sequence[C], results: Iterable[Any]) -> None:
        """Raises ValueError if their numbers differ."""
        self._undelivered.extend(zip(calls, results, strict=True))

    async def run(self) -> None:
        """Send requests until no call is waiting."""
        calls: list[C] = []
        try:
            await self._linger()
            while self.waiting:
                calls = self.next_calls()
                if self._undelivered:  # after two passes of the loop the request has been sent
                    self.loop.call_soon(self.loop.call_soon, self.deliver, len(self._undelivered))
                await self.send(calls)
                while self._undelivered and len(self.waiting) < max(len(self._undelivered), CALLERS_PER_STEP):
                    self.deliver(CALLERS_PER_STEP)
                    await self._linger()
        except Exception as error:
            fail_calls((*calls, *self.waiting), error)
        finally:
            self.deliver(len(self._undelivered))
            for call in (*calls, *self.waiting):  # there are some only if the loop ends
                call.answer.cancel()

    async def _linger(self) -> None:
        """Give others time to call: at least one pass of the loop."""
        is_full = len(self.waiting) >= self._calls_max
        await asyncio.sleep(0 if self._undelivered or is_full else self._linger_seconds)

    def deliver(self, count: int) -> None:
        """Pass up to `count` answers to their callers."""
        for _ in range(min(count, len(self._undelivered))):
            call, result = self._undelivered.popleft()
            if not call.answer.done():
                call.answer.set_result(result)


class Coalescers(dict[K, Coalescer[C]]):
    """Running batchers by key. A missing one is created by `create`, and removed when no call is waiting."""

    def __init__(self, create: Callable[[K], Coalescer[C]]) -> None:
        super().__init__()
        self._create = create
        self._tasks: set[asyncio.Task[None]] = set()

    def __missing__(self, key: K) -> Coalescer[C]:
        coalescer = self[key] = self._create(key)
        # It works for many callers, so it must not run in the context of this one.
        task = coalescer.loop.create_task(self._run(key, coalescer), context=Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return coalescer

    async def _run(self, key: K, coalescer: Coalescer[C]) -> None:
        try:
            await coalescer.run()
        finally:
            del self[key]

    async def flush(self) -> None:
        """Wait until all calls have their answers."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def cancel(self) -> None:
        """Cancel all calls that have no answer."""
        for task in self._tasks:
            task.cancel()


def fail_calls(calls: Iterable[PendingCall], error: Exception) -> None:
    """Raise the error in all callers."""
    for call in calls:
        if not call.answer.done():
            try:
                error_copy = copy.copy(error)  # each caller adds its traceback
                error_copy.__cause__ = error.__cause__
            except Exception:  # not every exception can be copied
                error_copy = error
            call.answer.set_exception(error_copy)
            call.answer.exception()  # asyncio must not report it if the caller has gone
