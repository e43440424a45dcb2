"""`JobReads`: sends the reads of single jobs within the client's `ReadSlots`.

A long poll that gets no slot still looks at its job, since an outcome may be stored for only a second. So the job is
polled for as long as its caller has no slot. Those polls are in bulk, since there may be thousands of such callers.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any
from urllib.parse import unquote

from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.request_retries import RequestSender
from raftq.client.connection.retry_state import loop_time
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.errors import NotFound
from raftq.client.models import Job
from raftq.client.operations.base import decode_response
from raftq.client.producing.batches import IDS_MAX, wait_for_jobs

#: The pause between two polls. It is below the least `result_seconds`.
POLL_SECONDS = 0.5


class _Waiter:
    """A long poll that waits for a slot."""

    def __init__(self, request: ApiRequest) -> None:
        path, _, query = request.path.partition("?")
        self.queue_path, _, quoted_id = path.rpartition("/messages/")
        self.message_id = unquote(quoted_id)
        self.is_for_chain = "chain=true" in query
        self.until = loop_time() + request.wait_seconds
        #: The ended job, if a poll has found it. It has only the fields of a bulk read.
        self.outcome: Job | None = None
        self._timeout: asyncio.Timeout | None = None

    async def acquire(self, slots: asyncio.Semaphore) -> bool:
        """Take a slot. Return False if the waiting time has passed first, or after `wake`."""
        try:
            async with asyncio.timeout_at(self.until) as self._timeout:
                return await slots.acquire()
        except TimeoutError:
            return False
        finally:
            self._timeout = None

    def wake(self) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(loop_time())


class JobReads:
    """Belongs to one event loop, as its slots do."""

    def __init__(self, caller: RequestSender, coding: PayloadCodec) -> None:
        self.slots = caller.read_slots
        self._caller = caller
        self._coding = coding
        self._waiters: dict[_Waiter, None] = {}
        #: Runs while there are waiters.
        self._polling: asyncio.Task[None] | None = None

    async def read[T](self, request: ApiRequest, kind: type[T]) -> T:
        """Like `_exchange`. A long poll must be for one job. The codec runs here, in the caller's context."""
        slots = self.slots
        slots.follow_limit()
        deadline = slots.deadline(request)

        response: Any
        if request.is_long_poll and slots.long_polls.locked():
            slots.warn_once()
            response = await self._poll_without_slot(request, deadline)
        else:
            async with slots.holding(slots.long_polls if request.is_long_poll else slots.quick_reads, deadline):
                response = await self._send(request, kind, deadline)

        decoded: T = self._coding.decode(response)
        return decoded

    async def _send[T](self, request: ApiRequest, kind: type[T], deadline: float) -> T:
        return decode_response(await self._caller.call(self.slots.prepare(request, deadline)), kind)

    async def _poll_without_slot(self, request: ApiRequest, deadline: float) -> Job:
        waiter = _Waiter(request)
        long_polls = self.slots.long_polls
        try:
            with self._polled(waiter):
                reads_first = not self.slots.turns_of_waiters.locked()  # in a crowd, the next poll is faster
                while reads_first or not await waiter.acquire(long_polls):
                    reads_first = False
                    async with self.slots.holding(self.slots.turns_of_waiters, deadline):
                        job = await self._read_quickly(request.with_wait(0.0), Job, deadline)
                    if job.has_ended or loop_time() >= waiter.until:
                        return job

            try:
                return await self._send(request.with_wait(max(waiter.until - loop_time(), 0.0)), Job, deadline)
            finally:
                long_polls.release()
        except NotFound:
            if waiter.outcome is None:
                raise
            return deepcopy(waiter.outcome)  # it has expired since the poll, and several callers may wait for it

    @contextmanager
    def _polled(self, waiter: _Waiter) -> Iterator[None]:
        if not self._waiters:
            self._polling = asyncio.create_task(self._poll_waiters())
        self._waiters[waiter] = None
        try:
            yield
        finally:
            del self._waiters[waiter]
            if not self._waiters and self._polling is not None:
                self._polling.cancel()

    async def _poll_waiters(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)

            by_queue: dict[str, list[_Waiter]] = {}
            for waiter in self._waiters:
                if waiter.is_for_chain or waiter.outcome is not None:  # nodes do not read chains in bulk
                    waiter.wake()
                else:
                    by_queue.setdefault(waiter.queue_path, []).append(waiter)

            for path, waiters in by_queue.items():
                for first in range(0, len(waiters), IDS_MAX):
                    await self._poll_page(path, waiters[first : first + IDS_MAX])

    async def _poll_page(self, queue_path: str, waiters: list[_Waiter]) -> None:
        """Wake each waiter unless its job is known to be unfinished. It then reads the whole job by itself."""
        ids = [waiter.message_id for waiter in waiters]
        jobs: dict[str, Job] = {}
        with suppress(Exception):
            jobs = {job.id: job for job in await wait_for_jobs(self._read_page, f"{queue_path}/jobs", ids, 0.0)}

        for waiter in waiters:
            job = jobs.get(waiter.message_id)
            is_unfinished = job is not None and not job.has_ended and job.state != "unknown"
            if is_unfinished:
                continue

            if job is not None and job.has_ended:
                waiter.outcome = job
            waiter.wake()

    async def _read_page[T](self, request: ApiRequest, kind: type[T], _value: Any = None) -> T:
        return await self._read_quickly(request, kind, self.slots.deadline(request))

    async def _read_quickly[T](self, request: ApiRequest, kind: type[T], deadline: float) -> T:
        async with self.slots.holding(self.slots.quick_reads, deadline):
            return await self._send(request, kind, deadline)
