"""GET /v1/events: a WebSocket that streams the changes of queues and of the cluster, as this node sees them.

Any node serves the stream from its own tables, even while the cluster elects a leader. If a watcher reads too slowly,
events are dropped, and it gets a `lagged` event with the number dropped. With `queues=true` the watcher gets a list of
all queues at the start, and again after events were dropped.
"""

import asyncio
from typing import Any

from aiohttp import WSCloseCode, WSMsgType, hdrs
from aiohttp.web_ws import WebSocketResponse

from raftq.api.http import identifiers
from raftq.api.http.responses import Response
from raftq.api.monitoring.monitoring_state import monitoring_state
from raftq.api.request import advertised_urls, grants
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import bool_parameter
from raftq.api.streams import websocket
from raftq.api.streams.frames import FORMATS, FrameFormat
from raftq.api.streams.websocket import UpgradedResponse, WebSocket

#: Maximum number of unsent events buffered for one watcher.
PENDING_EVENTS_MAX = 1000
#: Maximum number of queues in one `queues` event.
_QUEUES_MAX = 250
#: Size limit of incoming frames. It is small because a watcher sends only control frames.
_FRAME_BYTES_MAX = 1024


async def watch(ctx: RequestContext) -> Response:
    """GET /v1/events?prefix=&queues=&namespace=: Open a WebSocket, to see the changes of queues and of the cluster as
    they come."""
    # Browsers cannot set headers on a WebSocket, so the namespace may be given in the query instead. That is safe,
    # because `_may_see` checks for each event that the token may see the queue.
    if "namespace" in ctx.query:
        identifiers.set_namespace(ctx.query["namespace"])
    prefix = ctx.query.get("prefix", "")
    with_queues = bool_parameter(ctx, "queues")
    if prefix:
        identifiers.queue_key(prefix, "query.prefix")
    protocol = websocket.negotiate_protocol(ctx)
    socket = await websocket.accept(ctx, _FRAME_BYTES_MAX)
    await EventSocket(ctx, socket, FORMATS[protocol], prefix, with_queues=with_queues).serve()
    return UpgradedResponse()


class EventSocket(WebSocket):
    def __init__(
        self,
        ctx: RequestContext,
        socket: WebSocketResponse,
        frame_format: FrameFormat,
        prefix: str,
        *,
        with_queues: bool = False,
    ) -> None:
        super().__init__(ctx, socket)
        self._node = ctx.node
        self._source = monitoring_state(ctx).events
        self._format = frame_format
        self._host = ctx.request.headers.get(hdrs.HOST)
        self._own_urls = advertised_urls.own_urls(ctx.node.replica.status())
        self._key_prefix = f"{identifiers.namespace()}/{prefix}"
        self._pending: list[dict[str, Any]] = []
        self._dropped = 0
        self._has_pending = asyncio.Event()
        #: Set each time the pending events have been written to the socket.
        self._flushed = asyncio.Event()
        self._with_queues = with_queues
        self._listing_task: asyncio.Task[None] | None = None
        #: Keys of the partitions that the token was allowed to see. A permission on a partitioned queue covers its
        #: partitions only while they exist. Without this record, the client would not get their `queue-deleted` events.
        self._partitions: set[str] = set()

    def offer(self, event: dict[str, Any]) -> None:
        """Buffer an event for sending, unless it is about a queue outside the prefix or the token's grants.

        Drop the event if the buffer is full.
        """
        key = event.get("queue")
        if key is not None:
            was_visible = event["event"] == "queue-deleted" and key in self._partitions
            self._partitions.discard(key)
            if not self._may_see(key) and not was_visible:
                return
            event = event | {"queue": identifiers.queue_name(key)}
        elif event["event"] == "cluster":
            event = event | {"nodes": [self._with_reachable_url(node) for node in event["nodes"]]}
        elif event["event"] in ("node-joined", "node-changed"):
            event = event | {"node": self._with_reachable_url(event["node"])}
        if self._dropped or len(self._pending) >= PENDING_EVENTS_MAX:
            self._dropped += 1
            return
        self._pending.append(event)
        self._has_pending.set()
        if event["event"] == "cluster":
            self._restart_listing()

    def _with_reachable_url(self, node: dict[str, Any]) -> dict[str, Any]:
        """Return the node's description with the URL at which this watcher can reach the node."""
        return node | {"api_url": advertised_urls.url_for_client(node["api_url"], self._own_urls, self._host)}

    def _may_see(self, key: str) -> bool:
        if not key.startswith(self._key_prefix):
            return False
        if self.token is None:
            return True
        allowed = grants.allows(self._node, self.token, None, *identifiers.split_key(key))
        if allowed and key.rpartition(".")[2].isdecimal():
            self._partitions.add(key)
        return allowed

    def _restart_listing(self) -> None:
        if self._with_queues:
            if self._listing_task is not None:
                self._listing_task.cancel()
            self._listing_task = self.run(self._send_queues())

    async def _send_queues(self) -> None:
        """Send the list of all queues in chunks.

        Each chunk is read just before it is sent, so it is as current as the events around it.
        """
        keys = [key for key in self._source.all_keys() if self._may_see(key)]
        for start in range(0, len(keys) or 1, _QUEUES_MAX):
            chunk = self._source.describe_queues(keys[start : start + _QUEUES_MAX])
            self.offer(
                {"event": "queues", "first": start == 0, "last": start + _QUEUES_MAX >= len(keys), "queues": chunk}
            )
            self._flushed.clear()
            await self._flushed.wait()

    async def serve(self) -> None:
        """Stream events until the WebSocket closes."""
        self.open_sockets.add(self)
        reader = self.run(self._read())
        writer = self.run(self._write())
        try:
            if self._node.stopping:
                self.stop()
            self._source.subscribe(self)
            await self.wait_for_end()
        finally:
            for task in (reader, writer, self._listing_task):
                if task is not None:
                    task.cancel()
            self._source.unsubscribe(self)
            self.open_sockets.discard(self)
        await self.close()

    async def _read(self) -> None:
        message = await self.receive()
        if message.type in (WSMsgType.TEXT, WSMsgType.BINARY):
            self.end(WSCloseCode.UNSUPPORTED_DATA, "events are read: send nothing")
        else:
            self.end(WSCloseCode.OK, "")

    async def _write(self) -> None:
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            if self.open_sockets.end_if_invalid(self):
                return
            events = self._pending
            self._pending = []
            if self._dropped:
                events.append({"event": "lagged", "dropped": self._dropped})
                self._dropped = 0
                self._restart_listing()
            await self.socket.send_frame(self._format.encode(events), self._format.frame_type)
            self._flushed.set()
