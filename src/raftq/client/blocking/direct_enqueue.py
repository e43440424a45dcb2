"""Sends a blocking `enqueue` from the calling thread, which saves two thread switches.

The caller announces its call to the `Producer`, sends the first attempt, and withdraws the call after a plain success.
Until then the event loop can adopt the call, which then continues like any other.
`client/connection/DESIGN.md` has the reasons.
"""

import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeGuard

import msgspec

from raftq.client.blocking.background_loop import CLOSED_IN_FLIGHT, BackgroundLoop
from raftq.client.client import AsyncClient, Queue, enqueue_request, seconds_until
from raftq.client.connection.direct_attempt import DirectAttempt
from raftq.client.connection.event_loop_binding import CLOSED
from raftq.client.encoding.body_encoding import keep_offsets, prepare_messages
from raftq.client.encoding.tracing import producer_span
from raftq.client.errors import OutcomeUnknown
from raftq.client.models import Enqueued, EnqueuedMessage, NewMessage
from raftq.client.operations.base import decode_response
from raftq.client.producing.dropped_message_warnings import warn_of_duplicate_parts, warn_of_own_duplicate
from raftq.client.producing.producer import DirectCall

#: A larger message seldom fits into the socket's buffer, and the thread switches are a small part of its time.
_MESSAGE_BYTES_MAX = 64 * 1024
#: After calls have overlapped, the event loop sends this many. An adoption costs more than the loop's own request.
_CALLS_AFTER_OVERLAP = 3


class DirectEnqueues:
    """The blocking enqueues of a client that is bound to the `background` loop. Any number of threads may call it."""

    def __init__(self, client: AsyncClient, background: BackgroundLoop) -> None:
        self._client = client
        self.background = background
        #: Thread id -> the call that this thread is sending.
        self._sending: dict[int, DirectCall] = {}
        #: The threads that are in `enqueue`, and how many further calls go to the loop. Both only affect the speed.
        self._callers: set[int] = set()
        self._calls_for_loop = 0

    def enqueue(self, queue: Queue, message: NewMessage) -> EnqueuedMessage:
        """The blocking form of `Queue._enqueue`."""
        self.hand_over_interrupted_call()
        thread = threading.get_ident()
        try:
            self._callers.add(thread)
            if len(self._callers) > 1:
                self._calls_for_loop = _CALLS_AFTER_OVERLAP
            elif self._calls_for_loop > 0:
                self._calls_for_loop -= 1
            elif self._may_send(queue.name, message):
                return self._enqueue_here(queue, message)
            return self.background.call(queue._enqueue(message))
        finally:
            self._callers.discard(thread)

    def _enqueue_here(self, queue: Queue, message: NewMessage) -> EnqueuedMessage:
        with producer_span(queue.name):
            [message] = prepare_messages([message])
            enqueued = self._send(queue.name, message)
        if enqueued.duplicate:
            warn_of_own_duplicate(queue.name, [enqueued])
        return enqueued

    def hand_over_interrupted_call(self) -> None:
        """A signal handler or a destructor must not wait for the call that it has interrupted."""
        call = self._sending.get(threading.get_ident())
        if call is not None:
            self._hand_over(call)

    def _may_send(self, queue: str, message: NewMessage) -> bool:
        if not self.background.runs_beside_caller or not _may_block_on_sockets():
            return False
        # Follow-up messages may need a request for the token's namespace, and a codec need not be thread-safe.
        coding = self._client._coding
        if message.then or coding.is_suspended or coding.has_codec_for(message):
            return False
        return self._client._producer.would_send_at_once(queue)

    def _send(self, queue: str, message: NewMessage) -> EnqueuedMessage:
        encoded = _encode_plain(message)
        enqueued = None
        if _fits(encoded) and (attempt := self._prepare_attempt(queue, encoded)):
            enqueued = self._send_attempt(queue, attempt)
        if enqueued is None:
            return self.background.call(self._send_in_loop(queue, message, encoded))
        if enqueued.duplicate:
            warn_of_duplicate_parts(queue, [message], [enqueued])
        return enqueued

    async def _send_in_loop(self, queue: str, message: NewMessage, encoded: msgspec.Raw | None) -> EnqueuedMessage:
        return await self._client.producer.enqueue(queue, message, encoded)

    def _prepare_attempt(self, queue: str, encoded: msgspec.Raw) -> DirectAttempt | None:
        sender = self._client._caller
        taken = sender.take_direct()
        if taken is None:
            return None
        url, connection = taken
        request = self._client._with_text_bodies(enqueue_request(queue, [encoded]))
        return DirectAttempt(sender, url, connection, request)

    def _send_attempt(self, queue: str, attempt: DirectAttempt) -> EnqueuedMessage | None:
        """Send the first attempt from this thread, and return the result of the enqueue.

        If the attempt is no plain success, or the event loop has adopted the call meanwhile, wait for the loop to
        complete the call. Return None if nothing was sent, because another call or `close` came first.
        """
        producer = self._client._producer
        thread = threading.get_ident()
        call = producer.create_direct_call(queue, partial(self._continue_in_loop, attempt), attempt.handed_over.set)
        try:
            self._sending[thread] = call
            if not producer.announce(call):
                attempt.end()
                return None
            body = attempt.send()
            if body is None or not producer.withdraw(call):
                self._hand_over(call)
                return self._wait_for_loop(call)
        except BaseException:
            # As after any interrupted enqueue, the request continues, and later messages stay behind it.
            self._hand_over(call)
            self._call_soon(call.ignore_result)
            raise
        finally:
            self._sending.pop(thread, None)
        attempt.end()
        [enqueued] = decode_response(body, Enqueued).messages
        return enqueued

    async def _continue_in_loop(self, attempt: DirectAttempt, deadline: float) -> list[EnqueuedMessage]:
        request = attempt.request._replace(timeout_seconds=seconds_until(deadline))
        body = await self._client._caller.call(request, attempt)
        return decode_response(body, Enqueued).messages

    def _hand_over(self, call: DirectCall) -> None:
        self._call_soon(partial(self._client._producer.take_over, call))

    def _call_soon(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # a loop that has stopped has completed all announced calls
            self.background.call_soon(callback)

    def _wait_for_loop(self, call: DirectCall) -> EnqueuedMessage:
        """`close` may complete the call and stop the loop before this wait has begun. The call's result then counts."""
        try:
            return self.background.call(call.result())
        except (RuntimeError, OutcomeUnknown) as error:
            if error.args not in [(CLOSED,), (CLOSED_IN_FLIGHT,)]:
                raise
        if not call.future.done() or call.future.cancelled():
            raise OutcomeUnknown(CLOSED_IN_FLIGHT)
        return call.future.result()


def _encode_plain(message: NewMessage) -> msgspec.Raw | None:
    """Return None if the message needs a conversion. `encode_hook` would turn a Ctrl-C into a ValueError."""
    try:
        data = msgspec.msgpack.encode(message)
    except TypeError, OverflowError:
        return None
    return msgspec.Raw(keep_offsets(message, data) if 0xFF in data else data)


def _fits(encoded: msgspec.Raw | None) -> TypeGuard[msgspec.Raw]:
    return encoded is not None and len(encoded) <= _MESSAGE_BYTES_MAX


def _may_block_on_sockets() -> bool:
    """Under gevent, sockets belong to the hub of one thread. Windows has no `poll`."""
    monkey: Any = sys.modules.get("gevent.monkey")
    is_patched = hasattr(monkey, "is_anything_patched") and monkey.is_anything_patched()
    return hasattr(select, "poll") and not is_patched
