"""Coalesces concurrent calls of `Queue.enqueue`, one message each, into few bulk requests.

Each queue has one `Coalescer`, so messages are stored in call order. An invalid message does not affect other messages:
if a node refuses a request because of its content, the request is bisected until only that message is refused. Messages
stay in memory only while their callers wait for the response.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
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


class _Call(PendingCall):
    message: msgspec.Raw
    #: Event loop time at which the call times out.
    deadline: float


class Producer:
    """Sends the messages of `Queue.enqueue`, with one coalescer per queue. `encode` serializes a message to msgpack."""

    def __init__(
        self, send: Send, batching: Batching, timeout_seconds: float, encode: Callable[[NewMessage], bytes] = encode
    ) -> None:
        self._timeout_seconds, self._encode = timeout_seconds, encode
        self._is_closed = False
        #: Queue name -> its coalescer.
        self._coalescers: Coalescers[str, _Call] = Coalescers(lambda queue: _QueueCoalescer(queue, send, batching))

    def enqueue(self, queue: str, message: NewMessage) -> asyncio.Future[EnqueuedMessage]:
        """Add the message to its queue's next request.

        Raises TypeError for a body that cannot be sent, and RuntimeError after `close`. The returned future raises the
        errors of `AsyncClient.enqueue`.
        """
        if self._is_closed:
            raise RuntimeError(CLOSED)
        encoded = msgspec.Raw(self._encode(message))
        coalescer = self._coalescers[queue]
        future: asyncio.Future[EnqueuedMessage] = coalescer.loop.create_future()
        if message.batch is not None and message.dedup_id is not None:
            future.add_done_callback(partial(on_part_enqueued, queue, message))
        # A timeout of 0 means a single attempt, so the call gets no deadline: it must not expire while it waits behind
        # earlier requests.
        deadline = coalescer.loop.time() + (self._timeout_seconds or math.inf)
        coalescer.waiting.append(_Call(future, encoded, deadline))
        return future

    async def close(self) -> None:
        """Stop accepting messages, and wait until all pending calls have completed."""
        self._is_closed = True
        await self._coalescers.flush()


class _QueueCoalescer(Coalescer[_Call]):
    def __init__(self, queue: str, send: Send, batching: Batching) -> None:
        super().__init__(batching.messages_max, batching.linger_seconds)
        self._queue, self._send, self._bytes_max = queue, send, batching.bytes_max
        #: The previous request's error, if the cluster was unavailable. Calls that timed out while they waited behind
        #: that request fail with this error.
        self._last_error: Unavailable | None = None

    def next_calls(self) -> list[_Call]:
        calls: list[_Call] = []
        size = 0
        latest = self.waiting[0].deadline + _AGE_SECONDS_MAX
        while self.waiting and len(calls) < self._calls_max and self.waiting[0].deadline <= latest:
            size += len(self.waiting[0].message)
            if calls and size > self._bytes_max:
                break
            calls.append(self.waiting.popleft())
        return calls

    async def send(self, calls: list[_Call]) -> None:
        now = self.loop.time()
        too_late = self._last_error or Unavailable("the timeout ended before the message could be sent")
        fail_calls([call for call in calls if call.deadline <= now], too_late)
        calls = [call for call in calls if not call.future.done()]
        if not calls:
            return
        try:
            self.set_results(calls, await self._send(self._queue, [call.message for call in calls], calls[-1].deadline))
            self._last_error = None
        except Exception as error:
            self._last_error = first_error = error if isinstance(error, Unavailable) else None
            if len(calls) == 1 or not _may_succeed_in_parts(error):
                fail_calls(calls, error)
                return
            middle = len(calls) // 2
            await self.send(calls[:middle])
            # Give the callers of the first half their results now, since sending the second half may block on a full
            # queue.
            self.deliver(len(self._undelivered))
            self._last_error = self._last_error or first_error
            await self.send(calls[middle:])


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
