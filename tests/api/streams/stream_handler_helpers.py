import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import msgspec
from aiohttp import WSMsgType

from tests.api.conftest import Client
from tests.support.waiting import until

JSON, MSGPACK = "raftq.v1.json", "raftq.v1.msgpack"


class Sent:
    """A stream client that sorts incoming items into responses, pushes and ended subscriptions."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.socket = socket
        self.msgpack = socket.protocol == MSGPACK
        self.answers: dict[Any, Any] = {}
        self.pushed: list[Any] = []
        self.ended: dict[Any, Any] = {}
        self.frames: list[int] = []
        self._name = 0
        self._reader = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        async for message in self.socket:
            assert message.type is (WSMsgType.BINARY if self.msgpack else WSMsgType.TEXT)
            items = msgspec.msgpack.decode(message.data) if self.msgpack else msgspec.json.decode(message.data)
            self.frames.append(len(items))
            for item in items:
                if "push" in item:
                    self.pushed += item["push"]["messages"]
                elif "ended" in item:
                    self.ended[item["id"]] = item["ended"]
                else:
                    assert item["id"] not in self.answers
                    self.answers[item["id"]] = item["answer"] if "answer" in item else item["problem"]

    async def send(self, frame: Any) -> None:
        if self.msgpack:
            await self.socket.send_bytes(msgspec.msgpack.encode(frame))
        else:
            await self.socket.send_str(msgspec.json.encode(frame).decode())

    async def raw(self, text: str) -> None:
        await self.socket.send_str(text)

    async def ask(self, *operations: dict[str, Any]) -> list[Any]:
        """Send the operations in one frame, and return their responses."""
        named = [{"id": self._name + place, **one} for place, one in enumerate(operations, 1)]
        self._name += len(named)
        await self.send(named if len(named) != 1 else named[0])
        return await self.wait(*[one["id"] for one in named])

    async def wait(self, *names: Any) -> list[Any]:
        await until(lambda: all(name in self.answers for name in names) or self._reader.done())
        return [self.answers[name] for name in names]

    async def ended_with(self) -> int | None:
        async with asyncio.timeout(10):
            await self._reader
        return self.socket.close_code


Open = Callable[..., Awaitable[Sent]]


@asynccontextmanager
async def opener(protocol: str | None = None) -> AsyncIterator[Open]:
    opened: list[Sent] = []

    async def open_one(client: Client, protocol: str | None = protocol, **options: Any) -> Sent:
        protocols = () if protocol is None else (protocol,)
        socket = await client.session.ws_connect(client.node.url + "/v1/stream", protocols=protocols, **options)
        opened.append(Sent(socket))
        return opened[-1]

    yield open_one
    for sent in opened:
        await sent.socket.close()
        await sent._reader


def put(body: Any, queue: str = "jobs", **fields: Any) -> dict[str, Any]:
    return {"op": "enqueue", "queue": queue, "body": body, **fields}


def take(**fields: Any) -> dict[str, Any]:
    return {"op": "lease", "queue": "jobs", **fields}


def settle(verb: str, *messages: Any, **fields: Any) -> dict[str, Any]:
    return {"op": verb, "queue": "jobs", "receipts": [message["receipt"] for message in messages], **fields}
