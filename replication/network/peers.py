"""The network layer between nodes: listens for peers, dials them, and sends messages to them.

A peer is another member, or a guest: a non-member that was admitted, for as long as it stays connected. `Peers` never
interprets a message, and reports nothing about a node that it did not admit. It drops messages that cannot be sent now,
except that the extra connections for snapshots and forwarded commands (the side lanes) buffer messages during their
handshake.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

import structlog

from raftq.common import dual_stack
from raftq.replication.network import addresses, links, reachability, wire
from raftq.replication.network.links import AcceptedLink, DialedLink, Links, Peer, SideLink
from raftq.replication.network.security import mac_input
from raftq.replication.network.wire import Hello, Lane, Refusal
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.replica import DialFailure

REDIAL_SECONDS_MIN: Final = 0.05
REDIAL_SECONDS_MAX: Final = 0.5
#: Delay before redialing after a refused handshake.
REFUSED_SECONDS: Final = 2.0
GUESTS_MAX: Final = 16
#: Size of the TCP accept queue. It does not exceed the limit on connections that have sent no `Hello` yet. Otherwise
#: one burst of accepts could evict a connection before its `Hello` is read.
BACKLOG: Final = links.UNIDENTIFIED_MAX

_log = structlog.get_logger(__name__)


class Peers(Links):
    """The connections of this node to all its peers. It calls these callbacks synchronously:

    - `on_message(node, message)` for each complete frame;
    - `on_bytes(node)` when bytes from an admitted peer arrive on its main connection;
    - `on_connected(node, hello)` when messages can be sent to the peer;
    - `on_disconnected(node)` once, when either of the peer's main connections is lost;
    - `on_refused(node, refusal)` when a peer has refused this node;
    - `on_work_lost(node)` when a connection of the work lane is lost, and the peer stays connected.

    An exception in a callback closes that connection and goes to the event loop's exception handler. `admit(hello)`
    returns the refusal for a node, or None to admit it. It is called for members and non-members.
    """

    def __init__(
        self,
        hello: Callable[[], Hello],
        listen: str,
        *,
        admit: Callable[[Hello], Refusal | None],
        fallback_addresses: Mapping[str, str] | None = None,
        **shared: Any,
    ) -> None:
        """`fallback_addresses` are dialed when a peer is unreachable at its known addresses.

        They are needed when all nodes have moved, because then no node can tell another its new address. `shared` has
        the arguments of `Links`.
        """
        super().__init__(hello, **shared)
        self._admit = admit
        self._fallback_addresses = dict(fallback_addresses or {})
        self._listen = listen
        self._peers: dict[str, Peer] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._withdrawal: Refusal | None = None

    def withdraw(self, reason: str) -> None:
        """Close every connection, and refuse all nodes from now on. They report the reason as a failed handshake."""
        self._withdrawal = Refusal(reason)
        for peer in self._peers.values():
            peer.stop_dialing()
        for link in list(self.links):
            link.abort()

    def set_members(self, members: dict[str, str]) -> None:
        """Set the addresses of the other members. New members are dialed immediately.

        Members that are left out are disconnected, and so are connected non-members that would no longer be admitted.
        `on_disconnected` is called for them before this method returns.
        """
        if self.closing:
            return
        own = self.hello().node_id
        for peer in [peer for peer in self._peers.values() if peer.address is not None and peer.node not in members]:
            self.drop(peer)
        for node, address in members.items():
            if node != own:
                self._set_member(node, address)
        for peer in [peer for peer in self._peers.values() if peer.address is None]:
            if peer.hello is not None and self._admit(peer.hello) is not None:
                self.drop(peer)

    async def start(self) -> None:
        """Start listening and dialing. Raises OSError if the listen address cannot be used."""
        host, port = addresses.parse(self._listen)
        loop = asyncio.get_running_loop()
        if host == dual_stack.HOST:  # the event loop would bind only IPv6
            bound = dual_stack.bind(port)
            self._server = await loop.create_server(lambda: AcceptedLink(self), sock=bound, backlog=BACKLOG)
        else:
            self._server = await loop.create_server(lambda: AcceptedLink(self), host, port, backlog=BACKLOG)
        for peer in self._peers.values():
            if peer.dialing is None:
                self.dial(peer)

    async def close(self) -> None:
        """Close every connection. No callback is called from now on."""
        self.closing = True
        if self._server is not None:
            loop = asyncio.get_running_loop()
            for listening in self._server.sockets:
                loop.remove_reader(listening)
            await asyncio.sleep(0)  # otherwise asyncio leaks a connection that it accepted in this loop iteration
            self._server.close()
        for task in self._tasks:
            task.cancel()
        for link in list(self.links):
            link.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(link.lost for link in self.links))
        if self._server is not None:
            await self._server.wait_closed()

    def send(self, nodes: Sequence[str], message: PeerMessage, *, lane: Lane = "main") -> list[str]:
        """Send `message` to the reachable nodes among `nodes`, and return their ids. For the other nodes the message is
        dropped.

        On the lanes "bulk" (snapshots) and "work" (forwarded commands), a large message is also dropped if the node's
        send buffer is full. The node stays connected.
        """
        reached: list[str] = []
        data = mac_data = None
        for node in nodes:
            link = self._link(node, lane)
            if link is None:
                continue
            if data is None:
                try:
                    data = wire.frame(message)
                except wire.TooLarge as error:
                    _log.error("message not sent: please report it", type=message["type"], reason=str(error))
                    break
                if self.security.secret is not None:
                    mac_data = mac_input(memoryview(data)[wire.PREFIX_BYTES :])
            if link.write(data, mac_data):
                reached.append(node)
        return reached

    def reachable(self, node: str) -> bool:
        return self._link(node) is not None

    def dialed_address(self, node: str) -> str | None:
        """Return the address at which this node has connected to `node`, or None if they are not connected."""
        link = self._link(node)
        return None if link is None else link.address

    def queued_bytes(self, node: str, *, lane: Lane = "main") -> int:
        """Return the number of bytes in the send buffer for `node`, which the kernel has not accepted yet."""
        peer = self._peers.get(node)
        link = self._link(node) if peer is None or lane == "main" else peer.sides.get(lane)
        return 0 if link is None else link.queued_bytes()

    def hello_of(self, node: str) -> Hello | None:
        """Return the last handshake message of `node`. For a member, it is still returned after a disconnect."""
        peer = self._peers.get(node)
        return None if peer is None else peer.hello

    def handshake_failures(self) -> dict[str, str]:
        """Return peer -> why the handshake fails, for the peers at whose address a process responds."""
        return {
            node: reason
            for node, peer in self._peers.items()
            for reason in peer.reachability.handshake_failures.values()
        }

    def dial_failures(self) -> dict[str, DialFailure]:
        """Return peer -> why the last attempt to connect has failed, for the peers that were not reached since."""
        return {
            node: failure
            for node, peer in self._peers.items()
            if (failure := peer.reachability.last_failure(peer.addresses(self._fallback_addresses.get(node))))
        }

    def peer(self, node: str) -> Peer:
        return self._peers[node]

    def _set_member(self, node: str, address: str) -> None:
        peer = self._peers.get(node)
        if peer is None:
            peer = self._peers[node] = Peer(node, address)
            if self._server is not None:
                self.dial(peer)
            return
        has_moved = peer.address not in (None, address) and peer.announced_address != address
        peer.address = address
        if has_moved:  # most likely a different node now has this name
            peer.announced_address = None
            self.disconnect(peer)
            if self._server is not None:
                self.dial(peer)

    # The abstract methods of `Links`, which the connections call

    def refusal(self, hello: Hello) -> Refusal | None:
        own = self.hello()
        if hello.protocol != own.protocol:
            return Refusal(f"it speaks protocol {hello.protocol}, this node {own.protocol}")
        if hello.cluster_id != own.cluster_id:
            return Refusal(f"it belongs to cluster {hello.cluster_id!r}, this node to {own.cluster_id!r}")
        if hello.to not in ("", own.node_id):
            return Refusal(f"this is {own.node_id!r}, not {hello.to!r}")
        if hello.node_id == own.node_id:
            return Refusal(f"{hello.node_id!r} is this node")
        peer = self._peers.get(hello.node_id)
        if peer is None and not addresses.is_dialable(hello.peer_address):
            return Refusal(f"it is not a member here, and its peer address {hello.peer_address!r} is invalid")
        if peer is None and sum(peer.address is None for peer in self._peers.values()) >= GUESTS_MAX:
            return Refusal(f"it is not a member here, and {GUESTS_MAX} other such nodes are connected")
        if hello.lane != "main" and (peer is None or peer.accepted is None or not peer.is_same_process(hello)):
            return Refusal(f"its {hello.lane} connection has no main connection beside it")
        return self._withdrawal or self._admit(hello)

    def admitted(self, hello: Hello) -> Peer:
        peer = self._peers.get(hello.node_id)
        if peer is None:
            peer = self._peers[hello.node_id] = Peer(hello.node_id, None)
        return peer

    def dial(self, peer: Peer) -> None:
        peer.stop_dialing()
        peer.dialing = self._run(self._keep_dialing(peer))

    def drop(self, peer: Peer) -> None:
        del self._peers[peer.node]
        peer.stop_dialing()
        self.disconnect(peer)

    # Dialing

    def _link(self, node: str, lane: Lane = "main") -> DialedLink | None:
        """Return the outgoing connection to `node` for one kind of traffic (`lane`), or None if the node is not
        connected.

        A connection for snapshots or forwarded commands is dialed on demand, and may still be in its handshake.
        """
        peer = self._peers.get(node)
        if peer is None or (main := peer.dialed) is None or main.closing():
            return None
        if lane == "main":
            return main
        side = peer.sides.get(lane)
        if side is None:
            side = peer.sides[lane] = SideLink(self, peer, main.address, lane)
            side.task = self._run(self._dial_side(peer, side, main.ip_address))
        return side

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _keep_dialing(self, peer: Peer) -> None:
        pause = REDIAL_SECONDS_MIN
        attempt = 0
        while True:
            candidates = peer.addresses(self._fallback_addresses.get(peer.node))
            link = DialedLink(self, peer, candidates[attempt % len(candidates)])
            peer.dials_at = asyncio.get_running_loop().time()
            await self._connect(link, link.address)
            attempt += 1
            if link.admitted or (link.dns_failed and await self._dial_last_ip(peer, link.address)):
                pause = REDIAL_SECONDS_MIN
                attempt = 0
            else:
                peer.reachability.failed(
                    link.address, link.reason, responded=link.responded, was_accepted=link.was_accepted
                )
            delay = REFUSED_SECONDS if link.refused else pause
            peer.dials_at = asyncio.get_running_loop().time() + delay
            await asyncio.sleep(delay)
            pause = min(pause * 2, REDIAL_SECONDS_MAX)

    async def _dial_last_ip(self, peer: Peer, address: str) -> bool:
        """Run a connection to the IP address that `address` had last. Return whether the connection was admitted."""
        if (ip_address := peer.last_ip_address.get(address)) is None:
            return False
        link = DialedLink(self, peer, address)
        await self._connect(link, ip_address)
        if link.refused:  # the IP address may belong to another node by now
            peer.last_ip_address.clear()
        return link.admitted

    async def _dial_side(self, peer: Peer, link: SideLink, ip_address: str) -> None:
        """Run a connection for snapshots or forwarded commands until it closes.

        It must reach the same process as the main connection, so it uses that connection's `ip_address`, and no DNS.
        If its handshake failed, it is not redialed for a while, and messages for it are dropped meanwhile.
        """
        await self._connect(link, ip_address)
        if peer.sides.get(link.lane) is link:
            self.report_side_loss(peer, link.lane)
        if not link.admitted:
            await asyncio.sleep(REFUSED_SECONDS if link.refused else REDIAL_SECONDS_MAX)
        if peer.sides.get(link.lane) is link:
            del peer.sides[link.lane]

    @staticmethod
    async def _connect(link: DialedLink, address: str) -> None:
        """Dial one connection, and return when it is lost or could not be made."""
        try:
            async with asyncio.timeout(links.HANDSHAKE_SECONDS):
                await addresses.connect(link, address)
        except (OSError, ValueError) as error:
            link.reason = reachability.reason(error)
            link.dns_failed = addresses.is_dns_failure(address, error)
            link.on_dial_aborted()
            return
        except BaseException:
            link.on_dial_aborted()
            raise
        try:
            await asyncio.shield(link.lost)
        finally:
            link.abort()
