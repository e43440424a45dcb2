"""Tells the `Recorder` whether a node would refuse a request, by running the real route handler and state machine.

The state machine has tables in memory, and no Raft, timers or workers. So it knows the test's definitions, but not
which messages and batches have completed. This module and its imports must work without the extra `server`.
"""

import re
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from urllib.parse import parse_qsl

from multidict import CIMultiDict, CIMultiDictProxy

from raftq.api.http import identifiers
from raftq.api.http.fast_parser import BufferedRequest, CommonHead
from raftq.api.http.problems import Problem
from raftq.api.http.responses import MSGPACK
from raftq.api.interfaces import ClientConnection, ClientIdentity, Limits, Node
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Handler
from raftq.api.request.write_state import WriteState
from raftq.api.routes import batches, queues, schedules, signals, topics, transactions
from raftq.api.routes.messages.enqueue import enqueue
from raftq.api.state.admission import LargeCommandGate
from raftq.queues import commands, replies
from raftq.queues.features.groups.group_pauses import PAUSE_NEEDS_LIMIT
from raftq.queues.machine import Machine
from raftq.queues.versions import VERSION_MAX
from raftq.queues.views.view import View
from raftq.replication.commands import SetVersion
from raftq.replication.replica import Committed
from raftq.replication.state_machine import Meta
from raftq.storage.memory_transaction import MemoryTxn

if TYPE_CHECKING:
    from raftq.api.request.shared_state import SharedState

#: The writes that a Recorder accepts. The table of all routes needs the extra `server`.
_HANDLERS: dict[str, Handler] = {
    "POST /v1/queues/([^/]+)/messages": enqueue,
    "POST /v1/topics/([^/]+)/messages": topics.publish,
    "POST /v1/transactions": transactions.transact,
    "POST /v1/queues/([^/]+)/signals": signals.send,
    "POST /v1/queues/([^/]+)/pause": queues.pause,
    "POST /v1/queues/([^/]+)/resume": queues.resume,
    "PUT /v1/queues/([^/]+)": queues.define,
    "PATCH /v1/queues/([^/]+)": queues.change,
    "PUT /v1/topics/([^/]+)": topics.define,
    "PUT /v1/topics/([^/]+)/subscriptions/([^/]+)": topics.subscribe,
    "PUT /v1/schedules/([^/]+)": schedules.define,
    "PUT /v1/batches/([^/]+)": batches.create,
}
#: Reasons of refusals that depend on the progress of workers, or on objects that a test need not create.
_INCONCLUSIVE = ("full", "signals_full", "too_many_batches", "batch_ended", "unknown_batch", "unknown_queue")
#: In the year 4199.
_WALL_MS_MAX = 2**46


class _Inconclusive(Exception):
    """A real cluster may accept the request."""


class Verdict(NamedTuple):
    #: The error text, or None if a node may accept the request.
    refusal: str | None = None
    #: The type of command to which the request id is scoped. One route has several.
    request_tag: int | None = None


class DryRun:
    """Has those members of `Node` and `Replica` that the handlers use."""

    is_standby = False
    tokens_required = False

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.replica = self
        self.limits = Limits(compress_bodies=False)
        self._simulated_ms = wall_ms
        self._lock = threading.Lock()  # each blocking client has its own thread
        self._machine = Machine(MemoryTxn())
        self._index = 0
        self._request_tag: int | None = None
        self._apply(SetVersion(VERSION_MAX))

    def check(self, method: str, target: str, body: bytes, namespace: str | None, batch_messages: int) -> Verdict:
        """Return how a node with default settings treats the request. `body` is msgpack."""
        with self._lock:
            self._request_tag = None
            self.limits = Limits(batch_messages=batch_messages, compress_bodies=False)
            context = Context()
            steps = self._handle(method, target, body, namespace)
            # The handlers suspend only to let other tasks run, so they need no event loop.
            with suppress(StopIteration, _Inconclusive):
                try:
                    while True:
                        context.run(steps.send, None)
                except ModuleNotFoundError as error:
                    if error.name != "cronsim":  # only the extra `server` can check a cron expression
                        raise
                except Problem as problem:
                    if not problem.kind.startswith("unknown-") and problem.detail != PAUSE_NEEDS_LIMIT:
                        return Verdict(problem.detail, self._request_tag)
            return Verdict(None, self._request_tag)

    async def _handle(self, method: str, target: str, body: bytes, namespace: str | None) -> None:
        path, _, query = target.partition("?")
        identifiers.set_namespace(namespace or identifiers.NAMESPACE)
        for pattern, handler in _HANDLERS.items():
            if found := re.fullmatch(pattern, f"{method} {path}"):
                ctx = _Request(self, method, target, body)
                ctx.parameters = list(found.groups())
                ctx.query = dict(parse_qsl(query))
                await ctx.read(self.limits.batch_bytes)
                await handler(ctx)

    async def propose(self, command: Any, *_sender: object) -> Committed:
        if getattr(command, "request", None) is not None:
            self._request_tag = command.request_tag()
        reply = self._apply(command)
        if isinstance(reply, replies.Refused) and reply.reason == "not_empty":  # the Recorder checks this itself
            self._apply(commands.PurgeQueue(command.queue))
            reply = self._apply(command)
        for failure in getattr(reply, "failures", [reply]):
            if getattr(failure, "reason", None) in _INCONCLUSIVE:
                raise _Inconclusive
        return Committed(self._index, 0, reply, wall_ms=self.wall_ms())

    def _apply(self, command: Any) -> Any:
        self._index += 1
        meta = Meta(self._index, 0, 1, 0, self.wall_ms())
        reply, _ = self._machine.run(meta, command)
        self._machine.end_entry(meta)
        return reply

    def wall_ms(self) -> int:
        """Return a time that the tables can store. A test may have replaced the clock by a mock, or set any date."""
        return min(max(int(self._simulated_ms()), 0), _WALL_MS_MAX)

    def leads(self) -> bool:
        return True

    def stale(self) -> View:
        return self._machine.view()

    async def read(self) -> View:
        return self.stale()


class _OpenGate(LargeCommandGate):
    """Requests come one at a time, and there is no event loop that could pass on a turn."""

    @asynccontextmanager
    async def turn(self, needed: Callable[[], bool] = lambda: True) -> AsyncIterator[bool]:
        yield needed()


class _NoConnection(ClientIdentity):
    address = client = "recorder"
    transport = None


class _Request(RequestContext):
    """A request without a connection or a token. The handlers of `_HANDLERS` use only the base types of the casts."""

    disconnected = False

    def __init__(self, node: DryRun, method: str, target: str, body: bytes) -> None:
        state = WriteState(cast("Node", node))
        connection = cast("ClientConnection", _NoConnection())
        state.version = VERSION_MAX
        state.admission.large_commands = _OpenGate()
        head = CommonHead(method, target, keep_alive=False)
        headers = CIMultiDictProxy(CIMultiDict[str]())
        request = BufferedRequest(connection, head, body, method, target, headers, len(body), keep_alive=False)
        super().__init__(cast("SharedState", state), connection, request)
        self.arrived_at = 0.0
        self.content_type = MSGPACK
