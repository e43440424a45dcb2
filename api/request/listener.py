"""Listens on the API socket, accepts client connections, and limits their number."""

import asyncio
import ipaddress
import socket
import ssl
from functools import partial

import structlog

from raftq.api.http.framing_checks import encode_problem
from raftq.api.http.problems import Problem
from raftq.api.request.connection import Connection
from raftq.api.request.handshake_budget import HandshakeBudget
from raftq.api.request.open_connections import OpenConnections, RequestCallback
from raftq.api.request.shared_state import SharedState
from raftq.common import tcp_keepalive

#: Number of connections that are accepted beyond `connections_max`, for health checks only.
HEALTH_CHECK_CONNECTIONS = 64
_BACKLOG = 1024
#: Maximum number of connections without TLS that are accepted in one iteration of the event loop.
_ACCEPTS_PER_ITERATION = 64
#: Pause between two bursts of TLS handshakes. `HandshakeBudget` decides their size.
_HANDSHAKE_PAUSE_SECONDS = 0.001
#: How long accepting pauses after it has failed, typically because the process ran out of file descriptors.
_PAUSE_SECONDS = 0.1

_log = structlog.get_logger("raftq.api")


class Listener:
    def __init__(self, shared: SharedState, handle: RequestCallback) -> None:
        self.shared = shared
        self.limits = shared.node.limits
        self.loop = asyncio.get_running_loop()
        self.open = OpenConnections(shared, handle)
        self._handshakes: dict[asyncio.Task[None], Connection] = {}
        self._bound: socket.socket | None = None
        #: True if the last `accept` failed. Only the first failure of a series is logged.
        self._accept_failing = False
        self._ssl: ssl.SSLContext | None = None
        self._budget: HandshakeBudget | None = None

    def start(self, bound: socket.socket, ssl: ssl.SSLContext | None) -> None:
        """Listen on a bound socket. Raises OSError."""
        bound.setblocking(False)
        # Accepted sockets inherit these options.
        tcp_keepalive.enable(bound)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(self.limits.write_seconds * 1000))
        bound.listen(_BACKLOG)
        self._bound = bound
        self._ssl = ssl
        self._budget = None if ssl is None else HandshakeBudget(ssl)
        self._listen()

    def close(self) -> None:
        """Accept no more connections. Open ones stay open."""
        if self._bound is not None:
            self.loop.remove_reader(self._bound)
            self._bound.close()
            self._bound = None
        for task, connection in self._handshakes.items():
            if task.cancel():
                connection.close()  # uvloop would close the transport without telling the connection

    def connection_limit_problem(self) -> Problem:
        detail = f"The node has {self.limits.connections:,} connections, and takes no more: try another, or later."
        return self._limit_problem("connections_max", detail)

    # Accepting connections

    def _listen(self) -> None:
        if self._bound is not None:
            self.loop.add_reader(self._bound, self._accept)

    def _pause(self, seconds: float) -> None:
        """Stop accepting for `seconds`. Clients that connect meanwhile wait in the socket's backlog."""
        assert self._bound is not None
        self.loop.remove_reader(self._bound)
        self.loop.call_later(seconds, self._listen)

    def _accept(self) -> None:
        assert self._bound is not None
        for _ in range(_ACCEPTS_PER_ITERATION if self._budget is None else self._budget.take()):
            try:
                accepted, address = self._bound.accept()
            except BlockingIOError, InterruptedError:
                break
            except ConnectionError:
                continue  # the client has already disconnected
            except OSError as error:
                if not self._accept_failing:
                    _log.warning("no connection can be accepted", reason=error.strerror)
                self._accept_failing = True
                self._pause(_PAUSE_SECONDS)
                return
            self._accept_failing = False
            self._admit(accepted, address[0])
        if self._ssl is not None:
            self._pause(_HANDSHAKE_PAUSE_SECONDS)

    def _admit(self, accepted: socket.socket, host: str) -> None:
        limits = self.limits
        counts = self.shared.counters
        address = client_address(host)
        if counts.connections >= limits.connections + HEALTH_CHECK_CONNECTIONS:
            self._refuse(accepted, self.connection_limit_problem())
        elif limits.connections_per_client and self.open.count_by_address[address] >= limits.connections_per_client:
            detail = f"One client may have {limits.connections_per_client:,} connections: close some."
            self._refuse(accepted, self._limit_problem("connections_per_client_max", detail))
        else:
            connection = Connection(self.open, address, spare=counts.connections >= limits.connections)
            self.open.add(connection)
            task = self.loop.create_task(self._handshake(accepted, connection))
            self._handshakes[task] = connection
            task.add_done_callback(partial(self._on_handshake_end, accepted))

    async def _handshake(self, accepted: socket.socket, connection: Connection) -> None:
        handshake_seconds = None if self._ssl is None else self.limits.head_seconds
        try:
            await self.loop.connect_accepted_socket(
                lambda: connection, accepted, ssl=self._ssl, ssl_handshake_timeout=handshake_seconds
            )
        except ConnectionAbortedError:  # the TLS handshake timed out
            self.shared.counters.limit_hits["head_seconds_max"] += 1
        except OSError:
            pass  # the client has disconnected, or its handshake is invalid

    def _on_handshake_end(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        """Release a connection that was not established, even if its task was cancelled before it began."""
        connection = self._handshakes.pop(task)
        if not connection.established:
            accepted.close()
            self.open.remove(connection)

    def _limit_problem(self, limit: str, detail: str) -> Problem:
        return self.shared.counters.limit_problem(limit, detail, "too-many-connections", retry_after=1, close=True)

    def _refuse(self, accepted: socket.socket, problem: Problem) -> None:
        """Close a connection that exceeds a limit. Without TLS, send `problem` as a response first."""
        try:
            if self._ssl is None:
                accepted.setblocking(False)
                accepted.send(encode_problem(problem))
                # closing with unread data would reset the connection before the client reads the response
                accepted.recv(65536)
        except OSError:
            pass
        finally:
            accepted.close()


def client_address(host: str) -> str:
    """Return the address that identifies a client.

    For IPv6 this is the /64 network, since one client can own all of it.
    """
    address = ipaddress.ip_address(host.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is None:
        return str(ipaddress.IPv6Network((address, 64), strict=False))
    return str(getattr(address, "ipv4_mapped", None) or address)
