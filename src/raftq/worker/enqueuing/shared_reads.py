"""`SharedReads`: lets the calls of `aresult` that begin together, as under `asyncio.gather`, share their first read.

One request reads many jobs at about the cost of reading one. That is only a shortcut: a call whose job is unfinished or
unknown, or whose shared read fails, continues with its own long poll. So no call waits for another's job, and each gets
its own errors. A call that finds no other in progress never shares, and so is not delayed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.connection.event_loop_binding import running_loop
from raftq.client.models import Job
from raftq.client.producing.batches import IDS_MAX
from raftq.client.validation import check_seconds

#: Fewer calls do not share a read, since that is an additional request if their jobs are unfinished.
CALLS_MIN = 8
#: After this long, the calls stop waiting for a shared request, and send their own.
REQUEST_SECONDS_MAX = 2.0
#: The first request is small, since results may be large and the network slow. Each fast request doubles the size.
_FIRST_PAGE_CALLS = 16
_FAST_SECONDS = REQUEST_SECONDS_MAX / 4


class _Call(NamedTuple):
    message_id: str
    found: asyncio.Future[Job | None]


class SharedReads:
    """Any event loop may use it. `with_client` runs an operation with a client that suits the current thread."""

    def __init__(self, with_client: Callable[[Callable[[AsyncClient], Any]], Awaitable[Any]]) -> None:
        self._with_client = with_client
        #: The number of calls in progress. If threads miscount, a read is only shared more or less often.
        self._running = 0
        #: (event loop, queue) -> the calls that have joined in this iteration of the loop.
        self._joined: dict[tuple[asyncio.AbstractEventLoop, str], list[_Call]] = {}
        #: An event loop refers to its tasks only weakly.
        self._tasks: set[asyncio.Task[None]] = set()

    async def job(self, queue: str, message_id: str, wait_seconds: float) -> Job:
        """Like `AsyncClient.job`, but only the state and the outcome of the job are sure to be set."""
        may_share = self._running > 0 and isinstance(message_id, str)
        self._running += 1
        try:
            if may_share:
                check_seconds(wait_seconds=wait_seconds)
                deadline = monotonic() + wait_seconds
                found = await self._join(queue, message_id)
                wait_seconds = max(deadline - monotonic(), 0.0)
                if found is not None and (found.has_ended or not wait_seconds):
                    return found

            job: Job = await self._with_client(lambda client: client.job(queue, message_id, wait_seconds=wait_seconds))
            return job
        finally:
            self._running -= 1

    def _join(self, queue: str, message_id: str) -> asyncio.Future[Job | None]:
        """The future yields None if the caller must read its job by itself."""
        loop = running_loop()
        if (loop, queue) not in self._joined:
            self._joined[loop, queue] = []
            loop.call_soon(self._start, loop, queue)

        call = _Call(message_id, loop.create_future())
        self._joined[loop, queue].append(call)
        return call.found

    def _start(self, loop: asyncio.AbstractEventLoop, queue: str) -> None:
        calls = self._joined.pop((loop, queue))
        if len(calls) < CALLS_MIN:
            _release(calls)
            return

        task = loop.create_task(self._read(queue, calls))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: _release(calls))

    async def _read(self, queue: str, calls: Sequence[_Call]) -> None:
        with suppress(Exception):  # each call meets the error again, or outlasts it
            first = 0
            size = _FIRST_PAGE_CALLS
            while page := calls[first : first + size]:
                began = monotonic()
                await self._read_page(queue, [call for call in page if not call.found.cancelled()])

                first += size
                if monotonic() - began < _FAST_SECONDS:
                    size = min(2 * size, IDS_MAX)

    async def _read_page(self, queue: str, calls: Sequence[_Call]) -> None:
        ids = [call.message_id for call in calls]
        async with asyncio.timeout(REQUEST_SECONDS_MAX):
            jobs = await self._with_client(lambda client: internals.job_states(client, queue, ids))

        for call, job in zip(calls, jobs, strict=True):
            if not call.found.cancelled():
                call.found.set_result(None if job.state == "unknown" else job)


def _release(calls: Sequence[_Call]) -> None:
    for call in calls:
        if not call.found.done():
            call.found.set_result(None)
