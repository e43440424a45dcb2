import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from raftq.chaos.clusters.tcp_proxy import PortProxy, ProxyNetwork
from raftq.common.free_ports import free_port

pytestmark = pytest.mark.sweep


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(100):
        writer.write(data)
    writer.close()


@pytest.fixture
async def target() -> AsyncIterator[int]:
    server = await asyncio.start_server(_echo, "127.0.0.1", port := free_port())
    async with server:
        yield port


@pytest.fixture
async def links() -> AsyncIterator[ProxyNetwork]:
    links = ProxyNetwork()
    yield links
    await links.close()


def _frame(node: str) -> bytes:
    frame = msgspec.msgpack.encode({"kind": "hello", "node_id": node})
    return len(frame).to_bytes(4, "big") + frame


async def test_a_cut_link_delivers_its_data_when_it_is_restored(links: ProxyNetwork, target: int) -> None:
    door = PortProxy(links, "n2", target, peers=True)
    await door.open()
    reader, writer = await asyncio.open_connection("127.0.0.1", door.port)
    writer.write(hello := _frame("n1"))
    assert await reader.readexactly(len(hello)) == hello

    links.links["n2", "n1"].cut()  # the echo does not come back
    writer.write(b"one")
    pending = asyncio.ensure_future(reader.readexactly(3))
    other, writing = await asyncio.open_connection("127.0.0.1", door.port)
    writing.write(again := _frame("n3"))
    assert await other.readexactly(len(again)) == again  # that of another node does
    assert not pending.done()

    links.links["n2", "n1"].reconnect()
    assert await pending == b"one"
    writer.close()
    writing.close()
    door.close()


async def test_a_link_cut_twice_must_be_restored_twice(links: ProxyNetwork) -> None:
    way = links.links["n1", "n2"]
    way.cut()
    way.cut()
    way.reconnect()
    carried = asyncio.ensure_future(way.transmit(1))
    await asyncio.sleep(0)
    assert not carried.done()
    way.reconnect()
    await carried


async def test_a_closed_proxy_refuses_connections(links: ProxyNetwork, target: int) -> None:
    door = PortProxy(links, "n1", target, peers=False)
    await door.open()
    _, writer = await asyncio.open_connection("127.0.0.1", door.port)
    writer.close()
    door.close()
    await asyncio.sleep(0)  # it closes in the next pass of the loop
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", door.port)


async def test_a_proxy_may_close_during_a_connection_attempt(links: ProxyNetwork, target: int) -> None:
    """When a node is killed, its peers dial it again at once. asyncio must not leave such a socket open."""
    errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    door = PortProxy(links, "n2", target, peers=False)
    await door.open()
    with socket.create_connection(("127.0.0.1", door.port)):
        for _ in range(2):  # it is accepted, and not connected yet
            await asyncio.sleep(0)
        door.close()
        async with asyncio.timeout(90):
            while not links.connections:
                await asyncio.sleep(0.01)
    assert errors == []
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", door.port)
