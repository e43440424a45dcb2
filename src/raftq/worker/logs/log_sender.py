"""`LogSender`: sends the logs of attempts in the background. No job and no settlement ever waits for it."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, NamedTuple, Protocol

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.connection.api_request import ApiRequest
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import OutcomeUnknown, Refused, Unavailable, one_line
from raftq.client.log import Log, RateLimitedLog
from raftq.client.operations.base import queue_path
from raftq.requests import PERIOD_SECONDS_MAX
from raftq.worker.logs import log_capture
from raftq.worker.logs.log_obstacles import obstacles

LINGER_SECONDS = 0.2
REQUEST_BYTES_MAX = 256 << 10
#: Above the first size, a log is replaced by a note that says so. Above the second, the note is dropped too.
LOG_BYTES_MAX = 4 << 20
WAITING_BYTES_MAX = 16 << 20
#: A node searches for a log within a minute of its attempt, so the age in a request must not be much older.
REQUEST_SECONDS_MAX: Final = 30.0
RETRY_SECONDS = 1.0
CLOSE_SECONDS = 2.0
#: Bytes counted for each log besides its text. This also keeps a request below a node's limit of 1,000 logs.
_OVERHEAD_BYTES: Final = 300
_OVERLOAD: Final = b"[this log is not kept: the worker's logs arrived faster than it could send them]\n"

_log = Log("raftq.worker")

#: A client and the name of a queue.
_Target = tuple[AsyncClient, str]


class Handler(Protocol):
    name: str
    declared_function: Callable[..., Any]


class _WaitingLog(NamedTuple):
    message_id: str
    delivery: int
    #: The loop's time at the start of the attempt.
    began_at: float
    text: bytes
    size: int


class LogSender:
    """Use it in the worker's event loop."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        self._waiting = defaultdict[_Target, deque[_WaitingLog]](deque)
        #: The size of the logs that wait or are being sent.
        self._bytes = 0
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._checked_handlers: set[Handler] = set()
        self._warnings = RateLimitedLog(_log)

    async def capture[T](
        self, handler: Handler, client: AsyncClient, delivery: Delivery, attempt: Callable[[], Awaitable[T]]
    ) -> T:
        """Run the attempt, and send its log afterwards, however it ends."""
        self._prepare(handler)
        began_at = self._time()
        lines = log_capture.AttemptLines(delivery.id)
        token = log_capture.current_sink.set(lines)
        try:
            return await attempt()
        finally:
            with suppress(ValueError):  # the garbage collector closes an abandoned task in another context
                log_capture.current_sink.reset(token)
            self._add(client, delivery, began_at, lines.close())

    def _prepare(self, handler: Handler) -> None:
        tapped = log_capture.tapped_handler()
        if handler not in self._checked_handlers:
            self._checked_handlers.add(handler)
            with suppress(Exception):  # the check looks at the program's objects, and must not fail its job
                for obstacle in obstacles(handler.declared_function, tapped):
                    _log.warning("%s has keep_log, but %s", handler.name, obstacle)
        log_capture.install(tapped)

    def _add(self, client: AsyncClient, delivery: Delivery, began_at: float, text: bytes) -> None:
        if not text or self._is_closed:
            return
        if self._bytes >= LOG_BYTES_MAX:
            self._warnings.warning("some jobs' logs are not kept: they arrive faster than they can be sent")
            text = _OVERLOAD
        if self._bytes >= WAITING_BYTES_MAX:
            return

        log = _WaitingLog(delivery.id, delivery.deliveries, began_at, text, len(text) + _OVERHEAD_BYTES)
        self._waiting[client, delivery.queue].append(log)
        self._bytes += log.size
        if self._task is None:
            self._task = asyncio.create_task(self._run(), context=Context())

    async def flush(self) -> None:
        """Wait briefly until the logs are sent."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=CLOSE_SECONDS)

    def close(self) -> None:
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            _log.warning("the logs of the last jobs may be missing: the worker has stopped before they were sent")

    async def _run(self) -> None:
        try:
            while self._waiting:
                if self._bytes < REQUEST_BYTES_MAX:
                    await asyncio.sleep(LINGER_SECONDS)
                if not all([await self._send_next(target) for target in list(self._waiting)]):
                    await asyncio.sleep(RETRY_SECONDS)
        finally:
            self._task = None

    async def _send_next(self, target: _Target) -> bool:
        """Send one request. Return False if the cluster cannot take it now, so that its logs wait again."""
        client, queue = target
        logs = self._take(target)
        try:
            await self._send(client, queue, logs)
        except Exception as error:
            is_disk_full = isinstance(error, Refused) and error.status == 507
            if is_disk_full or isinstance(error, Unavailable | OutcomeUnknown | TimeoutError):
                self._waiting[target].extendleft(reversed(logs))
                return False
            # Later logs are still sent, since a story names the reason of a refusal only while that lasts.
            self._warnings.warning(f"the logs of jobs in {queue} are not kept", f": {one_line(error)}")
        self._bytes -= sum(log.size for log in logs)
        return True

    def _take(self, target: _Target) -> list[_WaitingLog]:
        waiting = self._waiting[target]
        taken = [waiting.popleft()]
        size = taken[0].size
        while waiting and (size := size + waiting[0].size) <= REQUEST_BYTES_MAX:
            taken.append(waiting.popleft())
        if not waiting:
            del self._waiting[target]
        return taken

    async def _send(self, client: AsyncClient, queue: str, logs: list[_WaitingLog]) -> None:
        now = self._time()
        items = [
            {
                "id": log.message_id,
                "delivery": log.delivery,
                "log": log.text.decode(),
                "age_seconds": min(now - log.began_at, PERIOD_SECONDS_MAX),
            }
            for log in logs
        ]
        request = ApiRequest("POST", queue_path(queue, "/logs"), idempotent=True)
        async with asyncio.timeout(REQUEST_SECONDS_MAX):
            await internals.exchange(client, request, dict[str, Any], {"logs": items})
