"""Passes the requests of a replay or an undo to the ordinary route handlers, with the token of the operator's request.

So these requests need the same rights, and pass the same checks, as if the operator had sent them.
"""

import asyncio
import copy
from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any

import msgspec

from raftq.api.archive import routes as archive
from raftq.api.http import identifiers
from raftq.api.http.responses import MSGPACK, Response
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import up_to_date_view
from raftq.api.request.routing import Handler
from raftq.api.routes import queues, signals, topics
from raftq.api.routes.messages.copies import CopyResult, enqueue_copies
from raftq.api.sqs import queue_metadata
from raftq.queues.commands import Scope
from raftq.queues.features.replay_states import KEEP_MS
from raftq.requests import ArchiveMode


class InternalRequests:
    """Implements `queue_copy.Requests`. The methods raise Problem and ReplicaError."""

    def __init__(self, ctx: RequestContext) -> None:
        self._ctx = ctx

    async def _call(self, handler: Handler, scope: Scope | None, parameters: list[str], body: Any = None) -> Any:
        return msgspec.msgpack.decode((await self._send(handler, scope, parameters, body)).body)

    async def _send(self, handler: Handler, scope: Scope | None, parameters: list[str], body: Any) -> Response:
        """`scope` is what the handler's line in the route table requires on the first path parameter."""
        await up_to_date_view(self._ctx)
        auth.require(self._ctx, scope, parameters[0])
        inner = copy.copy(self._ctx)
        inner.parameters = parameters
        inner.query = {}
        inner.content_type = MSGPACK
        inner.response_type = MSGPACK
        inner.body = b"" if body is None else msgspec.msgpack.encode(body)
        return await handler(inner)

    async def enqueue(self, queue: str, messages: list[dict[str, Any]], request_id: str) -> list[CopyResult]:
        """Enqueue messages from the archive of the request's queue. Implements `page_sender.Enqueue`."""
        source = self._ctx.node.replica.stale().names(self._ctx.queue)[-1]
        body = {
            "messages": messages,
            "request_id": request_id,
            "request_seconds": KEEP_MS / 1000,
            "repair": "archive",
            "source": identifiers.queue_name(source),
        }
        response = await self._call(partial(enqueue_copies, archived_queue=source), "produce", [queue], body)
        self._ctx.changed = True
        await asyncio.sleep(0)  # the caller goes through all messages again
        return msgspec.convert(response["messages"], list[CopyResult])

    async def copy_signals(self, queue: str, page: list[dict[str, Any]], *, partial: bool) -> Mapping[str, int]:
        body = {"signals": page, "partial": partial, "source": self._ctx.parameters[0]}
        response = await self._call(signals.copy, "produce", [queue], body)
        self._ctx.changed = True
        return dict(response)

    async def _create_queue(self, queue: str, settings: Mapping[str, Any], /) -> bool:
        response = await self._send(queues.define, "admin", [queue], settings)
        return response.status == HTTPStatus.CREATED

    async def change_queue(self, queue: str, settings: Mapping[str, Any], /) -> None:
        await self._call(queues.change, "admin", [queue], settings)

    async def set_archive_mode(self, queue: str, mode: ArchiveMode, /) -> None:
        await self._call(archive.change_settings, "admin", [queue], {"mode": mode})

    async def pause(self, queue: str, /, *, seconds: float | None = None, group: str | None = None) -> None:
        fields = {name: value for name, value in {"seconds": seconds, "group": group}.items() if value is not None}
        await self._call(queues.pause, "admin", [queue], fields)

    async def initialize_notes(self, queue: str, notes: Mapping[str, str], /) -> Mapping[str, str]:
        return dict((await self._call(queue_metadata.initialize, "admin", [queue], {"notes": dict(notes)}))["notes"])

    async def subscriptions(self, topic: str, /) -> Sequence[Mapping[str, Any]]:
        return list((await self._call(topics.subscriptions, None, [topic]))["subscriptions"])

    async def subscribe(self, topic: str, queue: str, conditions: Any, /) -> None:
        await self._call(topics.subscribe, "admin", [topic, queue], {"filter": conditions})
