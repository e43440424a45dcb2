"""Sends a lone `enqueue` from its caller, which is a thread, or a task of any event loop.

The caller announces its call to the `Producer`, sends the first attempt, and withdraws the call after a plain success.
Until then the client's event loop can adopt the call, which then continues like any other.
`client/connection/DESIGN.md` has the reasons.

The steps are coroutines that wait only through a `Caller`. For a thread they never suspend, so they need no event loop.
"""

import select
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeGuard

import msgspec

from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.direct_attempt import DirectAttempt
from raftq.client.connection.event_loop_binding import CLOSED, CLOSED_IN_FLIGHT
from raftq.client.connection.http.direct_connection import DirectConnection
from raftq.client.connection.http.direct_waits import SocketWait, TaskWait
from raftq.client.connection.request_retries import RequestSender
from raftq.client.encoding.body_encoding import keep_offsets, prepare_messages
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.tracing import producer_span
from raftq.client.errors import OutcomeUnknown
from raftq.client.models import EnqueuedMessage, NewMessage
from raftq.client.producing.dropped_message_warnings import warn_of_duplicate_parts, warn_of_own_duplicate
from raftq.client.producing.producer import DirectCall, Producer, seconds_until

#: A larger message seldom fits into the socket's buffer, and the event loop's work is a small part of its time.
_MESSAGE_BYTES_MAX = 64 * 1024
#: After calls have overlapped, the event loop sends this many. An adoption costs more than the loop's own request.
_CALLS_AFTER_OVERLAP = 3


class EnqueueClient(Protocol):
    """The part of `AsyncClient` that `DirectEnqueues` uses. Importing that class here would form a cycle."""

    _coding: PayloadCodec
    _producer: Producer

    @property
    def _caller(self) -> RequestSender: ...

    @property
    def producer(self) -> Producer: ...

    async def _enqueue_in_loop(self, queue: str, message: NewMessage) -> EnqueuedMessage: ...

    def _direct_request(self, queue: str, message: msgspec.Raw) -> ApiRequest: ...

    def _direct_results(self, response: bytes) -> list[EnqueuedMessage]: ...


class Caller:
    """How a call waits, and how it reaches the client's event loop. This class serves the tasks of that loop."""

    socket_wait: Callable[[DirectConnection], SocketWait] = TaskWait

    def identity(self) -> Hashable:
        """Return a value that differs between concurrent calls."""
        return object()

    def may_send(self) -> bool:
        """Return whether the client's event loop is able to adopt a call."""
        return True

    def run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return coroutine


_OWN_TASK = Caller()


class DirectEnqueues:
    """The lone enqueues of a client in one event loop. Any number of threads and tasks may call it."""

    def __init__(self, client: EnqueueClient) -> None:
        self._client = client
        #: Thread id -> the call that this thread, or one of its tasks, is sending.
        self._sending: dict[int, DirectCall] = {}
        #: The callers that are in `enqueue`. An overlapping call goes to the event loop, which keeps the order.
        self._callers: set[Hashable] = set()
        #: How many further calls go to the event loop. The first must stay behind calls that predate this object.
        self._calls_for_loop = 1

    async def enqueue(self, queue: str, message: NewMessage, caller: Caller = _OWN_TASK) -> EnqueuedMessage:
        """Send the message from the caller if possible, and otherwise from the client's event loop."""
        identity = caller.identity()
        try:
            self._callers.add(identity)
            if len(self._callers) > 1:
                self._calls_for_loop = _CALLS_AFTER_OVERLAP
            elif self._calls_for_loop > 0:
                self._calls_for_loop -= 1
            elif caller.may_send() and self._may_send(queue, message):
                return await self._enqueue_here(queue, message, caller)
            return await caller.run_in_loop(self._client._enqueue_in_loop(queue, message))
        finally:
            self._callers.discard(identity)

    def hand_over_interrupted_call(self) -> None:
        """A blocking call must not wait for the call that it has interrupted, or whose event loop it blocks."""
        call = self._sending.get(threading.get_ident())
        if call is not None:
            _call_in_loop(self._client._producer.take_over, call)

    def _may_send(self, queue: str, message: NewMessage) -> bool:
        if not _may_share_sockets():
            return False
        # Follow-up messages may need a request for the token's namespace, and a codec need not be thread-safe.
        coding = self._client._coding
        if message.then or coding.is_suspended or coding.has_codec_for(message):
            return False
        return self._client._producer.would_send_at_once(queue)

    async def _enqueue_here(self, queue: str, message: NewMessage, caller: Caller) -> EnqueuedMessage:
        with producer_span(queue):
            [message] = prepare_messages([message])
            encoded = _encode_plain(message)
            enqueued = None
            if _fits(encoded) and (attempt := self._prepare_attempt(queue, encoded)):
                enqueued = await self._send_attempt(queue, attempt, caller)

            if enqueued is None:
                enqueued = await caller.run_in_loop(self._send_in_loop(queue, message, encoded))
            elif enqueued.duplicate:
                warn_of_duplicate_parts(queue, [message], [enqueued])

        if enqueued.duplicate:
            warn_of_own_duplicate(queue, [enqueued])
        return enqueued

    async def _send_in_loop(self, queue: str, message: NewMessage, encoded: msgspec.Raw | None) -> EnqueuedMessage:
        return await self._client.producer.enqueue(queue, message, encoded)

    def _prepare_attempt(self, queue: str, encoded: msgspec.Raw) -> DirectAttempt | None:
        sender = self._client._caller
        taken = sender.take_direct()
        if taken is None:
            return None
        url, connection = taken
        return DirectAttempt(sender, url, connection, self._client._direct_request(queue, encoded))

    async def _send_attempt(self, queue: str, attempt: DirectAttempt, caller: Caller) -> EnqueuedMessage | None:
        """Send the first attempt from the caller, and return the result of the enqueue.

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
            body = await attempt.send(caller.socket_wait)
            if body is None or not producer.withdraw(call):
                _call_in_loop(producer.take_over, call)
                return await _wait_for_loop(call, caller)
        except BaseException:
            # As after any interrupted enqueue, the request continues, and later messages stay behind it.
            self._calls_for_loop = _CALLS_AFTER_OVERLAP
            _call_in_loop(producer.take_over_abandoned, call)
            raise
        finally:
            self._sending.pop(thread, None)
        attempt.end()
        [enqueued] = self._client._direct_results(body)
        return enqueued

    async def _continue_in_loop(self, attempt: DirectAttempt, deadline: float) -> list[EnqueuedMessage]:
        sender = self._client._caller
        if sender.loop.is_closed:  # a `close` that was cancelled has not waited for the call
            raise OutcomeUnknown(CLOSED_IN_FLIGHT)

        request = attempt.request._replace(timeout_seconds=seconds_until(deadline))
        return self._client._direct_results(await sender.call(request, attempt))


def _call_in_loop(callback: Callable[[DirectCall], None], call: DirectCall) -> None:
    with suppress(RuntimeError):  # the client's event loop is closed, so nothing can continue the call
        call.future.get_loop().call_soon_threadsafe(callback, call)


async def _wait_for_loop(call: DirectCall, caller: Caller) -> EnqueuedMessage:
    """`close` may complete the call and stop the loop before this wait has begun. The call's result then counts."""
    try:
        return await caller.run_in_loop(call.result())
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


def _may_share_sockets() -> bool:
    """Under gevent, sockets belong to the hub of one thread. Windows has no `poll`."""
    monkey: Any = sys.modules.get("gevent.monkey")
    is_patched = hasattr(monkey, "is_anything_patched") and monkey.is_anything_patched()
    return hasattr(select, "poll") and not is_patched
