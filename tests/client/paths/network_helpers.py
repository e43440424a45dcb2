"""Three nodes, each behind a route that can fail. They run with real sockets in the client's own event loop.

That loop has a virtual clock. It stands still unless a caller waits and no socket has work, so a slow machine causes no
timeout, and a minute passes at once.
"""

import asyncio
import selectors
import socket
import time
from contextlib import suppress
from types import SimpleNamespace

import aiohttp.connector

from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection.http import direct_connection
from raftq.replication.replica import PeerStatus
from tests.api.fake_node import LocalNode
from tests.client.fake_nodes import Node

#: Loopback may deliver a packet after `send` has returned.
_DELIVERY_SECONDS = 0.001
#: A route takes little more than it has passed on, so that the client's socket shows how narrow the route is.
_BUFFER_BYTES = 4096


class Clock:
    """Becomes the clock of the background loop that the next blocking call starts."""

    def __init__(self, monkeypatch):
        self.now = 1000.0
        self._callers = 0
        self._had_events = False
        self._monkeypatch = monkeypatch
        self._loop = None

        virtual_time = SimpleNamespace(**vars(time) | {"monotonic": self.read})
        monkeypatch.setattr(direct_connection, "time", virtual_time)
        monkeypatch.setattr(aiohttp.connector, "monotonic", self.read)

        call = BackgroundLoop.call
        monkeypatch.setattr(BackgroundLoop, "call", lambda loop, work, *more: call(loop, self._counted(work), *more))
        acall = BackgroundLoop.acall
        monkeypatch.setattr(BackgroundLoop, "acall", lambda loop, work: acall(loop, self._counted(work)))

    def read(self):
        return self.now

    async def _counted(self, coroutine):
        if self._loop is None:
            self._install(asyncio.get_running_loop())
        self._callers += 1
        try:
            return await coroutine
        finally:
            self._callers -= 1

    def _install(self, loop):
        self._loop = loop
        assert isinstance(loop._selector, selectors.BaseSelector)
        select = loop._selector.select

        def select_or_jump(seconds):
            may_jump = self._callers and seconds
            if not may_jump:
                events = select(seconds)
            elif not (events := select(_DELIVERY_SECONDS if self._had_events else 0)):
                self.now += seconds + 1e-6
                self._had_events = False
            self._had_events |= bool(events)
            return events

        loop.time = self.read
        loop._selector.select = select_or_jump


class Link:
    """One connection of the client through a route."""

    def __init__(self, client):
        self.client = client
        self.node = None
        #: Gets the next bytes of the node, instead of the client.
        self.on_response = None
        #: Nothing passes, as after a firewall has forgotten the connection.
        self.is_forgotten = False
        #: Limits the requests.
        self.bytes_per_second = None

    def close(self):
        for writer in filter(None, (self.client, self.node)):
            writer.transport.abort()

    def respond_and_close(self, response):
        self.client.write(response)
        self.client.close()
        if self.node is not None:
            self.node.transport.abort()


class Route:
    def __init__(self, network):
        self._network = network
        self._socket = socket.create_server(("127.0.0.1", 0))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"
        self.links = []
        #: Nothing passes, and no connection ends.
        self.is_silent = False
        #: Only probes pass, as on a route that drops large packets.
        self.drops_writes = False
        #: Probes get no response, as on a saturated route.
        self.drops_probes = False
        #: What a new connection gets for its first request, instead of reaching the node. Empty bytes mean silence.
        self.greeting = None
        #: The writes that have entered the route.
        self.writes = []

    async def start(self, node):
        self.node = self.target = node
        self._listener = await asyncio.start_server(self._serve, sock=self._socket, limit=_BUFFER_BYTES)

    def refuse_connections(self):
        self._listener.close()

    def close_connections(self):
        for link in self.links:
            link.close()

    async def _serve(self, reader, writer):
        # Otherwise small writes would wait for a delayed ACK, which takes real time.
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link = Link(writer)
        self.links.append(link)
        greeting = self.greeting
        with suppress(OSError, asyncio.CancelledError):
            if greeting is None:
                from_node, link.node = await asyncio.open_connection("127.0.0.1", self.target.port)
                await asyncio.gather(self._pass_requests(reader, link), self._pass_responses(from_node, link))
            elif greeting:
                await reader.read(65536)
                link.respond_and_close(greeting)
                return
            else:
                await reader.read()
        link.close()

    async def _pass_requests(self, reader, link):
        while data := await reader.read(65536):
            is_write = not data.startswith(b"GET ") and not _is_control_frame(data)
            fault = None
            if is_write:
                self.writes.append(data)
                self._network.last_write = data
                fault = self._network.take_fault()
            is_probe = data.startswith(b"GET /v1/cluster")
            is_dropped = (is_write and self.drops_writes) or (is_probe and self.drops_probes)
            is_passed = not (self.is_silent or link.is_forgotten or is_dropped) and (fault is None or fault(link))
            if is_passed:
                link.node.write(data)
            if link.bytes_per_second is not None:
                await asyncio.sleep(len(data) / link.bytes_per_second)
        link.node.close()

    async def _pass_responses(self, reader, link):
        while data := await reader.read(65536):
            on_response = link.on_response
            link.on_response = None
            if on_response is not None:
                await on_response(data)
            elif not self.is_silent:
                link.client.write(data)
        link.client.close()


def _is_control_frame(data):
    """Return whether the data is a WebSocket's close, ping or pong."""
    return data[0] in (0x88, 0x89, 0x8A)


class Network:
    """The first node leads."""

    def __init__(self):
        self.routes = [Route(self) for _ in range(3)]
        #: A further route to the second node, which no node advertises.
        self.tunnel = Route(self)
        self.last_write = b""
        #: Is called with the link of the next write, and returns whether the write reaches the node.
        self.next_fault = None
        self._term = 0
        #: The only node of another cluster, which has the same name.
        self.stranger = None
        self._nodes = []

    def take_fault(self):
        fault = self.next_fault
        self.next_fault = None
        return fault

    async def start(self):
        for number, route in enumerate(self.routes):
            node = LocalNode(f"n{number}")
            await node.start()
            await route.start(node)
            node.replica.status = self._status_of(node)
            self._nodes.append(node)
        self.leader = self.routes[0]
        self.elect(self.leader)
        await self.tunnel.start(self.routes[1].node)

        self.stranger = Node()
        self.stranger.replica.recent_folders = ("5" * 32,)
        await self.stranger.start()
        self._nodes.append(self.stranger)

    def give_to_stranger(self, route):
        """The route's own node keeps running."""
        route.target = self.stranger
        route.close_connections()

    def lose_majority(self):
        for route in self.routes:
            route.node.follow(None)

    def _status_of(self, node):
        own_status = node.replica.status

        def status():
            found = own_status()
            found.leader = found.leader and self.leader.node.replica.node_id
            found.term = self._term
            found.peers = [self._peer_status(route) for route in self.routes]
            return found

        return status

    def _peer_status(self, route):
        role = "leader" if route is self.leader else "follower"
        is_reachable = route.target is route.node
        return PeerStatus(route.node.replica.node_id, route.url, "x:1", role, True, is_reachable, 0, 0, "0")

    def elect(self, leader):
        leader.node.replica.above = None
        leader.node.replica.take_over(self.leader.node.replica)
        leader.node.lead()
        self.leader = leader
        self._term += 1
        for route in self.routes:
            if route is not leader:
                route.node.follow(leader.url, above=leader.node)

    async def stop(self):
        for route in (*self.routes, self.tunnel):
            route.refuse_connections()
            route.close_connections()
        for node in self._nodes:
            await node.api.stop(1.0)
