import asyncio

from tests.api.conftest import Client


async def exchange(client: Client, data: bytes, *, whole: bool = False) -> bytes:
    """Send these bytes. Return the head of the response, or all of it if the node closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", client.node.port)
    writer.write(data)
    head = await (reader.read() if whole else reader.readuntil(b"\r\n\r\n"))
    writer.close()
    return head
