"""The pool of raftq's own connections, which send lone enqueues.

Each node has a stack of idle connections, so no request searches the busy ones. The event loop *takes* a connection off
the stack, and gives it back after the response. The caller of an enqueue must not change the stack, since a signal can
stop it anywhere. It *borrows* the top connection instead, which stays there, locked.
"""

import asyncio
import math
import ssl
from collections import defaultdict
from contextvars import Context
from typing import Final
from urllib.parse import SplitResult

from raftq.client.connection.http import plain_http
from raftq.client.connection.http.direct_connection import DirectConnection, open_connection
from raftq.client.connection.http.open_sockets import OpenSockets
from raftq.client.connection.http.resolver import addresses_of
from raftq.common.tls_trust import TrustStore

#: On a slower network, a lone enqueue gains nothing by a connection of its own. See `DirectPool.take_quickly`.
CONNECT_SECONDS = 0.1
#: The pause after a quick connect has failed. It doubles with each failure, since each try delays an enqueue.
_PAUSE_SECONDS: Final = 10.0
_PAUSE_SECONDS_MAX: Final = 300.0
#: Connections that expire within this time are closed together.
_SWEEP_SECONDS_MIN: Final = 1.0


class _Node:
    def __init__(self) -> None:
        #: The last used connection is on top.
        self.idle: list[DirectConnection] = []
        #: The last connection that `take_quickly` has opened, idle or not.
        self.quickly_opened: DirectConnection | None = None
        #: The event loop time before which `take_quickly` opens no connection, and the length of the next pause.
        self.paused_until = 0.0
        self.pause_seconds = _PAUSE_SECONDS

    def take_idle(self, trust: TrustStore) -> DirectConnection | None:
        for position in reversed(range(len(self.idle))):
            connection = self.idle[position]
            if connection.lock_if_usable(trust):
                return self.idle.pop(position)
            if connection.is_expired:  # otherwise a caller has borrowed it
                self.idle.pop(position).close_if_free()
        return None

    def drop_idle(self, idle_seconds: float) -> None:
        """Close the connections that have expired, or have been idle for at least so long."""
        for connection in self.idle:
            if connection.idle_seconds >= idle_seconds or connection.is_expired:
                connection.close_if_free()
        self.idle = [connection for connection in self.idle if not connection.is_expired]
        self._forget_quickly_opened()

    def begin_quick_connect(self, now: float) -> bool:
        """Return whether `take_quickly` may open a connection.

        The pause begins before the try. So if the node refuses the connection, even with a response, the retry goes to
        aiohttp, which may still have a healthy connection.
        """
        self._forget_quickly_opened()
        if self.quickly_opened is not None or now < self.paused_until:
            return False

        self.paused_until = now + self.pause_seconds
        self.pause_seconds = min(2 * self.pause_seconds, _PAUSE_SECONDS_MAX)
        return True

    def _forget_quickly_opened(self) -> None:
        """Forget that connection if it has expired. If it has served a request, the pause ends."""
        connection = self.quickly_opened
        if connection is None or not connection.is_expired:
            return

        self.quickly_opened = None
        if connection.was_kept_alive:
            self.paused_until = 0.0
            self.pause_seconds = _PAUSE_SECONDS


class DirectPool:
    """Hands out locked connections. Only `borrow` may be used outside the event loop."""

    def __init__(self, sockets: OpenSockets, trust: TrustStore) -> None:
        self._sockets = sockets
        self._trust = trust
        #: The keys are the scheme and the network location.
        self._nodes: defaultdict[tuple[str, str], _Node] = defaultdict(_Node)
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def borrow(self, url: SplitResult) -> DirectConnection | None:
        """Return the last used connection, if it can take a request now. Its `release` offers it to the next one."""
        node = self._nodes.get((url.scheme, url.netloc))
        top = [] if node is None else node.idle[-1:]  # one step, since the event loop may empty the stack meanwhile
        return top[0] if top and top[0].lock_if_usable(self._trust) else None

    async def take_quickly(
        self, url: SplitResult, context: ssl.SSLContext | None, timeout_seconds: float
    ) -> DirectConnection | None:
        """Return an idle or a new connection for a lone enqueue with this timeout.

        It opens only one connection to a node, and tries only briefly. On None, aiohttp sends the enqueue, and also
        explains a failure to connect.
        """
        node = self._nodes[url.scheme, url.netloc]
        if (connection := node.take_idle(self._trust)) is not None:
            return connection
        if not node.begin_quick_connect(asyncio.get_running_loop().time()):
            return None

        try:
            host, port = plain_http.host_and_port(url)
            async with asyncio.timeout(min(CONNECT_SECONDS, timeout_seconds / 10)):
                connection = await open_connection(host, await addresses_of(host, port), context, self._sockets)
        except OSError, ValueError:
            return None
        if self._is_closed:
            connection.close()
            return None

        node.quickly_opened = connection
        return connection

    def give_back(self, url: SplitResult, connection: DirectConnection) -> None:
        """Offer a connection that was taken, and has had its response, to the next request."""
        if self._is_closed or connection.is_closed:
            connection.close_if_free()
            return

        self._nodes[url.scheme, url.netloc].idle.append(connection)
        if self._sweep_timer is None:
            self._sweep_after(plain_http.IDLE_SECONDS_MAX)

    def _sweep_after(self, seconds: float) -> None:
        self._sweep_timer = asyncio.get_running_loop().call_later(seconds, self._sweep, context=Context())

    def _sweep(self) -> None:
        self._sweep_timer = None
        for node in self._nodes.values():
            node.drop_idle(plain_http.IDLE_SECONDS_MAX)

        idle_times = [connection.idle_seconds for node in self._nodes.values() for connection in node.idle]
        if idle_times:
            self._sweep_after(max(plain_http.IDLE_SECONDS_MAX - max(idle_times), _SWEEP_SECONDS_MIN))

    def drop_idle(self, url: SplitResult, idle_seconds: float) -> None:
        self._nodes[url.scheme, url.netloc].drop_idle(idle_seconds)

    def close(self) -> None:
        self._is_closed = True
        for node in self._nodes.values():
            node.drop_idle(-math.inf)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
