"""A test client that writes and reads HTTP as raw bytes, so that it can violate the protocol."""

import asyncio
from typing import NamedTuple

import msgspec

GET = b"GET /v1/queues HTTP/1.1\r\nHost: x\r\n\r\n"


class Answered(NamedTuple):
    status: int
    head: bytes
    body: bytes

    @property
    def limit(self) -> str:
        """The setting name of the limit that the request exceeded."""
        problem = msgspec.json.decode(self.body)
        assert b"Content-Type: application/problem+json\r\n" in self.head
        assert problem["applied"] == "no"
        assert problem["status"] == self.status
        return str(problem["limit"])

    @property
    def is_last(self) -> bool:
        return b"Connection: close\r\n" in self.head


class Raw:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def ask(self, data: bytes) -> Answered:
        self.writer.write(data)
        return await self.answer()

    async def answer(self) -> Answered:
        async with asyncio.timeout(10):
            head = await self.reader.readuntil(b"\r\n\r\n")
            size = int(head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0])
            return Answered(int(head[9:12]), head, await self.reader.readexactly(size))

    async def rest(self) -> bytes:
        """Return all that arrives until the node closes the connection."""
        async with asyncio.timeout(10):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""
