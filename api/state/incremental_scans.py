"""Scans: reads of many queues, messages or other records, split into steps so that they do not block the event loop.

A step reads at most RECORDS_PER_STEP records, and then yields to the loop. The steps of a `Scanner`'s scans run one
at a time, in order. While the node is applying log entries, scans are throttled: they pause for three times as long as
their steps took, so together they use a quarter of the loop's time. Short steps share one pause, since each pause costs
a busy machine a wake-up of the process. A node has two scanners: one for requests, and one for its background scans.

A scan is cancelled when its last client disconnects. A client that starts too many scans is refused with 429.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from time import monotonic, thread_time
from typing import Any, Protocol

from raftq.api.http.problems import Problem
from raftq.api.state.admission import Budget
from raftq.common.shielding import shield
from raftq.replication.replica import NotLeader
from raftq.storage.errors import EnvironmentDamaged

#: Maximum number of records that a scan reads in one step, that is, before it yields to the event loop.
RECORDS_PER_STEP = 25
#: How long `map_in_steps` processes items that are already in memory before it yields to the event loop.
_STEP_SECONDS = 0.002
#: Maximum number of reads, of up to RECORDS_PER_STEP records each, for one page. After that, the page is returned even
#: if it is not full.
_STEPS_MAX = 200
#: Scans are throttled by pauses. Each read adds `_PAUSE_FACTOR` times its CPU time to the pause that is due. The
#: scanner sleeps only once that pause has reached `_PAUSE_SECONDS`, and for at most `_PAUSE_SECONDS_MAX`.
_PAUSE_FACTOR = 3
_PAUSE_SECONDS = 0.006
_PAUSE_SECONDS_MAX = 0.05
#: If one read has blocked the event loop for this long, scans pause even on an idle node. Merely yielding is not
#: enough, because handling a Raft heartbeat may need several loop iterations.
_LONG_STEP_SECONDS = 0.01
#: The node counts as busy for this long after it has applied a log entry.
_BUSY_SECONDS = 0.25
#: Maximum number of concurrent requests that are scanning or waiting to scan.
_REQUESTS_MAX = 64
#: How long a scan of all queues (see `Scanner.exclusive`) waits for the previous such scan to finish, before it is
#: refused.
_WAIT_SECONDS = 10.0

#: Reads one page: (maximum number of records, cursor) -> (the records after the cursor, the next cursor).
type PageReader[T] = Callable[[int, str | None], tuple[list[T], str | None]]


class ScanRequest(Protocol):
    """The members of `RequestContext` that a scan uses."""

    @property
    def client(self) -> str:
        """The client that the scan is charged to: the id of its token, or its address."""
        ...

    @property
    def disconnected(self) -> bool:
        """Whether the client has closed the connection."""
        ...

    def release_permit(self) -> object:
        """Stop counting the request against the limit on requests in flight, so that another request can start."""

    async def cancel_on_disconnect[T](self, work: asyncio.Future[T]) -> T:
        """Await `work` and return its result. If the client disconnects, cancel it and raise ConnectionResetError."""
        ...


class _SharedScan:
    """A running scan whose result several requests are waiting for."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task = task
        self.clients = 0


class Scanner:
    """Runs scans one step at a time, and throttles them."""

    def __init__(self, applied_index: Callable[[], int], fail: Callable[[Exception], None]) -> None:
        """`applied_index` returns the index of the last applied log entry. `fail` reports damaged tables."""
        self._applied_index = applied_index
        self._fail = fail
        self._index = -1
        self._busy_until = 0.0
        self._step_lock = asyncio.Lock()
        self._long_scan_lock = asyncio.Lock()
        #: Monotonic time until which scans would have to pause to stay within their CPU share.
        self._pause_until = 0.0
        self._was_long = False
        self._shared: dict[object, _SharedScan] = {}
        #: Budget of concurrent scanning requests. Each request takes one unit.
        self._requests = Budget(_REQUESTS_MAX)

    async def step[T](self, read: Callable[[], T]) -> T:
        """Call `read` and return its result, after the earlier calls of all scans and after any throttling pause.

        `read` blocks the event loop, so it must read at most RECORDS_PER_STEP records. It sees the tables as they are
        when it runs. If they are damaged, this reports that to the node, and raises NotLeader, as when a snapshot
        replaces them: a scan in the background has no request that would report the damage.
        """
        async with self._step_lock:
            owed = self._pause_until - monotonic()
            pauses = owed >= _PAUSE_SECONDS and (self._was_long or self._is_busy())
            await asyncio.sleep(owed if pauses else 0)
            began = monotonic()
            cpu_seconds = thread_time()
            try:
                return read()
            except EnvironmentDamaged as error:
                self._fail(error)
                raise NotLeader(None) from error
            finally:
                self._add_pause(began, thread_time() - cpu_seconds)

    def _add_pause(self, began: float, cpu_seconds: float) -> None:
        """Add the pause for a step. Its CPU time counts, since on a busy machine it may have waited for a core."""
        self._was_long = cpu_seconds >= _LONG_STEP_SECONDS
        owed = max(self._pause_until - began, 0.0) + _PAUSE_FACTOR * cpu_seconds
        self._pause_until = monotonic() + min(owed, _PAUSE_SECONDS_MAX)

    async def map_in_steps[T, U](
        self, items: Sequence[T], read: Callable[[Sequence[T]], Iterable[U]], size: int = RECORDS_PER_STEP
    ) -> list[U]:
        """Call `read` on chunks of `size` items, and return all results.

        After every `_STEP_SECONDS` of work, which may cover several chunks, this yields to the event loop and may be
        throttled.
        """
        results: list[U] = []
        parts = iter(range(0, len(items), size))

        def run_step() -> bool:
            """Process chunks for `_STEP_SECONDS`. Return False after the last item."""
            until = monotonic() + _STEP_SECONDS
            for start in parts:
                results.extend(read(items[start : start + size]))
                if monotonic() >= until:
                    return True
            return False

        while await self.step(run_step):
            pass
        return results

    async def repeat_in_steps(self, read: Callable[[], Awaitable[bool]]) -> None:
        """Await `read` until it returns False, and throttle it like `map_in_steps`.

        `read` usually finishes without suspending. It runs outside the lock, so that it may take steps of its own.
        """
        has_more = True
        while has_more:
            began = await self.step(monotonic)
            cpu_seconds = thread_time()
            has_more = await read()
            while has_more and monotonic() < began + _STEP_SECONDS:
                has_more = await read()
            self._add_pause(began, thread_time() - cpu_seconds)

    def _is_busy(self) -> bool:
        now = monotonic()
        index = self._applied_index()
        if index != self._index:
            self._index = index
            self._busy_until = now + _BUSY_SECONDS
        return now < self._busy_until

    async def page[T](
        self,
        client: ScanRequest,
        limit: int,
        cursor: str | None,
        read: PageReader[T],
        bytes_max: int | None = None,
    ) -> tuple[list[T], str | None]:
        """Read up to `limit` records after the cursor, in steps. Return them and the cursor of the next page.

        With `bytes_max`, the page is cut off at that size. Raises Problem 429, or ConnectionResetError if the client
        has disconnected.
        """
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

    async def share[T](self, client: ScanRequest, key: object, scan: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `scan` and return its result. Requests with an equal key that arrive while it runs share that result.

        Authorize each request first. Raises ConnectionResetError if the client has disconnected.
        """
        shared = self._shared.get(key)
        if shared is None:
            shared = self._shared[key] = _SharedScan(asyncio.create_task(scan()))
        shared.clients += 1
        try:
            return await client.cancel_on_disconnect(asyncio.create_task(shield(shared.task)))
        finally:
            shared.clients -= 1
            if not shared.clients:
                del self._shared[key]
                shared.task.cancel()

    @contextmanager
    def permit(self, client: ScanRequest) -> Iterator[None]:
        """During the `with` block, count the request against the limit on scans, instead of that on requests in flight.

        Raises Problem 429 if the client has too many scans.
        """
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
        """Lock that allows one long scan at a time. Raises Problem 429 if the previous long scan takes too long."""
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
