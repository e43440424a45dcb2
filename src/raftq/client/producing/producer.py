"""Coalesces concurrent calls of `Queue.enqueue`, one message each, into few bulk requests.

Each queue has one `Coalescer`, so messages are stored in call order. An invalid message does not affect other messages:
if a node refuses a request because of its content, the request is bisected until only that message is refused. Messages
stay in memory only while their callers wait for the response.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial

import msgspec

from raftq.client.connection.event_loop_binding import CLOSED
from raftq.client.connection.request_coalescing import Coalescer, Coalescers, PendingCall, fail_calls
from raftq.client.encoding.body_encoding import encode
from raftq.client.errors import Busy, Refused, Unavailable, is_content_error
from raftq.client.models import EnqueuedMessage, NewMessage
from raftq.client.producing.dropped_message_warnings import on_part_enqueued
from raftq.client.validation import check_seconds

#: Sends encoded messages to a queue in one request. The last argument is a deadline in event loop time. Raises Busy at
#: once, without retrying, if a request with several messages does not fit into the queue.
Send = Callable[[str, list[msgspec.Raw], float], Awaitable[list[EnqueuedMessage]]]
#: Continues a request that was already sent, until a deadline in event loop time.
Resume = Callable[[float], Awaitable[list[EnqueuedMessage]]]

#: Messages share a request only if they were submitted within this many seconds of each other. A request has a single
#: deadline, which must be close to the deadline of each call.
_AGE_SECONDS_MAX = 1.0


class Batching(msgspec.Struct, frozen=True, kw_only=True):
    """How `Queue.enqueue` combines calls into requests.

    Args:
        messages_max, bytes_max: Limits of one request. The node's own limits also apply (`limits.batch_messages`,
            1,000).
        linger_seconds: How long a message waits for further messages if no request is in flight.
    """

    messages_max: int = 1000
    bytes_max: int = 4 * 1024 * 1024
    linger_seconds: float = 0.0

    def __post_init__(self) -> None:
        check_seconds(linger_seconds=self.linger_seconds)
        if self.messages_max < 1:
            raise ValueError(f"messages_max must be 1 or more, not {self.messages_max}")


def seconds_until(deadline: float) -> float | None:
    """Convert a deadline in event loop time to the `timeout_seconds` of a request."""
    if deadline == math.inf:
        return None
    return max(deadline - asyncio.get_running_loop().time(), 0.001)


class _Call(PendingCall):
    message: msgspec.Raw
    #: Event loop time at which the call times out.
    deadline: float
    #: Set for an adopted `DirectCall`, whose request is already on its way.
    resume: Resume | None = None


class DirectCall(msgspec.Struct, eq=False):
    """An enqueue whose caller sends the first attempt itself."""

    queue: str
    #: Event loop time at which the call times out.
    deadline: float
    #: Gets the result, if the event loop adopts the call.
    future: asyncio.Future[EnqueuedMessage]
    resume: Resume
    #: Called in the event loop when the caller no longer waits on its socket.
    on_handover: Callable[[], None]

    async def result(self) -> EnqueuedMessage:
        """Raises RuntimeError in another event loop, which takes the place of a blocking client's loop at exit."""
        if asyncio.get_running_loop() is not self.future.get_loop():
            raise RuntimeError(CLOSED)
        return await self.future

    def ignore_result(self) -> None:
        """Keep asyncio from logging an error that no caller waits for."""
        self.future.cancel()
        if not self.future.cancelled():
            self.future.exception()


class Producer:
    """Sends the messages of `Queue.enqueue`, with one coalescer per queue. `encode` serializes a message to msgpack."""

    def __init__(
        self, send: Send, batching: Batching, timeout_seconds: float, encode: Callable[[NewMessage], bytes] = encode
    ) -> None:
        self._timeout_seconds = timeout_seconds
        self._encode = encode
        self._is_closed = False
        self._loop = asyncio.get_running_loop()
        self._lingers = batching.linger_seconds > 0
        #: The announced calls. Removal is atomic, and decides whether the caller or the event loop completes a call.
        self._direct_calls: dict[DirectCall, bool] = {}
        #: Queue name -> its coalescer.
        self._coalescers: Coalescers[str, _Call] = Coalescers(lambda queue: _QueueCoalescer(queue, send, batching))
        #: The started generator of `_cancel_at_loop_end`, once a call was abandoned.
        self._loop_end: AsyncGenerator[None] | None = None

    def enqueue(
        self, queue: str, message: NewMessage, encoded: msgspec.Raw | None = None
    ) -> asyncio.Future[EnqueuedMessage]:
        """Add the message to its queue's next request. Pass `encoded` if the message is already serialized.

        Raises TypeError for a body that cannot be sent, and RuntimeError after `close`. The returned future raises the
        errors of `AsyncClient.enqueue`.
        """
        if self._is_closed:
            raise RuntimeError(CLOSED)
        if encoded is None:
            encoded = msgspec.Raw(self._encode(message))
        coalescer = self._coalescers[queue]
        for earlier in self._direct_calls.copy():
            if earlier.queue == queue:
                self._adopt(earlier)
        future: asyncio.Future[EnqueuedMessage] = coalescer.loop.create_future()
        may_be_duplicate_part = message.batch is not None and message.dedup_id is not None
        if may_be_duplicate_part:
            future.add_done_callback(partial(on_part_enqueued, queue, message))
        # A timeout of 0 means a single attempt, so the call gets no deadline: it must not expire while it waits behind
        # earlier requests.
        deadline = coalescer.loop.time() + (self._timeout_seconds or math.inf)
        coalescer.waiting.append(_Call(future, encoded, deadline))
        return future

    async def close(self) -> None:
        """Stop accepting messages, and wait until all pending calls have completed."""
        self._is_closed = True
        for call in self._direct_calls.copy():
            self._adopt(call)
        await self._coalescers.flush()
        if self._loop_end is not None:
            await self._loop_end.aclose()

    def would_send_at_once(self, queue: str) -> bool:
        """In any thread: return whether a message for this queue would have nothing to wait for."""
        return not (self._is_closed or self._lingers or queue in self._coalescers)

    def create_direct_call(self, queue: str, resume: Resume, on_handover: Callable[[], None]) -> DirectCall:
        deadline = self._loop.time() + self._timeout_seconds
        return DirectCall(queue, deadline, self._loop.create_future(), resume, on_handover)

    def announce(self, call: DirectCall) -> bool:
        """In any thread: make later messages and `close` wait for the call. Return whether it may be sent."""
        # Each side writes before it reads, so either this thread sees the event loop's work, or the loop sees the call.
        self._direct_calls[call] = True
        if self.would_send_at_once(call.queue):
            return True
        return not self.withdraw(call)  # an adopted call already has its turn

    def withdraw(self, call: DirectCall) -> bool:
        """In any thread: take back an announced call. Return False if the event loop has adopted it."""
        return self._direct_calls.pop(call, False)

    def take_over(self, call: DirectCall) -> None:
        """Continue a call whose caller no longer waits on its socket. This may be repeated."""
        self._adopt(call)
        call.on_handover()

    def take_over_abandoned(self, call: DirectCall) -> None:
        """Like `take_over`, for a call whose caller was interrupted or cancelled."""
        self.take_over(call)
        call.ignore_result()

        if self._loop_end is None and not self._is_closed:
            self._loop_end = self._cancel_at_loop_end()
            with suppress(StopIteration):
                self._loop_end.asend(None).send(None)

    async def _cancel_at_loop_end(self) -> AsyncGenerator[None]:
        """`asyncio.run` ends by cancelling all tasks, but misses the coalescer that adopts the call of such a task.

        It closes all started async generators afterwards. Those of the program may still enqueue meanwhile.
        """
        try:
            yield
        finally:
            self._loop_end = None
            if not any(coalescer.is_awaited for coalescer in self._coalescers.values()):
                self._coalescers.cancel()
                await self._coalescers.flush()

    def _adopt(self, call: DirectCall) -> None:
        if self.withdraw(call):
            self._coalescers[call.queue].waiting.append(_Call(call.future, msgspec.Raw(), call.deadline, call.resume))


class _QueueCoalescer(Coalescer[_Call]):
    def __init__(self, queue: str, send: Send, batching: Batching) -> None:
        super().__init__(batching.messages_max, batching.linger_seconds)
        self._queue = queue
        self._send = send
        self._bytes_max = batching.bytes_max
        #: The previous request's error, if the cluster was unavailable. Calls that timed out while they waited behind
        #: that request fail with this error.
        self._last_error: Unavailable | None = None

    def _has_enough_calls(self) -> bool:
        """Do not linger for a lone caller, which can send its next message itself once this coalescer has ended."""
        serves_lone_caller = len(self._undelivered) == 1 and not self.waiting
        return serves_lone_caller or super()._has_enough_calls()

    def next_calls(self) -> list[_Call]:
        if self.waiting[0].resume is not None:
            return [self.waiting.popleft()]
        calls: list[_Call] = []
        size = 0
        latest = self.waiting[0].deadline + _AGE_SECONDS_MAX
        while self.waiting and len(calls) < self._calls_max and self.waiting[0].deadline <= latest:
            size += len(self.waiting[0].message)
            needs_next_request = size > self._bytes_max or self.waiting[0].resume is not None
            if calls and needs_next_request:
                break
            calls.append(self.waiting.popleft())
        return calls

    async def send(self, calls: list[_Call]) -> None:
        resume = calls[0].resume
        if resume is None:  # a request that is on its way needs an outcome, even if its call has ended
            calls = self._drop_ended(calls)
        if not calls:
            return
        try:
            if resume is None:
                results = await self._send(self._queue, [call.message for call in calls], calls[-1].deadline)
            else:
                results = await resume(calls[0].deadline)
            self.set_results(calls, results)
            self._last_error = None
        except Exception as error:
            self._last_error = error if isinstance(error, Unavailable) else None
            if len(calls) > 1 and _may_succeed_in_parts(error):
                await self._send_halves(calls)
            else:
                fail_calls(calls, error)

    async def _send_halves(self, calls: list[_Call]) -> None:
        error_of_whole = self._last_error
        middle = len(calls) // 2
        await self.send(calls[:middle])
        # Give the callers of the first half their results now, since sending the second half may block on a full queue.
        self.deliver(len(self._undelivered))
        if self._last_error is None:
            self._last_error = error_of_whole
        await self.send(calls[middle:])

    def _drop_ended(self, calls: list[_Call]) -> list[_Call]:
        """Fail the calls that have timed out, and return the calls that still wait."""
        now = self.loop.time()
        if late := [call for call in calls if call.deadline <= now]:
            fail_calls(late, self._last_error or Unavailable("the timeout ended before the message could be sent"))
        return [call for call in calls if not call.future.done()]


def _may_succeed_in_parts(error: Exception) -> bool:
    """Return whether a node refused the request because of its content or size, so that a subset of its messages may
    succeed.
    """
    if isinstance(error, Busy):
        return error.is_queue_full
    if not isinstance(error, Refused):
        return False
    if error.status == 403:
        return "batch" in error.fields
    return is_content_error(error) or error.type.endswith(("/unknown-batch", "/conflict"))
