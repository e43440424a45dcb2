"""Simulates the network between machines, and each node's peer connections on it.

`Network` decides which machine receives what and when, and owns every connection. `SimPeers` replaces the sockets of
`replication`: it dials, sends its node's hello, and admits or refuses other nodes. Messages are encoded into real
frames, so sender and receiver share no objects.

A connection preserves the order of its messages, as TCP does. So on a saturated link a message waits behind earlier
ones, and a large message arrives in parts. Faults can also lose, duplicate or reorder messages. A cut link drops
messages, or delivers them when the cut ends. Each end closes the connection some time after its data is no longer
acknowledged.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from raftq.chaos.simulation.disk import Process, strip_folder_name
from raftq.chaos.simulation.event_loop import NodeLoop, Scheduler
from raftq.chaos.simulation.trace import Trace
from raftq.replication.network import wire
from raftq.replication.network.links import QUEUED_BYTES_MAX, SIDE_QUEUED_BYTES_MAX, SMALL_BYTES
from raftq.replication.network.security import PeerSecurity
from raftq.replication.network.wire import Hello, Refusal
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.replica import DialFailure

OPENING_SECONDS: Final = 1.0
REDIAL_SECONDS_MIN: Final = 0.05
REDIAL_SECONDS_MAX: Final = 0.5
REFUSED_SECONDS: Final = 1.0
#: Shortest and longest time until an endpoint closes a connection whose data is not acknowledged, like TCP's timeout.
UNACKNOWLEDGED_SECONDS: Final = (0.5, 4.0)
#: Cap on the combined slowdown factor of a link, so that the link recovers soon after the faults end.
SLOW_MAX: Final = 400.0
#: While a large message is in transit, the receiver sees some of its bytes arrive at this interval.
_PART_SECONDS: Final = 0.02
_PREFIX_BYTES: Final = 4


class Link(msgspec.Struct):
    """One direction of the network path between two machines."""

    delay: float
    slow: float = 1.0
    #: Extra latency in seconds, added by the fault `late_answers`.
    late: float = 0.0
    #: Number of active faults that cut this link. The link carries messages only while this is 0.
    cuts: int = 0
    #: Messages buffered until the last cut ends. None: messages sent during the cut are lost.
    kept: list[tuple[Connection, bytes]] | None = None


class MessageFaultRates(msgspec.Struct):
    """Probabilities that a message is lost, duplicated or overtaken by later messages."""

    lost: float = 0.0
    repeated: float = 0.0
    overtaken: float = 0.0


class Connection:
    """A simulated TCP connection. Messages flow only from the machine that dialed to the machine that accepted."""

    __slots__ = (
        "accepted_open",
        "acceptor",
        "admitted",
        "busy_until",
        "dialed",
        "dialed_open",
        "dialer",
        "lane",
        "last_arrival",
        "number"
    )  # fmt: skip

    def __init__(self, number: int, dialer: SimPeers, acceptor: SimPeers, lane: wire.Lane) -> None:
        self.number = number
        self.dialer = dialer
        self.acceptor = acceptor
        self.lane = lane
        self.dialed_open = self.accepted_open = True
        #: `dialed`: id of the node that the dialing side meant to reach. `admitted`: id of the dialing node, set once
        #: the accepting side has approved its handshake.
        self.dialed: str | None = None
        self.admitted: str | None = None
        #: For the last message sent on this connection: when it arrives (`last_arrival`), and when its last byte leaves
        #: the sender (`busy_until`).
        self.last_arrival = self.busy_until = 0.0


class Network:
    def __init__(self, scheduler: Scheduler, trace: Trace) -> None:
        self.scheduler = scheduler
        self.trace = trace
        self.rng = scheduler.rng_for("network")
        self.chances = MessageFaultRates()
        self.bytes_per_second = 50e6
        #: Factor by which the latency of every link is multiplied.
        self.slow = 1.0
        self._links: dict[tuple[str, str], Link] = {}
        self._listening: dict[str, SimPeers] = {}
        self._connections: dict[int, Connection] = {}
        self._number = 0
        #: Statistics: how many messages were sent, lost, duplicated and reordered.
        self.sent = self.lost = self.repeated = self.overtaken = 0
        #: Probability that a client's request or response is lost. Cuts of links do not affect clients.
        self.client_loss_rate = 0.002
        self.client_rng = scheduler.rng_for("clients' network")

    # Injecting network faults

    def link(self, source: str, target: str) -> Link:
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = Link(0.0002 + self.rng.random() * 0.001)
        return link

    def cut(self, source: str, target: str, *, keep: bool) -> None:
        """Block messages from `source` to `target` until `restore`.

        With `keep`, they are buffered instead of dropped.
        """
        link = self.link(source, target)
        link.cuts += 1
        if keep and link.kept is None:
            link.kept = []
        # Use a longer timeout if messages are buffered, so that they may still arrive much later.
        timeout = self._unacknowledged_timeout() * (3 if keep else 1)
        self.scheduler.after(timeout, self._time_out_connections, source, target, link)

    def restore(self, source: str, target: str) -> None:
        link = self.link(source, target)
        link.cuts -= 1
        if link.cuts == 0:
            kept = link.kept or []
            link.kept = None
            for connection, data in kept:
                self._transmit(link, connection, data)

    def reset(self, address: str, other: str) -> None:
        """Reset the connections between two machines. Both ends are notified."""
        for connection in self._between(address, other):
            self._notify_closed(connection, connection.dialer, self.delay(address, other))
            self._notify_closed(connection, connection.acceptor, self.delay(other, address))

    def _time_out_connections(self, source: str, target: str, link: Link) -> None:
        if link.cuts:
            for connection in self._between(source, target):
                self._notify_closed(connection, connection.dialer, 0.0)
                self._notify_closed(connection, connection.acceptor, self._unacknowledged_timeout())

    def _unacknowledged_timeout(self) -> float:
        low, high = UNACKNOWLEDGED_SECONDS
        return low + (high - low) * self.rng.random()

    def _between(self, address: str, other: str) -> list[Connection]:
        ends = ((address, other), (other, address))
        return [
            connection
            for connection in self._connections.values()
            if (connection.dialer.address, connection.acceptor.address) in ends
        ]

    # Opening and closing connections

    def listen(self, peers: SimPeers) -> None:
        """Let a process listen at its address. Connections of an earlier process at this address are reset."""
        if peers.address in self._listening:
            raise OSError(f"{peers.address} is taken")
        self._listening[peers.address] = peers
        for connection in list(self._connections.values()):
            for end, other in ((connection.dialer, connection.acceptor), (connection.acceptor, connection.dialer)):
                if end.address == peers.address and end is not peers:
                    self._notify_closed(connection, other, self.delay(end.address, other.address))

    def remove_process(self, peers: SimPeers, *, notify_peers: bool) -> None:
        """Close the connections of a process that died.

        Without `notify_peers`, its machine is gone too, so peers notice only by timeout.
        """
        if self._listening.get(peers.address) is peers:
            del self._listening[peers.address]
        for connection in list(self._connections.values()):
            if connection.dialer is peers or connection.acceptor is peers:
                self.close(connection, peers, notify_peers=notify_peers)

    def dial(self, peers: SimPeers, address: str, lane: wire.Lane, opened: Callable[[Connection | None], None]) -> None:
        """Open a connection to `address`.

        Call `opened` in the process of `peers` with the connection, or with None if dialing fails.
        """
        ways = self.link(peers.address, address), self.link(address, peers.address)
        if any(way.cuts for way in ways):
            peers.loop.deliver(self.scheduler.now + OPENING_SECONDS, opened, None)
            return
        trip = self.delay(peers.address, address) + self.delay(address, peers.address)
        self.scheduler.after(trip, self._open, peers, address, lane, opened)

    def _open(
        self, peers: SimPeers, address: str, lane: wire.Lane, opened: Callable[[Connection | None], None]
    ) -> None:
        listener = self._listening.get(address)
        connection = None
        if listener is not None and peers.alive:
            self._number += 1
            connection = self._connections[self._number] = Connection(self._number, peers, listener, lane)
        peers.loop.deliver(self.scheduler.now, opened, connection)

    def close(self, connection: Connection, by: SimPeers, *, notify_peers: bool = True) -> None:
        """Close one end of a connection. The other end is notified if possible, and otherwise notices by timeout."""
        if by is connection.dialer:
            connection.dialed_open = False
            other = connection.acceptor
        else:
            connection.accepted_open = False
            other = connection.dialer
        if not connection.dialed_open and not connection.accepted_open:
            self._connections.pop(connection.number, None)
            return
        reaches = notify_peers and not self.link(by.address, other.address).cuts
        self._notify_closed(
            connection, other, self.delay(by.address, other.address) if reaches else self._unacknowledged_timeout()
        )

    def _notify_closed(self, connection: Connection, end: SimPeers, after: float) -> None:
        end.loop.deliver(self.scheduler.now + after, end.on_connection_lost, connection)

    # Transmitting messages

    def delay(self, source: str, target: str) -> float:
        return self._delay_of(self.link(source, target))

    def _delay_of(self, link: Link) -> float:
        return link.late + link.delay * min(link.slow * self.slow, SLOW_MAX) * (1 + 4 * self.rng.random() ** 6)

    def send(self, connection: Connection, data: bytes) -> None:
        """Send one message over the connection, subject to the active cuts, losses and duplications."""
        self.sent += 1
        link = self.link(connection.dialer.address, connection.acceptor.address)
        if link.cuts:
            if link.kept is not None:
                link.kept.append((connection, data))
            return
        chances = self.chances
        if chances.lost and self.rng.random() < chances.lost:
            self.lost += 1
            return
        self._transmit(link, connection, data)
        if chances.repeated and self.rng.random() < chances.repeated:
            self.repeated += 1
            self._transmit(link, connection, data)

    def _transmit(self, link: Link, connection: Connection, data: bytes) -> None:
        part = max(connection.busy_until, self.scheduler.now)
        connection.busy_until = part + len(data) / self.bytes_per_second
        delay = self._delay_of(link)
        arrives = connection.busy_until + delay
        if self.chances.overtaken and self.rng.random() < self.chances.overtaken:
            self.overtaken += 1
            # The delay can be so long that the message arrives in a later term.
            arrives += 10 * link.delay * link.slow * 10 ** (2.5 * self.rng.random())
        else:
            arrives = connection.last_arrival = max(arrives, connection.last_arrival)
        receiver = connection.acceptor
        while (part := part + _PART_SECONDS) < connection.busy_until:
            receiver.loop.deliver(part + delay, receiver.on_bytes_received, connection)
        receiver.loop.deliver(arrives, receiver.on_frame_received, connection, data)

    def send_handshake(self, connection: Connection, by: SimPeers, value: Hello | Refusal) -> None:
        """Send a handshake frame to the other end: the dialer's hello, or the acceptor's hello or refusal."""
        other = connection.acceptor if by is connection.dialer else connection.dialer
        if not self.link(by.address, other.address).cuts:
            data = bytes(wire.frame(value))
            other.loop.deliver(
                self.scheduler.now + self.delay(by.address, other.address), other.on_handshake, connection, data
            )


class _Lane:
    """The two connections to a peer for one kind of traffic (Raft, snapshots or forwarded commands).

    This node sends on the connection that it dialed, and receives on the one that it accepted.
    """

    __slots__ = ("accepted", "dialed", "dialing", "pause")

    def __init__(self) -> None:
        self.dialed: Connection | None = None
        self.accepted: Connection | None = None
        self.dialing = False
        self.pause = REDIAL_SECONDS_MIN


class _Peer:
    __slots__ = ("address", "hello", "lanes", "member", "node", "present")

    def __init__(self, node: str, address: str, *, member: bool) -> None:
        self.node = node
        self.address = address
        self.member = member
        self.hello: Hello | None = None
        self.present = False
        self.lanes: dict[wire.Lane, _Lane] = {"main": _Lane(), "bulk": _Lane(), "work": _Lane()}


class SimPeers:
    """Simulated replacement for `replication.network.peers.Peers`, with the same interface."""

    def __init__(
        self,
        hello: Callable[[], Hello],
        listen: str,
        *,
        on_message: Callable[[str, PeerMessage], None],
        on_connected: Callable[[str, Hello], None],
        on_disconnected: Callable[[str], None],
        on_bytes: Callable[[str], None],
        on_refused: Callable[[str, Refusal], None],
        on_work_lost: Callable[[str], None] = lambda _node: None,
        admit: Callable[[Hello], Refusal | None],
        security: PeerSecurity | None = None,  # noqa: ARG002  (there are no strangers here)
        fallback_addresses: Mapping[str, str] | None = None,  # noqa: ARG002  (all machines never move at once here)
        network: Network,
        loop: NodeLoop,
        process: Process,
        decode: Callable[[memoryview], PeerMessage | None] = wire.message,
    ) -> None:
        self.hello = hello
        self.address = listen
        self.on_message = on_message
        self.on_connected = on_connected
        self.on_disconnected = on_disconnected
        self.on_bytes = on_bytes
        self.on_refused = on_refused
        self.on_work_lost = on_work_lost
        self._admit = admit
        self.network = network
        self.loop = loop
        self.process = process
        self._decode = decode
        self.alive = False
        self._own = hello().node_id
        self._peers: dict[str, _Peer] = {}

    # Methods that the replica calls

    def set_members(self, members: dict[str, str]) -> None:
        for node in [node for node in self._peers if node not in members]:
            self._forget(self._peers.pop(node))
        for node, address in members.items():
            if node == self._own:
                continue
            peer = self._peers.get(node)
            if peer is None:
                peer = self._peers[node] = _Peer(node, address, member=True)
            peer.member = True
            peer.address = address
            self._dial(peer, "main")
        for peer in [peer for peer in self._peers.values() if not peer.member]:
            if peer.hello is not None and self._admit(peer.hello) is not None:
                self._forget(self._peers.pop(peer.node))

    async def start(self) -> None:
        self.network.listen(self)
        self.alive = True
        for peer in self._peers.values():
            self._dial(peer, "main")

    async def close(self) -> None:
        self.shut_down(notify_peers=True)

    def withdraw(self, reason: str) -> None:  # noqa: ARG002  (as for `handshake_failures`, nothing reads it)
        self.shut_down(notify_peers=True)

    def shut_down(self, *, notify_peers: bool) -> None:
        if self.alive:
            self.alive = False
            self.network.remove_process(self, notify_peers=notify_peers)

    def send(self, nodes: Sequence[str], message: PeerMessage, *, lane: wire.Lane = "main") -> list[str]:
        """Send the message, and return the nodes that it was sent to.

        A message too large for a frame crashes the node, so that the run fails.
        """
        reached: list[str] = []
        data = b""
        for node in nodes:
            connection = self._outgoing_connection(node, lane)
            if connection is not None:
                data = data or bytes(wire.frame(message))
                if not self._has_room(node, connection, len(data)):
                    continue
                self.process.reach_crash_point("send")
                self.process.sent(node, message)
                self.network.send(connection, data)
                reached.append(node)
        return reached

    def _has_room(self, node: str, connection: Connection, size: int) -> bool:
        """Return whether `size` more bytes fit into the send buffer for `node`, under the limits that real connections
        have.
        """
        queued = self.queued_bytes(node, lane=connection.lane)
        if not queued:
            return True
        side_max = SIDE_QUEUED_BYTES_MAX.get(connection.lane)
        if side_max is not None and size > SMALL_BYTES and queued + size > side_max:
            return False
        if queued + size > QUEUED_BYTES_MAX:
            self.loop.call_soon(self.on_connection_lost, connection)
            return False
        return True

    def reachable(self, node: str) -> bool:
        return self._outgoing_connection(node, "main") is not None

    def dialed_address(self, node: str) -> str | None:
        connection = self._outgoing_connection(node, "main")
        return None if connection is None else connection.acceptor.address

    def handshake_failures(self) -> dict[str, str]:
        """Return no failures: they only feed `raftq why` in a real node, and simulated nodes have no certificates."""
        return {}

    def dial_failures(self) -> dict[str, DialFailure]:
        """Return no failures: they only change the advice of `raftq why`."""
        return {}

    def queued_bytes(self, node: str, *, lane: wire.Lane = "main") -> int:
        connection = self._outgoing_connection(node, lane)
        if connection is None:
            return 0
        return int(max(connection.busy_until - self.network.scheduler.now, 0.0) * self.network.bytes_per_second)

    def hello_of(self, node: str) -> Hello | None:
        peer = self._peers.get(node)
        return None if peer is None else peer.hello

    # Dialing and handshakes

    def _outgoing_connection(self, node: str, lane: wire.Lane) -> Connection | None:
        """Return the connection for sending to `node`, or None if it is not open yet.

        `lane` is the kind of traffic. The connections for snapshots ("bulk") and forwarded commands ("work") are dialed
        on first use, once the one for Raft messages ("main") is open.
        """
        peer = self._peers.get(node)
        if peer is None:
            return None
        if lane != "main" and peer.lanes["main"].dialed is not None:
            self._dial(peer, lane)
        return peer.lanes[lane].dialed

    def _dial(self, peer: _Peer, lane: wire.Lane) -> None:
        lane_state = peer.lanes[lane]
        if self.alive and lane_state.dialed is None and not lane_state.dialing and self._peers.get(peer.node) is peer:
            lane_state.dialing = True
            address = peer.hello.peer_address if peer.hello is not None else peer.address
            self.network.dial(self, address, lane, lambda connection: self._on_dialed(peer, lane, connection))

    def _schedule_redial(self, peer: _Peer, lane: wire.Lane, pause: float | None = None) -> None:
        """Schedule a redial with exponential backoff.

        A peer that is not a member is redialed only while it is connected to this node. Only the connection for Raft
        messages (lane "main") is redialed automatically; the others are dialed when there is something to send.
        """
        lane_state = peer.lanes[lane]
        wait = pause or lane_state.pause
        lane_state.pause = min(lane_state.pause * 2, REDIAL_SECONDS_MAX)
        self.loop.call_later(wait, self._redial, peer, lane)

    def _redial(self, peer: _Peer, lane: wire.Lane) -> None:
        peer.lanes[lane].dialing = False
        if lane == "main" and (peer.member or peer.lanes["main"].accepted is not None):
            self._dial(peer, lane)

    def _on_dialed(self, peer: _Peer, lane: wire.Lane, connection: Connection | None) -> None:
        if connection is None or not self.alive or self._peers.get(peer.node) is not peer:
            if connection is not None:
                self.network.close(connection, self)
            self._schedule_redial(peer, lane)
            return
        connection.dialed = peer.node
        self.network.send_handshake(connection, self, self._own_hello(lane, peer.node, connection.acceptor.address))
        self.loop.call_later(OPENING_SECONDS, self._on_handshake_timeout, peer, connection)

    def _on_handshake_timeout(self, peer: _Peer, connection: Connection) -> None:
        if connection.dialed_open and peer.lanes[connection.lane].dialed is not connection:
            self.network.close(connection, self)
            self._schedule_redial(peer, connection.lane)

    def on_handshake(self, connection: Connection, data: bytes) -> None:
        """Handle a handshake frame: a peer's hello, or the response to this node's own hello."""
        frame = wire.opening(memoryview(data)[_PREFIX_BYTES:])
        if not self.alive:
            return
        if connection.acceptor is self:
            if connection.accepted_open and isinstance(frame, Hello):
                self._on_hello(connection, frame)
        elif connection.dialed_open and connection.dialed is not None:
            peer = self._peers.get(connection.dialed)
            if peer is not None:
                self._on_handshake_response(peer, connection, frame)

    def _on_handshake_response(self, peer: _Peer, connection: Connection, frame: Hello | Refusal) -> None:
        lane = peer.lanes[connection.lane]
        refused = isinstance(frame, Refusal) or frame.node_id != peer.node or self._refusal(frame) is not None
        if refused or isinstance(frame, Refusal):
            self.network.close(connection, self)
            self._schedule_redial(peer, connection.lane, REFUSED_SECONDS)
            if isinstance(frame, Refusal):
                self.on_refused(peer.node, frame)
            return
        lane.dialed = connection
        lane.dialing = False
        lane.pause = REDIAL_SECONDS_MIN
        peer.hello = frame
        if connection.lane == "main":
            peer.present = True
            self.on_connected(peer.node, frame)

    def _on_hello(self, connection: Connection, hello: Hello) -> None:
        refusal = self._refusal(hello)
        if refusal is not None:
            self.network.send_handshake(connection, self, refusal)
            self.network.close(connection, self)
            return
        peer = self._peers.get(hello.node_id)
        if connection.lane != "main" and (peer is None or peer.lanes["main"].accepted is None):
            self.network.close(connection, self)
            return
        if peer is None:
            peer = self._peers[hello.node_id] = _Peer(hello.node_id, hello.peer_address, member=False)
        connection.admitted = peer.node
        lane = peer.lanes[connection.lane]
        older = lane.accepted
        lane.accepted = connection
        if older is not None:
            self.network.close(older, self)
        if connection.lane == "main":
            dialed = lane.dialed
            if dialed is not None and peer.hello is not None and hello.boot != peer.hello.boot:
                self._drop(dialed)  # The peer has restarted, so the outgoing connection leads to a dead process.
            peer.present = True
        peer.hello = hello
        self.network.send_handshake(connection, self, self._own_hello(connection.lane, "", ""))
        if older is not None:
            self._report_loss(peer, "work" if connection.lane == "main" else connection.lane)
        self._dial(peer, "main")

    def _own_hello(self, lane: wire.Lane, to: str, to_address: str) -> Hello:
        return msgspec.structs.replace(self.hello(), lane=lane, to=to, to_address=to_address)

    def _refusal(self, hello: Hello) -> Refusal | None:
        own = self.hello()
        if hello.protocol != own.protocol or hello.cluster_id != own.cluster_id:
            return Refusal("another protocol, or another cluster")
        if hello.node_id == self._own or hello.to not in ("", self._own):
            return Refusal("meant for another")
        return self._admit(hello)

    # Lost connections

    def on_connection_lost(self, connection: Connection) -> None:
        """Called when this end notices that the connection was closed or reset."""
        if self.alive and (connection.dialed_open if connection.dialer is self else connection.accepted_open):
            self._drop(connection)

    def _drop(self, connection: Connection) -> None:
        self.network.close(connection, self)
        node = connection.dialed if connection.dialer is self else connection.admitted
        peer = self._peers.get(node) if node is not None else None
        if peer is None:
            return
        lane = peer.lanes[connection.lane]
        if connection.dialer is self:
            lane.dialing = True
            self._schedule_redial(peer, connection.lane)
            if lane.dialed is connection:
                lane.dialed = None
                self._report_loss(peer, connection.lane)
        elif lane.accepted is connection:
            lane.accepted = None
            if lane.dialed is not None:
                self._drop(lane.dialed)
            self._report_loss(peer, connection.lane)
            if not peer.member and connection.lane == "main":
                del self._peers[peer.node]

    def _report_loss(self, peer: _Peer, lane: wire.Lane) -> None:
        if lane == "main" and peer.present:
            peer.present = False
            self.on_disconnected(peer.node)
        elif lane == "work" and peer.present:
            self.on_work_lost(peer.node)

    def _forget(self, peer: _Peer) -> None:
        """Close all connections of a peer that is no longer a member."""
        for lane in peer.lanes.values():
            for connection in (lane.dialed, lane.accepted):
                if connection is not None:
                    self.network.close(connection, self)
        self._report_loss(peer, "main")

    # Receiving messages

    def on_bytes_received(self, connection: Connection) -> str | None:
        """Called when bytes arrive. Return the node that sent them, or None if the connection is closed."""
        node = connection.admitted
        if node is None or not connection.accepted_open or not self.alive:
            return None
        peer = self._peers.get(node)
        if peer is None or peer.lanes[connection.lane].accepted is not connection:
            return None
        if connection.lane == "main":
            self.on_bytes(node)
        return node

    def on_frame_received(self, connection: Connection, data: bytes) -> None:
        node = self.on_bytes_received(connection)
        if node is None:
            return
        network = self.network
        network.scheduler.add_to_hash(strip_folder_name(data))
        message = self._decode(memoryview(data)[_PREFIX_BYTES:])
        if message is not None:
            if network.trace.on:
                network.trace.message(self._own, node, message)
            self.on_message(node, message)
