"""TCP proxies that inject network faults between nodes, and between clients and nodes, without needing root.

The proxies run in this process. Each node is reached through one port for peers and one for clients. The first frame of
a peer connection identifies the sending node. Each direction between two nodes can be cut, delayed and throttled. Data
on a cut link is held until the link is restored or a side closes the connection. A lost packet arrives late, as with
real TCP.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from raftq.chaos.clusters.cluster import CLIENTS, LinkDegradation
from raftq.common.free_ports import free_port

_CHUNK_BYTES = 64 << 10
#: Time until TCP retransmits a lost packet.
_RETRANSMIT_SECONDS = 0.2
_HELLO_SECONDS = 5.0


class _Hello(msgspec.Struct):
    """The field of a peer's first frame that identifies the sending node."""

    node_id: str


class DirectedLink:
    """One direction of a network link, with its current faults."""

    def __init__(self) -> None:
        self.degradation = LinkDegradation()
        self._cuts = 0
        self._open = asyncio.Event()
        self._open.set()

    def cut(self) -> None:
        self._cuts += 1
        self._open.clear()

    def reconnect(self) -> None:
        """Undo one `cut`."""
        self._cuts = max(self._cuts - 1, 0)
        if not self._cuts:
            self._open.set()

    def heal(self) -> None:
        self.degradation = LinkDegradation()
        self._cuts = 0
        self._open.set()

    async def transmit(self, size: int) -> None:
        """Wait as long as a chunk of `size` bytes takes to cross this link, and while the link is cut."""
        degradation = self.degradation
        seconds = degradation.delay_seconds * random.uniform(0.5, 1.5)
        while degradation.loss and random.random() < degradation.loss:
            seconds += _RETRANSMIT_SECONDS
        if degradation.bytes_per_second is not None:
            seconds += size / degradation.bytes_per_second
        if seconds:
            await asyncio.sleep(seconds)
        await self._open.wait()


class PortProxy:
    """The proxy in front of one port of a node.

    While it is closed, connections are refused, as if no node were running.
    """

    def __init__(self, network: ProxyNetwork, node: str, target: int, *, peers: bool) -> None:
        self.port = free_port()
        self._network = network
        self._node = node
        self._target = target
        self._peers = peers
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        if self._server is None:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, backlog=256)

    def close(self) -> None:
        server = self._server
        self._server = None
        if server is not None:
            loop = asyncio.get_running_loop()
            for listening in server.sockets:
                loop.remove_reader(listening.fileno())
            # Close only after already accepted connections are set up; otherwise asyncio loses track of them.
            loop.call_soon(server.close)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._network.connections.add(task)
        try:
            async with _closing(writer):
                if self._peers:
                    first_frame, source = await _read_hello(reader)
                else:
                    first_frame = b""
                    source = CLIENTS
                await self._network.forward(source, self._node, self._target, first_frame, reader, writer)
        except* OSError, EOFError, asyncio.CancelledError:
            pass  # the connection broke, or was cancelled
        finally:
            self._network.connections.discard(task)


class ProxyNetwork:
    def __init__(self) -> None:
        #: (source, target) -> the link in that direction.
        self.links: defaultdict[tuple[str, str], DirectedLink] = defaultdict(DirectedLink)
        self.connections: set[asyncio.Task[None]] = set()

    def heal(self) -> None:
        for link in self.links.values():
            link.heal()

    async def close(self) -> None:
        connections = list(self.connections)
        for connection in connections:
            connection.cancel()
        await asyncio.gather(*connections, return_exceptions=True)
        await asyncio.sleep(0)  # the sockets are closed only in the next iteration of the loop

    async def forward(
        self,
        source: str,
        node: str,
        port: int,
        first_frame: bytes,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Forward data in both directions between `source` and `port` of the node, starting with `first_frame`, until
        both sides have closed.
        """
        outbound = self.links[source, node]
        inbound = self.links[node, source]
        await outbound.transmit(0)
        target_reader, target_writer = await asyncio.open_connection("127.0.0.1", port)
        async with _closing(target_writer), asyncio.TaskGroup() as group:
            target_writer.write(first_frame)
            group.create_task(_pump(reader, target_writer, outbound))
            group.create_task(_pump(target_reader, writer, inbound))


@asynccontextmanager
async def _closing(writer: asyncio.StreamWriter) -> AsyncIterator[None]:
    """Close `writer` after the `with` block. Flush its remaining data first, unless the block raised."""
    try:
        yield
    except BaseException:
        writer.transport.abort()
        raise
    writer.close()


async def _read_hello(reader: asyncio.StreamReader) -> tuple[bytes, str]:
    """Read a peer's first frame.

    Return its bytes and the id of the sending node. Raises EOFError if it is not a hello frame.
    """
    async with asyncio.timeout(_HELLO_SECONDS):
        length = await reader.readexactly(4)
        frame = await reader.readexactly(int.from_bytes(length, "big"))
    try:
        return length + frame, msgspec.msgpack.decode(frame, type=_Hello).node_id
    except msgspec.MsgspecError as error:
        raise EOFError("no hello") from error


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, link: DirectedLink) -> None:
    """Forward data until `reader` reaches EOF. Raises OSError when a connection breaks."""
    while chunk := await reader.read(_CHUNK_BYTES):
        await link.transmit(len(chunk))
        writer.write(chunk)
        await writer.drain()
    await link.transmit(0)
    if writer.can_write_eof():
        writer.write_eof()
