"""`Consumer`: an async iterator over the messages of a queue, which many tasks may share.

Its prefetcher leases messages before the tasks ask for them. It has one lease request under way at a time, for as many
messages as there is room. The request keeps its id until it is answered. So messages that a lost answer contained are
found again, and are not leased to nobody.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn, Protocol

from raftq.client.delivery import Delivery
from raftq.client.errors import OutcomeUnknown, RaftqError, Unavailable
from raftq.client.leases import CLOSE_SECONDS, Leases, WorkSpec
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import LeasedMessage
from raftq.client.settlements import REQUEST_SECONDS
from raftq.client.validation import check_list, check_seconds, queue_name

#: Messages of one lease request.
MESSAGES_MAX = 1000
#: How long a lease request waits for messages: at most this share of the lease, which counts from the request on.
WAIT_SECONDS = 20.0
WAIT_FRACTION = 0.3
#: After this share of the lease, an answer is late: its leases are extended before anyone gets the messages.
LATE_FRACTION = 0.5
#: The pace of the tasks is measured over at least PACE_SECONDS. Prefetched messages last for about AHEAD_SECONDS.
RATE_WINDOW_SECONDS = 0.05
PREFETCH_SECONDS = 0.1
#: If no task takes a message for this time, those that wait here go back to the queue.
IDLE_SECONDS = 2.0
#: Delay of a message that the client's codec cannot decode.
UNDECODABLE_DELAY_SECONDS = 30.0
#: Pauses between attempts after the client has given up: the first one, and the longest. Each is twice the last one.
PAUSE_SECONDS, PAUSE_SECONDS_MAX = 0.2, 5.0

_log = RateLimitedLog(Log("raftq.client"))


class LeasingClient(Protocol):
    """The part of `AsyncClient` that a consumer uses."""

    @property
    def lease(self) -> Callable[..., Awaitable[list[LeasedMessage]]]: ...

    @property
    def leases(self) -> Leases: ...


class Consumer:
    """The messages of one queue, as they come: `async for delivery in consumer`.

    prefetch: number of messages to lease before a task asks for them. None: as many as the tasks start within a tenth
    of a second at their present pace. So quick work is fast, and messages with long work stay in the queue for other
    workers. Those that no task takes within 2 s return there. Prefetched leases are extended, too. Nothing is
    prefetched from a queue with a rate limit, so the work keeps to it. Messages that were not handled are released when
    the iteration ends: when this object is dropped, as after `break`, or when it or the client is closed.
    `async with` waits for that.
    lease_seconds: how long others wait for a message if this program dies. The work may take longer.
    groups: only messages with one of these group keys. The queue needs `max_leased_per_group`.

    The iteration continues when leaders change and connections break. If a node refuses a request, the iteration ends
    and raises the error: NotFound, Unauthorized, Forbidden.
    """

    def __init__(
        self,
        client: LeasingClient,
        queue: str,
        *,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
    ) -> None:
        check_seconds(lease_seconds=lease_seconds)
        check_list("groups", groups, '["ada"]')
        if not isinstance(prefetch, int | None):
            raise TypeError(f"prefetch is a number of messages, not {prefetch!r}")
        if (prefetch or 0) < 0 or lease_seconds <= 0:
            raise ValueError("prefetch must be 0 or more, and lease_seconds more than 0")
        self._prefetcher = _Prefetcher(client, queue_name(queue), prefetch, lease_seconds, groups)
        self._loop: asyncio.AbstractEventLoop | None = None

    def __aiter__(self) -> Consumer:
        return self

    def __iter__(self) -> NoReturn:
        raise TypeError("write `async for message in queue.consume():`, or use raftq.Client, which needs no asyncio")

    async def __anext__(self) -> Delivery:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            raise RuntimeError("the consumer was started in another event loop: call consume() in each loop")
        delivery = await self._prefetcher.next()
        if delivery is None:
            raise StopAsyncIteration
        return delivery

    def serve(self, work: WorkSpec, *, is_shared: bool = False) -> None:
        """Name the work on the messages. A worker calls this.

        is_shared: the tasks may be busy with messages of other consumers, so this one returns all that would wait."""
        self._prefetcher.work, self._prefetcher.is_shared = work, is_shared

    async def close(self) -> None:
        """End the iteration, and release messages that were not handled. Deliveries that tasks already have stay leased
        until they are settled."""
        await asyncio.shield(self.close_soon())

    def close_soon(self) -> asyncio.Task[None]:
        """Like `close`, without waiting."""
        self._loop = None
        return self._prefetcher.close_soon()

    async def __aenter__(self) -> Consumer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        """End the iteration after a `break`. Python may drop the object in any thread."""
        loop = getattr(self, "_loop", None)
        if loop is not None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._prefetcher.close_soon)


class _Request(NamedTuple):
    #: Arguments of `AsyncClient.lease`, with the id of the request.
    arguments: dict[str, Any]
    #: Time of the loop. The leases last at least from then on.
    sent_at: float


class _Prefetcher:
    """Does the work of a Consumer. It must not refer to the Consumer, so that Python can drop that after a `break`."""

    def __init__(
        self,
        client: LeasingClient,
        queue: str,
        prefetch: int | None,
        lease_seconds: float,
        groups: Sequence[str] | None,
    ) -> None:
        self._client, self._queue = client, queue
        self._lease_seconds, self._groups = lease_seconds, groups
        self.work, self.is_shared = WorkSpec(f"the work on {queue}"), False
        #: Number of messages to prefetch. None: follow the pace of the tasks.
        self._prefetch = prefetch
        #: The same for now: 0 until an answer has said whether the queue has a rate limit.
        self._prefetch_target, self._is_rate_limited = 0, False
        #: Messages that tasks got, and the same number when the pace was last measured, with the time of that.
        self._taken, self._measured, self._measured_at = 0, 0, 0.0
        #: A call of `_return_idle` is due.
        self._idle_timer_set = False
        #: Prefetched messages. At the end there is None, or the error that ended the iteration.
        self._ready: asyncio.Queue[Delivery | Exception | None] = asyncio.Queue()
        #: Number of tasks that wait for a message.
        self._waiting = 0
        self._needs_messages = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        #: The lease request under way.
        self._request: _Request | None = None

    async def next(self) -> Delivery | None:
        """Return None after the end. Raises the error that ended the iteration."""
        while True:
            self._waiting += 1
            try:
                if self._request is None:  # else `_run` checks for room after the answer
                    self._fetch_if_needed()
                item = await self._ready.get() if self._ready.empty() else self._ready.get_nowait()
            finally:
                self._waiting -= 1
            if isinstance(item, Delivery):
                if item.take(self.work):
                    self._taken += 1
                    return item
                continue
            self._ready.put_nowait(item)  # for the next call
            if item is not None:
                raise item
            return None

    def close_soon(self) -> asyncio.Task[None]:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        return self._closing

    async def close(self) -> None:
        await self.close_soon()

    async def _close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        with suppress(Exception):  # then the messages come again after their leases have expired
            async with asyncio.timeout(CLOSE_SECONDS):
                if self._request is not None:  # its answer may contain messages, which must be released
                    await self._buffer(self._request, await self._lease(self._request, wait_seconds=0))
        left = [self._ready.get_nowait() for _ in range(self._ready.qsize())]
        self._ready.put_nowait(None)
        if released := self._client.leases.release(item for item in left if isinstance(item, Delivery)):
            await asyncio.wait(released, timeout=CLOSE_SECONDS)
        self._client.leases.close_consumers.discard(self.close)

    def _fetch_if_needed(self) -> None:
        """Start a request if at least half of the prefetched messages are taken, or if a task waits. Small requests are
        inefficient."""
        free = self._free_capacity()
        if free > 0 and (free * 2 >= self._prefetch_target or self._ready.empty()):
            self._needs_messages.set()
            if self._task is None and self._closing is None:
                self._client.leases.close_consumers.add(self.close)
                self._task = asyncio.create_task(self._run())

    def _adapt_prefetch(self) -> None:
        """Prefetch what the tasks take within a moment: many messages with short work, and none with long work, which
        another program could start."""
        now = asyncio.get_running_loop().time()
        if now - self._measured_at > RATE_WINDOW_SECONDS:
            self._prefetch_target = int((self._taken - self._measured) * PREFETCH_SECONDS / (now - self._measured_at))
            self._measured, self._measured_at = self._taken, now

    def _free_capacity(self) -> int:
        return self._prefetch_target + self._waiting - self._ready.qsize()

    async def _run(self) -> None:
        try:
            while True:
                await self._needs_messages.wait()
                self._needs_messages.clear()
                if self._prefetch is None and not self._is_rate_limited:
                    self._adapt_prefetch()
                if (free := self._free_capacity()) > 0:
                    await self._fetch(min(free, MESSAGES_MAX))
                    self._fetch_if_needed()
        except Exception as error:
            self._ready.put_nowait(error)

    async def _fetch(self, count: int) -> None:
        """Repeat one request until it is answered. Raises Refused."""
        arguments = {
            "max": count,
            "lease_seconds": self._lease_seconds,
            "groups": self._groups,
            "request_id": secrets.token_hex(16),
            "request_seconds": REQUEST_SECONDS,
        }
        request = self._request = _Request(arguments, asyncio.get_running_loop().time())
        wait_seconds = min(WAIT_SECONDS, self._lease_seconds * WAIT_FRACTION)
        pause_seconds = PAUSE_SECONDS
        with self._client.leases.guard_request(self._queue, request.sent_at, arguments):
            while True:
                try:
                    messages = await self._lease(request, wait_seconds=wait_seconds)
                    break
                except (Unavailable, OutcomeUnknown) as error:
                    _log.warning(f"cannot lease messages of {self._queue}, retrying: {error}")
                    await asyncio.sleep(pause_seconds)
                    pause_seconds = min(pause_seconds * 2, PAUSE_SECONDS_MAX)
        await self._buffer(request, messages)
        self._request = None

    async def _lease(self, request: _Request, *, wait_seconds: float) -> list[LeasedMessage]:
        return await self._client.lease(self._queue, wait_seconds=wait_seconds, **request.arguments)

    async def _buffer(self, request: _Request, messages: Sequence[LeasedMessage]) -> None:
        """Make the messages available to the tasks. After a late answer, their leases may have expired, or be about to:
        then they are extended first."""
        leases, now = self._client.leases, asyncio.get_running_loop().time()
        is_late = now - request.sent_at > self._lease_seconds * LATE_FRACTION
        until = (now if is_late else request.sent_at) + self._lease_seconds
        if messages:
            self._is_rate_limited = messages[0].rate_limited
            self._prefetch_target = (
                0 if self._is_rate_limited else self._prefetch_target if self._prefetch is None else self._prefetch
            )
        deliveries = [Delivery(message, leases, self._queue, self._lease_seconds, until) for message in messages]
        leases.hold(deliveries)
        if is_late and deliveries:
            try:
                await leases.extend(deliveries)
            except RaftqError:
                leases.release(deliveries)
                return
        for delivery in deliveries:
            if (decode_error := leases.coding.decode_error(delivery.body)) is None:
                self._ready.put_nowait(delivery)
            else:
                self._release_undecodable(delivery, decode_error)
        if not self._idle_timer_set:
            self._start_idle_timer()

    def _release_undecodable(self, delivery: Delivery, decode_error: str) -> None:
        """Leave a message that this program cannot read to others, without a failure."""
        _log.warning(
            f"cannot decode messages of {self._queue}: {decode_error}. They stay in the queue, and are tried again every "
            f"{UNDECODABLE_DELAY_SECONDS:g} s: give this program the codec and the key with which they were sent"
        )
        self._client.leases.release([delivery], UNDECODABLE_DELAY_SECONDS)

    def _start_idle_timer(self) -> None:
        self._idle_timer_set = True
        asyncio.get_running_loop().call_later(IDLE_SECONDS, self._release_idle, self._taken)

    def _release_idle(self, taken: int) -> None:
        """Release messages that no task has taken for a while: another program may be free. Keep those that `prefetch`
        asks for. If the tasks are shared, keep only as many as they took in that time."""
        self._idle_timer_set = False
        newly_taken, left = self._taken - taken, self._ready.qsize()
        if self._closing is not None or not left:
            return
        if self._waiting or (newly_taken and not (self.is_shared and newly_taken < left)):
            self._start_idle_timer()  # a waiting task takes the messages in the next pass of the loop
            return
        keep_count = newly_taken if self.is_shared else 0 if self._prefetch is None else self._prefetch_target
        waiting = [self._ready.get_nowait() for _ in range(left)]
        deliveries = [item for item in waiting if isinstance(item, Delivery)]
        for item in [*deliveries[:keep_count], *(item for item in waiting if not isinstance(item, Delivery))]:
            self._ready.put_nowait(item)
        self._client.leases.release(deliveries[keep_count:])
        if newly_taken:
            self._start_idle_timer()
