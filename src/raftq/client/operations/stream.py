"""The WebSocket client: `Stream` multiplexes many concurrent operations over one connection. `AsyncClient.stream` opens
it.

Operations that start in the same event loop iteration share frames. Nothing is retried: when the connection closes,
operations that were sent raise OutcomeUnknown, and all others raise Unavailable. The program must then open another
stream.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import msgspec

from raftq.client.connection.http.transport import Lost, Socket
from raftq.client.connection.request_ids import RequestOptions, request_fields
from raftq.client.encoding.body_encoding import as_new_message, prepare_messages
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.recipients import recipients
from raftq.client.encoding.text_bodies import with_text_bodies
from raftq.client.errors import Busy, OutcomeUnknown, RaftqError, Unavailable, error_for_refusal
from raftq.client.models import Enqueued, EnqueuedMessage, Leased, LeasedMessage, NewMessage, Results
from raftq.client.operations.settle import SettleOperations
from raftq.client.values.writing import encode_for_any_reader

PROTOCOL = "raftq.v1.msgpack"
#: Maximum number of operations in flight on one WebSocket. Further operations wait in the client. A node has about the
#: same limit for the operations that it reads from one connection.
IN_FLIGHT_MAX = 1000
#: Maximum size of a frame with several operations. Nodes accept 8 MiB.
FRAME_BYTES_MAX = 1024 * 1024

#: First byte of a msgpack array with a 32-bit length.
_ARRAY = b"\xdd"


class _Item(msgspec.Struct):
    """One item of a frame from a node: a response, an error, or an event of a subscription.

    It has an id and one of the other fields.
    """

    id: int | str | None
    answer: msgspec.Raw = msgspec.Raw()
    problem: dict[str, Any] | None = None
    push: Leased | None = None
    ended: dict[str, Any] | None = None


_items = msgspec.msgpack.Decoder(list[_Item])


class Subscription:
    """Messages of one queue that a node pushes: `async for message in subscription`.

    Each message uses one credit until it is settled on the same stream. The iteration stops after `end`. It raises the
    error with which the node ended the subscription, and Unavailable if the stream closes.
    """

    def __init__(self, stream: Stream, name: int) -> None:
        self._stream = stream
        self._name = name
        self._pushed: asyncio.Queue[LeasedMessage | RaftqError | None] = asyncio.Queue()

    def __aiter__(self) -> AsyncIterator[LeasedMessage]:
        return self

    async def __anext__(self) -> LeasedMessage:
        pushed = await self._pushed.get()
        if isinstance(pushed, LeasedMessage):
            return pushed
        # Put the end marker (None or an error) back, so that the next caller gets it too.
        self._pushed.put_nowait(pushed)
        if pushed is None:
            raise StopAsyncIteration
        raise pushed

    def _take_back(self, message: LeasedMessage) -> None:
        """Called by the blocking client if its caller was interrupted before it got the message. It comes next."""
        for item in [message, *(self._pushed.get_nowait() for _ in range(self._pushed.qsize()))]:
            self._pushed.put_nowait(item)

    async def add_credit(self, credit: int) -> None:
        """Allow the node to push `credit` more unsettled messages."""
        await self._stream.ask("credit", dict[str, int], subscription=self._name, credit=credit)

    async def end(self) -> None:
        """Stop the node from pushing more messages.

        Messages that were already pushed stay leased, and the iteration returns them before it stops.
        """
        await self._stream.ask("unsubscribe", dict[str, Any], subscription=self._name)
        self._pushed.put_nowait(None)

    def take(self, item: _Item) -> None:
        for message in item.push.messages if item.push is not None else ():
            self._pushed.put_nowait(message)
        if item.ended is not None:
            self.fail(_error(item.ended))

    def fail(self, error: RaftqError) -> None:
        self._pushed.put_nowait(error)


class Stream(SettleOperations):
    """One WebSocket connection to a node.

    Its operations raise Refused, Unavailable or OutcomeUnknown, like the client's.
    """

    def __init__(
        self,
        socket: Socket,
        coding: PayloadCodec,
        check_recipients: Callable[[Any], Awaitable[None]],
    ) -> None:
        self._socket = socket
        self._coding = coding
        self._check_recipients = check_recipients
        self._loop = asyncio.get_running_loop()
        self._last_id = 0
        #: Keeps later enqueues behind one whose check has to ask a node.
        self._call_order = asyncio.Lock()
        self._in_flight_limit = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._pending: dict[int, asyncio.Future[msgspec.Raw]] = {}
        #: Operation id -> encoded operation that waits for the next frame.
        self._unsent: dict[int, bytes] = {}
        self._has_unsent = asyncio.Event()
        self._subscriptions: dict[int, Subscription] = {}
        self._close_error: Unavailable | None = None
        self._tasks = [asyncio.ensure_future(self._read()), asyncio.ensure_future(self._write())]

    async def enqueue(
        self, queue: str, message: NewMessage, *, request_id: str | None = None, auto_create: bool = True
    ) -> EnqueuedMessage:
        """Enqueue one message. You can call this concurrently: messages are stored in call order.

        Args:
            message: The message.
            auto_create: Create the queue if it does not exist.
        """
        async with self._call_order:
            await self._check_recipients(message)
        [message] = prepare_messages([as_new_message(message, queue)])
        fields = msgspec.to_builtins(message, builtin_types=(bytes,), enc_hook=encode_for_any_reader)
        # The conversion has dropped the recipients, which select the codecs of the bodies.
        if isinstance(message, NewMessage) and recipients(message):
            fields |= {"attributes": message.attributes, "then": message.then}
        if request_id is not None:
            fields["request_id"] = request_id
        if not auto_create:
            fields["auto_create"] = False
        return (await self.ask("enqueue", Enqueued, queue=queue, **fields)).messages[0]

    async def lease(
        self,
        queue: str,
        *,
        max: int = 1,  # noqa: A002 - the word of the API
        lease_seconds: float | None = None,
        wait_seconds: float = 0.0,
        groups: Sequence[str] | None = None,
    ) -> list[LeasedMessage]:
        """Lease up to `max` messages. If none is ready, wait up to `wait_seconds` for the first.

        Args:
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
        """
        fields = _without_none(lease_seconds=lease_seconds, groups=None if groups is None else list(groups))
        return (await self.ask("lease", Leased, queue=queue, max=max, wait_seconds=wait_seconds, **fields)).messages

    async def subscribe(self, queue: str, *, credit: int, lease_seconds: float | None = None) -> Subscription:
        """Subscribe to a queue, so that the node pushes messages as they become ready.

        Args:
            credit: Maximum number of pushed messages that are not yet settled.
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
        """
        name = self._last_id + 1  # a subscription is named by the id of its operation, which `ask` assigns next
        subscription = self._subscriptions[name] = Subscription(self, name)
        fields = _without_none(lease_seconds=lease_seconds)
        try:
            await self.ask("subscribe", dict[str, int], queue=queue, credit=credit, **fields)
        except BaseException:
            del self._subscriptions[name]
            raise
        return subscription

    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results:
        known = request_fields(request.get("request_id"), request.get("request_seconds"))
        return await self.ask(verb, Results, queue=queue, **fields, **known)

    async def ask[T](self, verb: str, kind: type[T], /, **fields: Any) -> T:
        """Send any operation of the WebSocket protocol, and return its response decoded as `kind`."""
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the stream was opened in another event loop: open one in each")
        self._last_id += 1
        name = self._last_id
        operation = self._coding.encode({"op": verb, "id": name, **fields})
        if verb == "enqueue":
            converted = with_text_bodies(operation)
            operation = converted if converted and len(converted) <= FRAME_BYTES_MAX else operation
        async with self._in_flight_limit:
            if self._close_error is not None:
                raise self._close_error
            self._pending[name] = asyncio.get_running_loop().create_future()
            self._unsent[name] = operation
            self._has_unsent.set()
            response = await self._pending[name]  # a variable would form a reference cycle with an error
        try:
            return self._coding.decode(msgspec.msgpack.decode(response, type=kind))
        except msgspec.DecodeError as error:
            raise OutcomeUnknown(f"the answer is not from raftq: {error}") from error

    async def close(self) -> None:
        """Close the connection."""
        while self._tasks:  # a cancelled task refers to the stream through its traceback
            self._tasks.pop().cancel()
        self._fail("the stream was closed")
        await self._socket.close()

    async def _read(self) -> None:
        try:
            while True:
                for item in _items.decode(await self._socket.receive()):
                    self._dispatch(item)
        except Lost as error:
            self._fail(str(error))
        except Exception as error:
            self._fail(f"a frame is not from raftq: {error}")

    def _dispatch(self, item: _Item) -> None:
        if item.push is not None or item.ended is not None:
            self._coding.decode(item.push)
            if isinstance(item.id, int) and item.id in self._subscriptions:
                self._subscriptions[item.id].take(item)
            return
        future = self._pending.pop(item.id, None) if isinstance(item.id, int) else None
        if future is None or future.done():  # the caller was cancelled
            return
        if item.problem is None:
            future.set_result(item.answer)
        else:
            future.set_exception(_error(item.problem))

    async def _write(self) -> None:
        try:
            while True:
                await self._has_unsent.wait()
                frame: list[bytes] = []
                size = 0
                for name, operation in list(self._unsent.items()):
                    size += len(operation)
                    if frame and size > FRAME_BYTES_MAX:
                        break
                    frame.append(self._unsent.pop(name))
                if not self._unsent:
                    self._has_unsent.clear()
                await self._socket.send(_ARRAY + len(frame).to_bytes(4, "big") + b"".join(frame))
        except Exception as error:
            self._fail(str(error))

    def _fail(self, reason: str) -> None:
        """Fail all pending operations and all subscriptions, after the connection has closed."""
        if self._close_error is not None:
            return
        self._close_error = Unavailable(f"the stream has ended ({reason}): open another one")
        for name, future in self._pending.items():
            if not future.done():
                lost = OutcomeUnknown(f"it may have happened or not: the stream ended first ({reason})")
                future.set_exception(self._close_error if name in self._unsent else lost)
        for subscription in self._subscriptions.values():
            subscription.fail(self._close_error)


def _without_none(**options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _error(problem: dict[str, Any]) -> RaftqError:
    status = int(problem.get("status", 500))
    detail = f"{problem.get('detail') or problem.get('title') or status}"
    if problem.get("applied") != "no":
        return OutcomeUnknown(f"it may have happened or not: {detail}")
    if status == 429:
        return Busy(status, problem)
    if status in (307, 503):
        return Unavailable(detail)
    return error_for_refusal(status, problem)
