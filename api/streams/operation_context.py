"""Adapts one operation of a stream to a `RequestContext`, so that the HTTP route handlers can execute it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import Schema
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.streams.stream_writer import StreamWriter
from raftq.queues.commands import Scope


class OperationContext(RequestContext):
    """The context of one stream operation.

    `operation` has all fields of the struct that the HTTP route would decode.
    """

    __slots__ = ("_stream", "operation", "unsubscribed")

    def __init__(self, stream: StreamWriter, operation: Any, scope: Scope) -> None:
        """Create the context of `operation`.

        Raises Problem 403 unless the token has the permission `scope` on its queue.
        """
        handshake_ctx = stream.handshake_ctx
        super().__init__(handshake_ctx.shared, handshake_ctx.connection, handshake_ctx.request)
        self.parameters = [operation.queue]
        self.content_type = self.response_type = stream.format.content_type
        self.token = handshake_ctx.token
        self.pattern = handshake_ctx.pattern
        self.proxied = True
        # Never retry after a leader change, since a retried operation could overtake later ones. The stream closes
        # instead.
        self.leader_wait_seconds = None
        self._stream = stream
        self.operation = operation
        #: True if this context belongs to a subscription that has ended.
        self.unsubscribed = False
        self._require(scope)

    def _require(self, scope: Scope) -> None:
        queue = self.parameters[0]
        try:
            auth.require(self, scope, queue)
        except Problem as problem:
            self.shared.audit.record(self, problem.status, self.operation.__struct_config__.tag, queue)
            raise

    @property
    def disconnected(self) -> bool:
        return self.unsubscribed or self._stream.ending

    @contextmanager
    def on_disconnect(self, callback: Callable[[], object]) -> Iterator[None]:
        waiting = self._stream.waiting
        waiting[callback] = self
        try:
            yield
        finally:
            del waiting[callback]

    async def decode[T](self, schema: Schema[T]) -> T:  # noqa: ARG002 - the operation is decoded
        operation: T = self.operation
        return operation
