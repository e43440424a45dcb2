"""The handler of GET /v1/stream: a WebSocket with many operations in flight, and messages pushed to subscriptions.

An enqueue is decoded with its frame, coalesced with its neighbours into one command (`coalescing.py`) and proposed. The
callback of the proposal's future sends the response, in one frame with all other responses of the same loop iteration,
so an enqueue needs no task. All streams together propose a bounded number of commands in each iteration. Settlements
work the same way. If a coalesced command contains an invalid operation, or may meet a full queue, each operation is
proposed alone. Every other operation runs in a task, with the handler of its HTTP route.

Backpressure: no further operation starts while IN_FLIGHT_MAX operations, or PROPOSED_BYTES_MAX bytes of commands, have
no response written to the socket. When the leader changes, or an outcome is unknown, the node responds to the
operations in flight and closes with 1012. So no enqueue overtakes an earlier one that its client may retry.
"""

import asyncio
from collections.abc import Hashable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from aiohttp import WSCloseCode, WSMsgType
from aiohttp.web_ws import WebSocketResponse

from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import confirm_version
from raftq.api.request.routing import Handler
from raftq.api.routes.messages import batch_duplicates, leases, settlements, value_conversion
from raftq.api.state.loop_throttle import run_in_steps
from raftq.api.streams import coalescing, follower_catch_up, frames, websocket
from raftq.api.streams.coalescing import CoalescedCommand, CoalescedEnqueue
from raftq.api.streams.frames import (
    FORMATS,
    AddCredit,
    Enqueue,
    FrameFormat,
    InvalidOperation,
    Settlement,
    Subscribe,
    Unsubscribe,
)
from raftq.api.streams.operation_context import OperationContext
from raftq.api.streams.stream_writer import StreamWriter
from raftq.api.streams.subscriptions import Subscriptions
from raftq.api.streams.websocket import CLOSE_TIMEOUT_SECONDS, UpgradedResponse
from raftq.queues import commands, replies
from raftq.replication.replica import Committed, DiskReserve, NotLeader

IN_FLIGHT_MAX = 1024
PROPOSED_BYTES_MAX = 8 * 1024 * 1024
#: Maximum number of concurrent leases on a stream, including long polls and leases with an unsent response. The
#: response to one lease can take 8 MiB.
LEASES_MAX = 16
#: No more operations are coalesced once their bodies exceed this size, so that the command fits well into a log entry.
COALESCED_BYTES_MAX = 256 * 1024
#: `LoopThrottle` limits the work in each iteration of the event loop. These are the costs, as fractions of one
#: throttled call, of dispatching one operation, and of each of its messages or receipts.
_OPERATION_WEIGHT = 0.1
_MESSAGE_WEIGHT = 0.01

_HANDLERS: dict[type[Any], Handler] = {
    frames.Lease: leases.lease,
    frames.Ack: settlements.ack,
    frames.Nack: settlements.nack,
    frames.Release: settlements.release,
    frames.Reject: settlements.reject,
    frames.Extend: settlements.extend,
}


async def stream(ctx: RequestContext) -> Response:
    """GET /v1/stream: Open a WebSocket, for many operations in flight on one connection."""
    protocol = websocket.negotiate_protocol(ctx)
    websocket.check_upgrade(ctx)
    if not ctx.node.replica.accepts_commands():
        raise problems.if_halted(ctx.node.replica.status()) or problems.no_leader()
    # Refresh the cached state machine version now, which may need a round trip to the leader. An enqueue cannot wait
    # for that later, because the enqueues of a stream must keep their order.
    await confirm_version(ctx, commands.VERSION_MAX)
    socket = await websocket.accept(ctx, ctx.node.limits.batch_bytes)
    await Stream(ctx, socket, FORMATS[protocol]).serve()
    return UpgradedResponse()


class Stream(StreamWriter):
    def __init__(self, ctx: RequestContext, socket: WebSocketResponse, frame_format: FrameFormat) -> None:
        super().__init__(ctx, socket, frame_format)
        self._loop = asyncio.get_running_loop()
        self._subscriptions = Subscriptions(self)
        self._tasks: set[asyncio.Task[None]] = set()
        self._leases = asyncio.Semaphore(LEASES_MAX)
        self._proposed_bytes = 0
        #: The messages of the proposed enqueues that have no outcome yet: their number, and their size when stored.
        self._unapplied_count = self._unapplied_bytes = 0
        #: Number of enqueue commands that were proposed.
        self._enqueues = 0
        self._leader = self.node.replica.status().leader
        #: True once the stream is closing because the leader changed or a command's outcome is unknown, so that the
        #: client must reconnect. No more enqueues or settlements are proposed then.
        self._restarting = False
        #: The operations collected for the next coalesced command, their coalescing key, their number of messages or
        #: receipts, and the size of their bodies.
        self._pending: list[Any] = []
        self._pending_key: Hashable | None = None
        self._pending_count = self._pending_bytes = 0

    async def serve(self) -> None:
        """Run the stream's reader and writer, and return when the stream has closed."""
        self.open_sockets.add(self)
        reader = self.run(self._read())
        writer = self.run(self.write())
        try:
            if self.node.stopping:
                self.stop()
            await self.wait_for_end()
            reader.cancel()
            self._stop_waiting()
            await asyncio.wait([writer], timeout=CLOSE_TIMEOUT_SECONDS)
        finally:
            self.ending = True
            self._stop_waiting()
            reader.cancel()
            writer.cancel()
            await asyncio.wait([writer])
            self.discard_unsent()
            self.open_sockets.discard(self)
        await self.close()

    def _stop_waiting(self) -> None:
        self.stop_waiting()
        self._subscriptions.end()

    def on_leader_change(self, leader: str | None) -> None:
        if self.node.replica.is_standby:
            self._restart("this node is now a standby: connect to a voter")
        elif leader != self._leader:
            self._restart("the leader has changed: connect again")

    def _restart(self, reason: str) -> None:
        self._restarting = True
        self.end(WSCloseCode.SERVICE_RESTART, reason)

    # Reading frames

    async def _read(self) -> None:
        """Read frames and dispatch their operations. Raises Problem 400 for a frame that cannot be decoded."""
        while True:
            message = await self.receive()
            if message.type is not self.format.frame_type:
                return self._refuse_frame(message.type)
            operations = await run_in_steps(self.format.decode(message.data))
            for start in range(0, len(operations), IN_FLIGHT_MAX):
                chunk = operations[start : start + IN_FLIGHT_MAX]
                if len(message.data) > value_conversion.STEP_BYTES:
                    await value_conversion.convert_in_steps(chunk, self.format.content_type)
                if self.handshake_ctx.token is not None:
                    await follower_catch_up.catch_up_if_refused(self.handshake_ctx, chunk)
                await self._dispatch(chunk)
                while self.in_flight >= IN_FLIGHT_MAX or self._proposed_bytes >= PROPOSED_BYTES_MAX:
                    self.drained = self._loop.create_future()
                    await self.drained

    def _refuse_frame(self, kind: WSMsgType) -> None:
        wrong = kind in (WSMsgType.TEXT, WSMsgType.BINARY)
        code = WSCloseCode.UNSUPPORTED_DATA if wrong else WSCloseCode.OK
        self.end(code, "JSON goes in text frames, msgpack in binary ones")

    async def _dispatch(self, operations: Sequence[Any]) -> None:
        throttle = self.handshake_ctx.shared.throttle
        for operation in operations:
            key, count, size = coalescing.key_and_size(operation)
            if key is None or key != self._pending_key or self._is_full(operation, count):
                self._propose_pending()
                await throttle.wait_turn(_OPERATION_WEIGHT + count * _MESSAGE_WEIGHT)
            self.in_flight += 1
            if key is None:
                self._start(operation)
                continue
            if not self._pending:
                self._pending_key = key
                # Propose in the next loop iteration, so that operations of frames that arrived together are coalesced
                # too.
                self._loop.call_soon(self._propose_pending)
            self._pending.append(operation)
            self._pending_count += count
            self._pending_bytes += size

    def _is_full(self, operation: Any, count: int) -> bool:
        limits = self.node.limits
        maximum = limits.batch_messages if type(operation) is Enqueue else limits.lease_messages
        return self._pending_count + count > maximum or self._pending_bytes > COALESCED_BYTES_MAX

    # Operations that are coalesced: enqueues and settlements

    def _propose_pending(self) -> None:
        operations = self._pending
        self._pending = []
        self._pending_key = None
        self._pending_count = self._pending_bytes = 0
        if operations:
            self._propose(operations)

    def _propose(self, operations: Sequence[Any]) -> None:
        # The stream is closing, and an earlier enqueue may have failed. Refuse these operations too, so that they do
        # not overtake the client's retry of that enqueue.
        if self._restarting:
            return self._refuse(operations, self.to_problem(NotLeader(None)))
        try:
            ctx = self._context(operations[0])
        except Exception as error:
            return self._refuse(operations, self.to_problem(error))
        try:
            coalesced = coalescing.coalesce(ctx, operations)
            if coalesced is None:
                for operation in operations:
                    self._start(operation)
            elif self._may_fit_partly(coalesced):
                for operation in operations:
                    self._propose([operation])
            else:
                future = self.node.replica.propose(coalesced.command, ctx.client, ctx.token)
                self._enqueues += isinstance(coalesced, CoalescedEnqueue)
                future.add_done_callback(partial(self._on_committed, coalesced, self._enqueues))
                self._count_proposed(coalesced, 1)
        except Problem as problem:
            self._propose_each(operations, problem)
        except Exception as error:
            self._on_failed(operations, error)

    def _may_fit_partly(self, coalesced: CoalescedCommand) -> bool:
        return (
            len(coalesced.operations) > 1
            and isinstance(coalesced, CoalescedEnqueue)
            and coalesced.may_fill_queue(self._unapplied_count, self._unapplied_bytes)
        )

    def _count_proposed(self, coalesced: CoalescedCommand, sign: int) -> None:
        self._proposed_bytes += sign * coalesced.bytes
        if isinstance(coalesced, CoalescedEnqueue):
            self._unapplied_count += sign * coalesced.count
            self._unapplied_bytes += sign * coalesced.plain_bytes

    def _on_committed(self, coalesced: CoalescedCommand, number: int, done: asyncio.Future[Committed]) -> None:
        """`number` is the value of `_enqueues` after the proposal."""
        operations = coalesced.operations
        self._count_proposed(coalesced, -1)
        try:
            committed = done.result()
            if isinstance(committed.reply, replies.Refused):
                self._on_refused(coalesced, number, committed.reply)
            else:
                self._respond(coalesced.responses(committed, self.format), operations)
        except Exception as error:
            self._on_failed(operations, error)

    def _on_refused(self, coalesced: CoalescedCommand, number: int, refusal: replies.Refused) -> None:
        operations = coalesced.operations
        queue = refusal.queue or identifiers.queue_key(operations[0].queue)
        problem = problems.from_refusal(refusal.reason, refusal.detail, queue)
        # An enqueue may be proposed again only if no later enqueue was proposed, which it would otherwise follow.
        is_last = number == self._enqueues
        if not isinstance(coalesced, CoalescedEnqueue) or (refusal.reason == "full" and is_last):
            self._propose_each(operations, problem)
        elif refusal.reason == batch_duplicates.BATCH_ENDED:
            for operation in coalesced.operations:
                self._accept_duplicates(operation, problem)
        else:
            self._refuse(operations, problem)

    def _accept_duplicates(self, operation: Enqueue, problem: Problem) -> None:
        """Respond to an enqueue for a batch that has ended: with success if it has only duplicates."""
        try:
            alone = CoalescedEnqueue(self._context(operation), [operation])
            if (committed := batch_duplicates.as_duplicates(self.node.replica.stale(), alone.command)) is not None:
                return self._respond(alone.responses(committed, self.format), [operation])
        except Exception as error:
            problem = self.to_problem(error)
        return self._refuse([operation], problem)

    def _on_failed(self, operations: Sequence[Any], error: Exception) -> None:
        if isinstance(error, DiskReserve) and isinstance(operations[0], frames.Ack):
            # A disk is almost full. Pass each ack to the HTTP handler, which retries it without its large results.
            for operation in operations:
                self._start(operation)
        else:
            self._refuse(operations, self.to_problem(error))

    def _propose_each(self, operations: Sequence[Any], problem: Problem) -> None:
        """After a coalesced command was refused with `problem`, propose each operation alone, since some
        may succeed.
        """
        if len(operations) == 1:
            self._refuse(operations, problem)
        else:
            for operation in operations:
                self._propose([operation])

    # Operations that run in a task of their own

    def _start(self, operation: Any) -> None:
        task = asyncio.ensure_future(self._perform(operation))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _perform(self, operation: Any) -> None:
        async with self._leases if type(operation) is frames.Lease else nullcontext():
            size = 0
            try:
                item = self.format.item(operation.id, b"answer", await self._execute(operation))
                size = len(item)
                self._respond([item], [operation])
                del item  # drop this reference, so that the memory is freed as soon as the item is sent
            except Exception as error:
                self._refuse([operation], self.to_problem(error))
            if type(operation) is frames.Lease and not self.ending:
                with suppress(ConnectionError):
                    await self.flush(size)

    async def _execute(self, operation: Any) -> bytes:
        """Execute the operation, and return the encoded body of its response.

        Raises Problem, ReplicaError, or ConnectionResetError if the stream closed during a long poll.
        """
        match operation:
            case InvalidOperation():
                raise operation.problem
            case AddCredit():
                return self.format.encode(self._subscriptions.add_credit(operation))
            case Subscribe():
                return self.format.encode(await self._subscriptions.subscribe(operation))
            case Unsubscribe():
                return self.format.encode(await self._subscriptions.unsubscribe(operation))
            case _:
                ctx = self._context(operation)
                try:
                    return (await ctx.run_handler(_HANDLERS[type(operation)])).body
                finally:
                    ctx.release_held_bytes()  # from here on, `flush` charges the response to the memory budget

    def _context(self, operation: Any) -> OperationContext:
        """Return the context for an operation. Raises Problem 403 if the token lacks permission for its queue."""
        return OperationContext(self, operation, "produce" if type(operation) is Enqueue else "consume")

    # Responses

    def _respond(self, items: list[bytes], operations: Sequence[Any]) -> None:
        self.send(items, responses=len(items))
        if isinstance(operations[0], Settlement):
            for operation in operations:
                self._subscriptions.on_settled(operation)

    def _refuse(self, operations: Sequence[Any], problem: Problem) -> None:
        if problem.kind == "forbidden":
            self.handshake_ctx.shared.counters.forbidden += len(operations)
        elif problem.kind == "outcome-unknown":
            self._restart("an outcome is unknown: connect again")
        self.send([self.format.problem(operation.id, problem) for operation in operations], responses=len(operations))
