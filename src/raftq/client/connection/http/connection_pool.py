"""aiohttp's pool of connections, extended to show each request its socket, and to drop idle connections."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import SplitResult
from weakref import WeakKeyDictionary

import aiohttp

from raftq.client.connection.http import plain_http
from raftq.client.connection.http.open_sockets import OpenSockets
from raftq.client.connection.http.resolver import create_resolver
from raftq.client.connection.http.traffic import current_traffic

if TYPE_CHECKING:
    from aiohttp.client_proto import ResponseHandler


class _Idle(NamedTuple):
    host_and_port: tuple[str | None, int | None]
    #: In event loop time.
    since: float


class ConnectionPool(aiohttp.TCPConnector):
    def __init__(self, sockets: OpenSockets) -> None:
        # No connection limit: a request that waited for a free connection would use up part of its timeout before it
        # is sent.
        super().__init__(limit=0, socket_factory=sockets.create, resolver=create_resolver())
        self._idle: WeakKeyDictionary[ResponseHandler, _Idle] = WeakKeyDictionary()
        self._now = asyncio.get_running_loop().time

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(req, *args, **kwargs)
        protocol = connection.protocol
        if protocol is None or protocol.transport is None:
            return connection

        is_reused = self._idle.pop(protocol, None) is not None
        connection.add_callback(partial(self._on_release, protocol, (req.url.host, req.url.port)))
        if (traffic := current_traffic.get()) is not None:
            traffic.watch_socket(protocol.transport.get_extra_info("socket"), is_reused=is_reused)
        return connection

    def _on_release(self, protocol: ResponseHandler, host_and_port: tuple[str | None, int | None]) -> None:
        self._idle[protocol] = _Idle(host_and_port, self._now())

    def drop_idle(self, url: SplitResult, idle_seconds: float) -> None:
        """aiohttp skips the ended connections when it next searches its pool."""
        host_and_port = plain_http.host_and_port(url)
        for protocol, idle in list(self._idle.items()):
            if idle.host_and_port == host_and_port and self._now() - idle.since >= idle_seconds:
                protocol.abort()
