"""Test doubles for the client: a node with the real HTTP API and state machine but without Raft, and transports that
simulate faults. The node is built on `tests.api.fake_node`."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from ssl import SSLContext

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, NotSent, Response, Socket
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NODE_TYPES
from raftq.replication.replica import Status
from tests.api.fake_node import LocalNode

#: Short pauses between attempts, and timeouts that are long enough for a busy machine.
IMPATIENT = Patience(
    timeout_seconds=30, attempt_seconds=20, look_seconds=10, first_delay_seconds=0.001, max_delay_seconds=0.01
)


class Node(LocalNode):
    """Its answer to /v1/cluster has its real URL."""

    async def start(self, ssl: SSLContext | None = None) -> str:
        url = await super().start(ssl)
        told = self.replica.status

        def status() -> Status:
            status = told()
            for peer in status.peers:
                peer.api_url = url
            return status

        self.replica.status = status  # type: ignore[method-assign]
        return url


@asynccontextmanager
async def running(ssl: SSLContext | None = None) -> AsyncIterator[Node]:
    node = Node()
    await node.start(ssl)
    try:
        yield node
    finally:
        await node.api.stop(1.0)


Take = Callable[[bytes], Awaitable[None]]
#: Returns the fault of an exchange (see `FaultyTransport`), or None.
Fault = Callable[[Exchange], str | None]


class FaultyTransport:
    """Sends requests, except for those with a fault:

    refused  the node cannot be reached
    lost     the node handles the request, but its answer is lost
    sunk     the request is lost, and the client does not know it
    busy     the node answers 503, not applied; for a backup 409
    cut      the connection of a backup breaks after the first piece
    """

    def __init__(self, fault: Fault) -> None:
        self.fault = fault
        self._real = AiohttpTransport(connect_seconds=20.0)  # as long as an attempt of IMPATIENT

    async def send(self, exchange: Exchange) -> Response:
        match self.fault(exchange):
            case "refused":
                raise NotSent("connection refused")
            case "sunk":
                raise Lost("connection reset")
            case "busy":
                return problem(503, "no")
            case "lost":
                await self._real.send(exchange)
                raise Lost("connection reset")
            case _:
                return await self._real.send(exchange)

    async def receive(self, exchange: Exchange, take: Take) -> Response:
        match self.fault(exchange):
            case "refused":
                raise NotSent("connection refused")
            case "busy":
                return problem(409, "no")
            case "cut":

                async def some(piece: bytes) -> None:
                    await take(piece)
                    raise Lost("connection reset")

                return await self._real.receive(exchange, some)
            case _:
                return await self._real.receive(exchange, take)

    async def connect(self, url: str, headers: Mapping[str, str], protocol: str) -> Socket | Response:
        return await self._real.connect(url, headers, protocol)

    async def close(self) -> None:
        await self._real.close()


class ScriptedTransport:
    """Answers each exchange with the result of `script`, or raises its exception. `seen` has all exchanges."""

    def __init__(self, script: Callable[[Exchange], Response]) -> None:
        self.script = script
        self.seen: list[Exchange] = []

    async def send(self, exchange: Exchange) -> Response:
        self.seen.append(exchange)
        return self.script(exchange)

    async def receive(self, exchange: Exchange, take: Take) -> Response:
        self.seen.append(exchange)
        answer = self.script(exchange)
        if answer.status == 200:
            await take(answer.body)
        return answer

    async def close(self) -> None:
        pass


def answer(value: object, status: int = 200) -> Response:
    return Response(status, {"Content-Type": "application/msgpack"}, msgspec.msgpack.encode(value))


def problem(status: int, applied: str, **headers: str) -> Response:
    document = {"type": f"{NODE_TYPES}test", "title": "Not now", "detail": "Wait.", "applied": applied}
    return Response(status, {"Content-Type": "application/problem+json", **headers}, msgspec.json.encode(document))


def carried_acks(exchange: Exchange) -> list[str]:
    """Return the receipts in the field `ack` of a lease request. Other requests have none."""
    return msgspec.msgpack.decode(exchange.body or b"").get("ack", []) if exchange.url.endswith("/lease") else []


def without_delays(errors: str) -> str:
    """Remove what a busy machine causes: asyncio's debug messages about callbacks over 0.1 s, and the client's warnings
    about requests over 2 s."""
    delays = r"^(Executing <.* took [\d.]+ seconds|(raftq: )?waiting for the cluster until .*)\n"
    return re.sub(delays, "", errors, flags=re.MULTILINE)


def client_of(node: LocalNode, fault: Fault = lambda _: None) -> AsyncClient:
    return AsyncClient(node.url, patience=IMPATIENT, transport=FaultyTransport(fault))
