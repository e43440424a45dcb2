"""The connections for small requests of a program that has not imported aiohttp.

Users must not notice which pool has sent a request. So this one times its connects, and looks up hosts, as aiohttp
does.
"""

from __future__ import annotations

import asyncio
import ssl
from contextvars import Context
from urllib.parse import SplitResult

from raftq.client.connection import plain_http
from raftq.client.connection.direct_connection import DirectConnection, open_connection
from raftq.client.connection.open_sockets import OpenSockets
from raftq.client.connection.resolver import AddressCache, addresses_of
from raftq.common.tls_trust import TrustStore


class DirectPool:
    """Only the event loop may use it."""

    def __init__(self, sockets: OpenSockets, trust: TrustStore) -> None:
        self._sockets = sockets
        self._trust = trust
        self._addresses = AddressCache()
        #: Each connection, idle or not, with its scheme and network location.
        self._origins: dict[DirectConnection, tuple[str, str]] = {}
        self._idle_timer: asyncio.TimerHandle | None = None

    async def take(self, url: SplitResult, context: ssl.SSLContext | None, connect_seconds: float) -> DirectConnection:
        """Lock and return an idle or a new connection. Raises OSError or ValueError.

        connect_seconds: excludes the lookup, which takes several seconds if the first name server is down.
        """
        origin = url.scheme, url.netloc
        for connection, its_origin in reversed(self._origins.items()):
            if its_origin == origin and connection.lock_if_usable(self._trust):
                return connection

        host, port = plain_http.host_and_port(url)
        addresses = await addresses_of(host, port, self._addresses)
        async with asyncio.timeout(connect_seconds):
            connection = await open_connection(host, addresses, context, self._sockets)

        self._origins[connection] = origin
        self._drop_expired()
        return connection

    def _drop_expired(self) -> None:
        """A busy connection, such as that of a long poll, stays until it is idle or closed."""
        for connection in [each for each in self._origins if each.is_expired]:
            connection.close_if_free()
            if connection.is_closed:
                del self._origins[connection]

        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._origins:
            loop = asyncio.get_running_loop()
            self._idle_timer = loop.call_later(plain_http.IDLE_SECONDS_MAX, self._drop_expired, context=Context())

    def drop_idle(self, url: SplitResult, idle_seconds: float) -> None:
        for connection, origin in self._origins.items():
            if origin == (url.scheme, url.netloc) and connection.idle_seconds >= idle_seconds:
                connection.close_if_free()

    def close(self) -> None:
        for connection in self._origins:
            connection.close_if_free()
        self._origins.clear()
        self._drop_expired()
