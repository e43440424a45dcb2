"""Walks: reads of many queues, messages or other records, in steps that leave the event loop to the rest of the node.

A step reads at most ROWS records, and then the loop does what else is ready. All walks of a node take their steps in
one line. While the node applies entries, they pause for three times as long as the steps took: so they take a quarter
of the loop's time together. Short steps share a pause, since each pause costs a busy machine a wake-up of the process.
A walk ends when its last client has left. A client that starts too many walks is refused with 429.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from time import monotonic, thread_time
from typing import Any, Protocol, TypeVar

from raftq.api.http.problems import Problem
from raftq.api.state.admission import Budget

T = TypeVar("T")
U = TypeVar("U")

#: Records that one step reads.
RECORDS_PER_STEP = 25
#: A step that looks at items in memory ends after this time.
_STEP_SECONDS = 0.002
#: Steps after which a page ends, whatever it holds.
_STEPS_MAX = 200
#: A pause, in times of the steps' own duration; how much pause is owed before it is taken; and its maximum.
_PAUSE_FACTOR = 3
_PAUSE_SECONDS = 0.006
_PAUSE_SECONDS_MAX = 0.05
#: After a step of this length, the walks pause on an idle node, too: a heartbeat may need several passes of the loop.
_LONG_STEP_SECONDS = 0.01
#: The node counts as busy for this time after it applied an entry.
_BUSY_SECONDS = 0.25
#: Requests that walk or wait to walk at once.
_REQUESTS_MAX = 64
#: How long a long walk waits for the one before it.
_WAIT_SECONDS = 10.0

#: (maximum number of records, cursor) -> (the records after the cursor, the next cursor)
PageReader = Callable[[int, str | None], tuple[list[T], str | None]]


class ScanRequest(Protocol):
    """The request that asks for a walk."""

    @property
    def client(self) -> str:
        """The client that it counts for."""
        ...

    @property
    def disconnected(self) -> bool:
        """The client has closed the connection."""
        ...

    def release_permit(self) -> object:
        """Let the node begin with another request."""

    async def cancel_on_disconnect(self, work: asyncio.Future[T]) -> T:
        """Return the result of `work`, which is cancelled when the client leaves. Raises ConnectionResetError then."""
        ...


class _SharedScan:
    """A walk that several requests wait for."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task = task
        self.clients = 0


class Scanner:
    """applied_index: returns the index of the last entry that the node applied."""

    def __init__(self, applied_index: Callable[[], int]) -> None:
        self._applied_index = applied_index
        self._index = -1
        self._busy_until = 0.0
        self._step_lock = asyncio.Lock()
        self._long_scan_lock = asyncio.Lock()
        #: Monotonic time until which the walks would have to pause.
        self._pause_until = 0.0
        self._was_long = False
        self._shared: dict[object, _SharedScan] = {}
        #: One unit for each request.
        self._requests = Budget(_REQUESTS_MAX)

    async def step(self, read: Callable[[], T]) -> T:
        """Call `look` when it is its turn. It reads at most ROWS records, and sees the state of that moment."""
        async with self._step_lock:
            owed = self._pause_until - monotonic()
            pauses = owed >= _PAUSE_SECONDS and (self._was_long or self._is_busy())
            await asyncio.sleep(owed if pauses else 0)
            began, cpu_seconds = monotonic(), thread_time()
            try:
                return read()
            finally:
                cpu_seconds = (
                    thread_time() - cpu_seconds
                )  # on a busy machine, the step may have waited for a core meanwhile
                self._was_long = cpu_seconds >= _LONG_STEP_SECONDS
                owed = max(self._pause_until - began, 0.0) + _PAUSE_FACTOR * cpu_seconds
                self._pause_until = monotonic() + min(owed, _PAUSE_SECONDS_MAX)

    async def map_in_steps(
        self, items: Sequence[T], read: Callable[[Sequence[T]], Iterable[U]], size: int = RECORDS_PER_STEP
    ) -> list[U]:
        """Return all that `look` returns for the items. It gets `size` of them at once, and a step may call it several
        times."""
        results: list[U] = []
        parts = iter(range(0, len(items), size))

        def some() -> bool:
            """Return False after the last item."""
            until = monotonic() + _STEP_SECONDS
            for start in parts:
                results.extend(read(items[start : start + size]))
                if monotonic() >= until:
                    return True
            return False

        while await self.step(some):
            pass
        return results

    def _is_busy(self) -> bool:
        now, index = monotonic(), self._applied_index()
        if index != self._index:
            self._index, self._busy_until = index, now + _BUSY_SECONDS
        return now < self._busy_until

    async def page(
        self,
        client: ScanRequest,
        limit: int,
        cursor: str | None,
        read: PageReader[T],
        bytes_max: int | None = None,
    ) -> tuple[list[T], str | None]:
        """Up to `limit` records after the cursor, and the cursor of the next page. With `bytes_max`, the page ends at
        that size. Raises Problem 429, and ConnectionResetError when the client has left."""
        results: list[Any] = []
        with self.permit(client):
            for _ in range(_STEPS_MAX):
                before = cursor
                records, cursor = await self.step(lambda: read(min(limit - len(results), RECORDS_PER_STEP), before))  # noqa: B023
                results += records
                is_full = len(results) >= limit or (bytes_max is not None and sum(map(len, results)) >= bytes_max)
                if is_full or cursor in (None, before):
                    break
                if client.disconnected:
                    raise ConnectionResetError("the client closed the connection")
        return results, cursor

    async def share(self, client: ScanRequest, key: object, scan: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The result of `walk`. Requests with an equal key that arrive before it has ended get the same one. Authorize
        each request first. Raises ConnectionResetError when the client has left."""
        shared = self._shared.get(key)
        if shared is None:
            shared = self._shared[key] = _SharedScan(asyncio.create_task(scan()))
        shared.clients += 1
        try:
            return await client.cancel_on_disconnect(asyncio.shield(shared.task))
        finally:
            shared.clients -= 1
            if not shared.clients:
                del self._shared[key]
                shared.task.cancel()

    @contextmanager
    def permit(self, client: ScanRequest) -> Iterator[None]:
        """Taken by a request that walks. Raises Problem 429 for a client that has too many."""
        client.release_permit()
        name = client.client
        if not self._requests.try_acquire(name):
            raise _busy("The node is reading the maximum number of lists for you: ask for fewer at once, and retry.")
        try:
            yield
        finally:
            self._requests.release(name)

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Held by a long walk: there is one at a time. Raises Problem 429 when the one before it takes too long."""
        try:
            async with asyncio.timeout(_WAIT_SECONDS):
                await self._long_scan_lock.acquire()
        except TimeoutError:
            raise _busy("The node is still answering another request that reads all queues: retry.") from None
        try:
            yield
        finally:
            self._long_scan_lock.release()


def _busy(detail: str) -> Problem:
    return Problem("overloaded", detail, retry_after=1)
