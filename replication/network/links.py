"""The TCP connections ("links") between two nodes: their handshake, their limits, and how a loss is reported.

A node sends on the connections that it dialed, and reads from those that it accepted. A connection starts with the
authentication that `PeerSecurity` requires, followed by a `Hello` from each side. A lane is a pair of connections for
one kind of traffic. Raft uses the main lane. Two side lanes keep heartbeats from waiting behind large messages: "bulk"
for snapshots, and "work" for forwarded client commands.

Invariant: per peer, lane and direction only the newest connection counts. Messages on an older one are ignored. A side
lane exists only next to a main connection between the same two processes, and closes with it.
"""

import asyncio
import socket
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from raftq.common import dual_stack, tcp_keepalive
from raftq.replication.network import addresses, wire
from raftq.replication.network.reachability import Reachability
from raftq.replication.network.secure_channel import Channel, Transport
from raftq.replication.network.security import AuthenticationFailed, PeerSecurity, is_proof
from raftq.replication.network.wire import Buffer, Hello, Lane, Malformed, Refusal
from raftq.replication.peer_messages import PeerMessage

#: Send buffer limit. A peer that leaves more bytes unread is disconnected.
QUEUED_BYTES_MAX: Final = 64 << 20
#: Send buffer limit of each side lane (the connections for snapshots and for forwarded commands). Beyond it, messages
#: larger than `SMALL_BYTES` are dropped.
SIDE_QUEUED_BYTES_MAX: Final[dict[Lane, int]] = {"bulk": 4 << 20, "work": 32 << 20}
#: Frames up to this size are queued even if the send buffer for snapshots or forwarded commands is full. Only larger
#: frames may be dropped, because the peer has no other way to learn the content of the small ones.
SMALL_BYTES: Final = 64 << 10
#: Idle timeout of a snapshot ("bulk") connection. It is closed after one to two times this period without progress.
BULK_IDLE_SECONDS: Final = 5.0
#: Timeout for the TCP connect, and again for the handshake.
HANDSHAKE_SECONDS: Final = 3.0
#: When a peer connects to this node, this node normally dials it back at once. It does not if its last dial began less
#: than this long ago, or its next is due within this time.
SOON_SECONDS: Final = 0.05
#: TCP_USER_TIMEOUT: a connection is closed if the peer's kernel acknowledges nothing for this long (power cut, pulled
#: cable).
UNACKNOWLEDGED_SECONDS: Final = 10
#: Maximum number of accepted connections that have not identified themselves with a `Hello`.
UNIDENTIFIED_MAX: Final = 256
#: Up to this many unidentified connections from one address do not count as a flood, because several nodes may share an
#: address.
UNIDENTIFIED_PER_ORIGIN: Final = 8
_COMPARE_ADVICE: Final = "compare the settings peer_secret_file and peer_tls_* of both nodes"
_RENEW_ADVICE: Final = "renew the certificate, for example with raftq setup renew, or correct the clock"
#: Maximum number of hosts whose last authentication failure is remembered.
_AUTH_FAILURES_MAX: Final = 100
#: Maximum number of distinct refusals that are logged, each once, within `_LOGGED_SECONDS`. This keeps unknown hosts
#: from flooding the log.
_LOGGED_MAX: Final = 1000
_LOGGED_SECONDS: Final = 600.0
_REASON_CHARACTERS_MAX: Final = 1000

_log = structlog.get_logger(__name__)


class Links(ABC):
    """The state and callbacks that all connections of a node share. `peers.Peers` implements the abstract methods."""

    def __init__(
        self,
        hello: Callable[[], Hello],
        *,
        on_message: Callable[[str, PeerMessage], None],
        on_connected: Callable[[str, Hello], None],
        on_disconnected: Callable[[str], None],
        on_bytes: Callable[[str], None],
        on_refused: Callable[[str, Refusal], None],
        on_work_lost: Callable[[str], None] = lambda _node: None,
        security: PeerSecurity | None = None,
    ) -> None:
        self.hello = hello
        self.on_message = on_message
        self.on_connected = on_connected
        self.on_bytes = on_bytes
        self.on_refused = on_refused
        self._on_work_lost = on_work_lost
        self._on_disconnected = on_disconnected
        self.security = security or PeerSecurity()
        self.closing = False
        #: All open connections, oldest first.
        self.links: dict[Link, None] = {}
        #: Accepted connections that have not sent their `Hello` yet, oldest first.
        self.unidentified: dict[AcceptedLink, None] = {}
        #: Host -> why the last connection from that host failed to authenticate.
        self.auth_failures: dict[str, str] = {}
        self._logged: set[tuple[str, str]] = set()
        self._logged_since = 0.0

    @abstractmethod
    def refusal(self, hello: Hello) -> Refusal | None:
        """Return the refusal for the node that sent `hello`, or None if it may be a peer."""

    @abstractmethod
    def admitted(self, hello: Hello) -> Peer:
        """Return the `Peer` for an admitted node that sent `hello`. For a non-member, create a temporary `Peer`."""

    @abstractmethod
    def dial(self, peer: Peer) -> None:
        """Start dialing `peer`, or restart dialing immediately."""

    @abstractmethod
    def drop(self, peer: Peer) -> None:
        """Disconnect from a node that is no longer a peer, and forget it."""

    def add_unidentified(self, accepted_link: AcceptedLink) -> None:
        """Track a newly accepted connection. If too many are unidentified, abort the oldest one from the address that
        has the most.

        Unauthenticated connections are aborted first. So a flood from one address evicts only its own connections.
        """
        self.unidentified[accepted_link] = None
        if len(self.unidentified) > UNIDENTIFIED_MAX:
            counts = Counter(link.origin for link in self.unidentified)
            oldest = max(
                self.unidentified,
                key=lambda link: (max(counts[link.origin], UNIDENTIFIED_PER_ORIGIN), not link.is_authenticated()),
            )
            del self.unidentified[oldest]
            oldest.abort()

    def disconnect(self, peer: Peer) -> None:
        """Abort every open connection with `peer`, and report the disconnect if it was connected."""
        for link in (peer.dialed, peer.accepted, *peer.sides_accepted.values()):
            if link is not None:
                link.abort()
        peer.dialed = peer.accepted = None
        peer.sides_accepted.clear()
        peer.close_side_lanes()
        self.report_loss(peer)

    def report_loss(self, peer: Peer) -> None:
        """Call `on_disconnected`, but only once: a peer that dies loses several connections."""
        if peer.connected:
            peer.connected = False
            self._on_disconnected(peer.node)

    def report_side_loss(self, peer: Peer, lane: Lane) -> None:
        """Handle the loss of a connection for snapshots or forwarded commands while the Raft connection is still up.

        Only the loss of the connection for forwarded commands ("work") is reported.
        """
        if lane == "work" and peer.connected:
            self._on_work_lost(peer.node)

    def log(self, event: str, peer: str, reason: str) -> None:
        """Log a refusal, unless the same one was logged recently."""
        reason = reason[:_REASON_CHARACTERS_MAX]
        now = asyncio.get_running_loop().time()
        if len(self._logged) >= _LOGGED_MAX and now - self._logged_since > _LOGGED_SECONDS:
            self._logged.clear()
        if not self._logged:
            self._logged_since = now
        if len(self._logged) < _LOGGED_MAX and (event + peer, reason) not in self._logged:
            self._logged.add((event + peer, reason))
            _log.warning(event, peer=peer, reason=reason)


class Peer:
    """Another node, and this node's connections with it."""

    __slots__ = (
        "accepted",
        "address",
        "announced_address",
        "connected",
        "dialed",
        "dialing",
        "dials_at",
        "hello",
        "last_ip_address",
        "node",
        "opening",
        "reachability",
        "sides",
        "sides_accepted",
    )  # fmt: skip

    def __init__(self, node: str, address: str | None) -> None:
        self.node = node
        #: Peer address in the cluster configuration. None if the node is a guest, that is, connected but not a member.
        self.address = address
        #: Address that the peer advertised in its last handshake. It is dialed first, in case the peer has moved.
        self.announced_address: str | None = None
        #: The address of the last successful dial -> its `DialedLink.ip_address`. Dialed only while DNS is down.
        self.last_ip_address: dict[str, str] = {}
        self.dialing: asyncio.Task[None] | None = None
        #: When the current dial started, or when the next one will start.
        self.dials_at = 0.0
        #: The outgoing connection for Raft messages, while its handshake is not complete yet.
        self.opening: DialedLink | None = None
        self.dialed: DialedLink | None = None
        self.accepted: AcceptedLink | None = None
        self.sides: dict[Lane, SideLink] = {}
        self.sides_accepted: dict[Lane, AcceptedLink] = {}
        self.hello: Hello | None = None
        self.reachability = Reachability(node)
        #: True from a successful handshake until the next disconnect is reported.
        self.connected = False

    def addresses(self, fallback: str | None) -> list[str]:
        """Return the peer's known addresses, in the order in which to dial them."""
        return [
            address
            for address in dict.fromkeys((self.announced_address, self.address, fallback))
            if address is not None
        ]

    def on_hello(self, hello: Hello) -> None:
        """Record the peer's `hello` after a successful handshake on a connection for Raft messages."""
        self.hello = hello
        self.connected = True
        if addresses.is_dialable(hello.peer_address):
            self.announced_address = hello.peer_address

    def is_same_process(self, hello: Hello) -> bool:
        """Return whether `hello` comes from the same process (data folder and boot) as the peer's last handshake."""
        known = self.hello
        return known is not None and (known.node_uuid, known.boot) == (hello.node_uuid, hello.boot)

    def dials_soon(self) -> bool:
        """Return whether a dial has just started or is about to start.

        Do not redial immediately after a disconnect: the other side notices the disconnect slightly later and would
        abort the new connection too, and that could repeat forever.
        """
        return abs(self.dials_at - asyncio.get_running_loop().time()) < SOON_SECONDS

    def stop_dialing(self) -> None:
        if self.opening is not None:
            self.opening.abort()  # abort synchronously, so that a late handshake response is ignored
            self.opening = None
        if self.dialing is not None:
            self.dialing.cancel()

    def close_side_lanes(self) -> None:
        sides = self.sides
        self.sides = {}
        for side in sides.values():
            side.task.cancel()


class Link(asyncio.Protocol):
    #: Returns whether the connection is closing. Bound directly to the transport's method, because it is called for
    #: each message.
    closing: Callable[[], bool]

    def __init__(self, links: Links) -> None:
        self.admitted = False
        self.refused = False
        #: True if this node, and not the peer, closed the connection.
        self.closed_locally = False
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._links = links
        self._transport: Transport
        self._channel: Channel
        self._handshake_timer: asyncio.TimerHandle

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self.closing = transport.is_closing
        self._handshake_timer = asyncio.get_running_loop().call_later(HANDSHAKE_SECONDS, self.abort)
        self._links.links[self] = None
        _set_socket_options(transport.get_extra_info("socket"))
        if self._links.closing:
            self.abort()
            return
        accepted = isinstance(self, AcceptedLink)
        self._channel = Channel(transport, self._links.security, accepted=accepted, on_ready=self.on_authenticated)
        self.on_tcp_connected()
        try:
            self._channel.begin()
        except (AuthenticationFailed, Malformed) as error:
            self._reject(error)

    def connection_lost(self, _error: Exception | None) -> None:
        if self.lost.done():
            return
        self._handshake_timer.cancel()
        del self._links.links[self]
        self.lost.set_result(None)
        if not self._links.closing:
            self.on_closed()

    def data_received(self, data: bytes) -> None:
        try:
            data = self._channel.decrypt(data)
            if data:
                self.on_data()
                for payload in self._channel.frames(data):
                    if self.closing():
                        return
                    self.on_frame(payload)
        except (AuthenticationFailed, Malformed) as error:
            self._reject(error)

    def _reject(self, error: AuthenticationFailed | Malformed) -> None:
        """Close the connection because the peer failed to authenticate or sent malformed data."""
        if isinstance(error, AuthenticationFailed):
            advice = _RENEW_ADVICE if "expired" in str(error) else _COMPARE_ADVICE
            self.on_handshake_failed(f"{error}: {advice}")
            self._links.log("unauthenticated peer", self.peer_name(), str(error))
            self._hang_up()
        else:
            self.on_handshake_failed(f"{error}: give the address of its peer_listen, not that of its API")
            self._links.log("peer malformed", self.peer_name(), str(error))
            self.abort()

    def _hang_up(self) -> None:
        """Close the connection. During the handshake, close it gracefully, so that a TLS alert with the reason is still
        sent.
        """
        if self.admitted:
            self.abort()
        else:
            self.closed_locally = True
            self._transport.close()

    # Hooks that the subclasses override

    def on_tcp_connected(self) -> None:
        """Called when the TCP connection is established."""

    def on_authenticated(self) -> None:
        """Called when authentication is complete, and `Hello` messages can be sent."""

    def on_data(self) -> None:
        """Called when bytes have arrived."""

    def on_handshake_failed(self, reason: str) -> None:
        """Called when the other end failed to authenticate, or does not speak the peer protocol."""

    def on_frame(self, payload: memoryview) -> None:
        """Called for each received frame."""
        raise NotImplementedError

    def on_closed(self) -> None:
        """Called when the connection is lost."""
        raise NotImplementedError

    def peer_name(self) -> str:
        """Return the name of the other end, for log messages."""
        raise NotImplementedError

    # Methods shared by the subclasses

    def host(self) -> str:
        """Return the address of the other end, without its port."""
        address = self._transport.get_extra_info("peername")
        return dual_stack.unmapped(str(address[0])) if address else "unknown"

    def mark_admitted(self) -> None:
        self.admitted = True
        self._handshake_timer.cancel()
        self._channel.allow_large_frames()

    def write(self, data: bytes | bytearray, mac_data: Buffer | None = None) -> bool:
        """Send one frame, and return whether it was queued.

        Abort the connection if its send buffer would exceed the limit.
        """
        queued = self._transport.get_write_buffer_size()
        if queued and queued + len(data) > QUEUED_BYTES_MAX:
            self._links.log("peer too slow", self.peer_name(), f"more than {QUEUED_BYTES_MAX} bytes would wait for it")
            self.abort()
            return False
        try:
            self._channel.write(data, mac_data)
        except (AuthenticationFailed, Malformed) as error:
            self._reject(error)
            return False
        return True

    def queued_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    def abort(self) -> None:
        self.closed_locally = True
        self._handshake_timer.cancel()
        self._transport.abort()


class DialedLink(Link):
    """An outgoing connection. This node sends its `Hello`, receives the peer's, and from then on only sends."""

    lane: Lane = "main"

    def __init__(self, links: Links, peer: Peer, address: str) -> None:
        super().__init__(links)
        self.address = address
        #: `address` with the IP address in place of a host name, once the connection is admitted.
        self.ip_address = address
        #: True if the attempt failed because DNS did not respond, or reported a failure of its own.
        self.dns_failed = False
        #: Why the connection attempt failed, for the log. The initial text describes a handshake timeout.
        self.reason = f"it accepts the connection, and does not answer within {HANDSHAKE_SECONDS:g} s"
        #: True if the other end has failed or closed the handshake, which shows that a process runs there.
        self.responded = False
        #: True once the TCP connection is established.
        self.was_accepted = False
        self._peer = peer

    def on_tcp_connected(self) -> None:
        self.was_accepted = True
        self._peer.opening = self

    def on_handshake_failed(self, reason: str) -> None:
        self.reason = reason
        self.responded = True

    def on_authenticated(self) -> None:
        hello = msgspec.structs.replace(
            self._links.hello(), lane=self.lane, to=self._peer.node, to_address=self.address
        )
        self._channel.write(wire.frame(hello))

    def on_frame(self, payload: memoryview) -> None:
        if self.admitted:
            raise Malformed("a message on a connection on which only this node sends")
        response = wire.opening(payload)
        if isinstance(response, Refusal):
            self._refuse("refused by peer", response)
            self._links.on_refused(self._peer.node, response)
        elif (refusal := self._refusal(response)) is not None:
            self._refuse("refused peer", refusal)
        else:
            self.mark_admitted()
            self.on_admitted(response)

    def on_admitted(self, hello: Hello) -> None:
        self._peer.opening = None
        self._peer.dialed = self
        self.ip_address = addresses.with_ip(self.address, self._transport.get_extra_info("peername"))
        self._peer.last_ip_address = {self.address: self.ip_address}
        self._peer.reachability.succeeded(self.address)
        self._peer.on_hello(hello)
        self._links.on_connected(self._peer.node, hello)

    def on_closed(self) -> None:
        if not self.admitted and not self.closed_locally:
            self.on_handshake_failed(self._why_closed())
        if self._peer.opening is self:
            self._peer.opening = None
        if self._peer.dialed is self:
            self._peer.dialed = None
            self._peer.close_side_lanes()
            self._links.report_loss(self._peer)

    def on_dial_aborted(self) -> None:
        """Clean up after the dial failed or was cancelled. uvloop then closes the socket without calling
        `connection_lost`.
        """
        if self in self._links.links:
            self.connection_lost(None)
        else:
            self.lost.set_result(None)

    def peer_name(self) -> str:
        return self._peer.node

    def _why_closed(self) -> str:
        """Return the likely reason why the other end closed the connection during the handshake.

        A node gives no reason to a peer that fails to authenticate. But if that node has also dialed this one, its own
        authentication failed here for the same reason.
        """
        if (auth_failure := self._links.auth_failures.get(self.host())) is not None:
            return auth_failure
        return (
            f"it closes connections before it answers. This node opens with {self._links.security.describe()}: "
            f"{_COMPARE_ADVICE}, and read the log of that one"
        )

    def _refusal(self, hello: Hello) -> Refusal | None:
        if hello.node_id != self._peer.node:
            return Refusal(f"{self.address} is {hello.node_id!r}, not {self._peer.node!r}")
        return self._channel.refusal(hello.node_id) or self._links.refusal(hello)

    def _refuse(self, event: str, refusal: Refusal) -> None:
        self.refused = self.responded = True
        self.reason = f"it refuses this node: {refusal.reason!r}" if event == "refused by peer" else refusal.reason
        self._links.log(event, self.peer_name(), refusal.reason)
        self.abort()


class SideLink(DialedLink):
    """An extra outgoing connection to a peer, for snapshots ("bulk") or for forwarded commands ("work").

    It buffers messages during its handshake. A snapshot connection closes when idle.
    """

    task: asyncio.Task[None]

    def __init__(self, links: Links, peer: Peer, address: str, lane: Lane) -> None:
        super().__init__(links, peer, address)
        self.lane = lane
        self._waiting: list[bytes | bytearray] = []
        self._waiting_bytes = 0
        self._written = 0
        #: (frames written, bytes queued) at the last idle check.
        self._progress = (0, 0)
        self._idle_timer: asyncio.TimerHandle | None = None

    def on_tcp_connected(self) -> None:
        """Do nothing: `Peer.opening` tracks only the connection for Raft messages."""

    def _refusal(self, hello: Hello) -> Refusal | None:
        """Return a refusal unless the peer is the process already admitted on the Raft connection, with a valid
        certificate.
        """
        if self._peer.is_same_process(hello):
            return self._channel.refusal(hello.node_id)
        return Refusal(f"its {self.lane} connection leads to another process than the main one")

    def on_admitted(self, _hello: Hello) -> None:
        for data in self._waiting:
            super().write(data)
        self._waiting = []
        self._waiting_bytes = 0
        if self.lane == "bulk":
            self._close_if_idle()

    def on_closed(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def write(self, data: bytes | bytearray, mac_data: Buffer | None = None) -> bool:
        if self.refused or self.lost.done() or (self.admitted and self.closing()):
            return False
        queued = self.queued_bytes()
        if queued and queued + len(data) > SIDE_QUEUED_BYTES_MAX[self.lane] and len(data) > SMALL_BYTES:
            return False
        self._written += 1
        if self.admitted:
            return super().write(data, mac_data)
        self._waiting.append(data)
        self._waiting_bytes += len(data)
        return True

    def queued_bytes(self) -> int:
        return super().queued_bytes() if self.admitted else self._waiting_bytes

    def _close_if_idle(self) -> None:
        progress = (self._written, self.queued_bytes())
        if progress == self._progress:
            self.abort()
            return
        self._progress = progress
        self._idle_timer = asyncio.get_running_loop().call_later(BULK_IDLE_SECONDS, self._close_if_idle)


class AcceptedLink(Link):
    """An incoming connection. The peer sends its `Hello`, receives this node's, and from then on this
    node only reads.
    """

    def __init__(self, links: Links) -> None:
        super().__init__(links)
        self._peer: Peer | None = None
        self._is_main = True

    def on_tcp_connected(self) -> None:
        self.origin = addresses.origin(self.host())
        self._links.add_unidentified(self)

    def on_handshake_failed(self, reason: str) -> None:
        if len(self._links.auth_failures) < _AUTH_FAILURES_MAX:
            self._links.auth_failures[self.host()] = reason

    def is_authenticated(self) -> bool:
        return self._channel.authenticated

    def on_data(self) -> None:
        if self._peer is not None and self._is_main:
            self._links.on_bytes(self._peer.node)

    def on_frame(self, payload: memoryview) -> None:
        if self._peer is not None:
            message = wire.message(payload)
            if message is not None:
                self._links.on_message(self._peer.node, message)
            return
        if is_proof(payload):
            raise AuthenticationFailed("it opens with a cluster secret, and this node has none")
        hello = wire.opening(payload)
        if isinstance(hello, Refusal):
            raise Malformed("a refusal where a hello was due")
        refusal = self._channel.refusal(hello.node_id) or self._links.refusal(hello)
        if refusal is None:
            self._admit(hello)
        else:
            self._refuse(hello, refusal)

    def connection_lost(self, error: Exception | None) -> None:
        self._links.unidentified.pop(self, None)
        super().connection_lost(error)

    def on_closed(self) -> None:
        peer = self._peer
        if peer is None:
            return
        for lane, link in peer.sides_accepted.items():
            if link is self:
                del peer.sides_accepted[lane]
                self._links.report_side_loss(peer, lane)
                return
        if peer.accepted is not self:
            return
        # Most likely the peer has died. If only this connection broke, closing all of them lets both sides start again
        # in the same state.
        if peer.address is None:
            self._links.drop(peer)
        else:
            self._links.disconnect(peer)

    def peer_name(self) -> str:
        return self.host() if self._peer is None else self._peer.node

    def _refuse(self, hello: Hello, refusal: Refusal) -> None:
        self.refused = True
        self._links.log("refused peer", f"{hello.node_id[:100]} at {self.peer_name()}", refusal.reason)
        self._channel.write(wire.frame(refusal))
        self._transport.close()

    def _admit(self, hello: Hello) -> None:
        """Admit this connection as the peer's only incoming one for its kind of traffic, and abort those that it
        replaces.
        """
        self.mark_admitted()
        self._links.auth_failures.pop(self.host(), None)
        del self._links.unidentified[self]
        self._peer = peer = self._links.admitted(hello)
        self._is_main = hello.lane == "main"
        if self._is_main:
            older = [peer.accepted, *peer.sides_accepted.values()]
            peer.accepted = self
            peer.sides_accepted.clear()
        else:
            older = [peer.sides_accepted.get(hello.lane)]
            peer.sides_accepted[hello.lane] = self
        for link in older:
            if link is not None:
                link.abort()
        self._channel.write(wire.frame(self._links.hello()))
        if self._is_main:
            self._on_main_hello(peer, hello)
        # Messages in flight on the replaced connection are lost. Report that here, because `on_closed` ignores a
        # connection that has been replaced.
        if older[0] is not None:
            self._links.report_side_loss(peer, "work" if self._is_main else hello.lane)

    def _on_main_hello(self, peer: Peer, hello: Hello) -> None:
        if peer.dialed is not None and not peer.is_same_process(hello):
            # The peer has restarted, so the outgoing connection leads to a dead process. Its machine had no time to
            # close the connection.
            dialed = peer.dialed
            peer.dialed = None
            dialed.abort()
            peer.close_side_lanes()
            self._links.report_loss(peer)
        if peer.accepted is not self:
            return  # the disconnect callback has aborted this connection
        peer.on_hello(hello)
        if peer.dialed is None and peer.opening is None and not peer.dials_soon():
            self._links.dial(peer)  # the peer is up, so skip the redial backoff


def _set_socket_options(connection: socket.socket) -> None:
    """Disable Nagle's algorithm, and set a TCP timeout to detect a peer whose machine has vanished.

    Followers send each other nothing, but need their connections for the next election. Keepalive preserves those.
    """
    tcp_keepalive.enable(connection, idle_seconds=5, interval_seconds=1, probes=5)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_SECONDS * 1000)
