"""Node URLs with a path, which either belongs to a proxy in front of the nodes or was added by mistake."""

from collections.abc import Mapping

import pytest

from raftq.api.http.problems import Problem
from raftq.api.request.routing import Router
from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response, Socket
from raftq.client.errors import NotFound, Refused
from tests.client.fake_nodes import IMPATIENT, Node, ScriptedTransport, Take, answer

PROXY = "https://proxy"
NOTHING = Response(404, {"Server": "nginx", "Content-Type": "text/html"}, b"<html>")


class Proxied:
    """Passes requests below /queue on to the node."""

    def __init__(self, node: Node) -> None:
        self._node, self._real = node, AiohttpTransport(connect_seconds=20.0)

    async def send(self, exchange: Exchange) -> Response:
        if not exchange.url.startswith(f"{PROXY}/queue/"):
            return NOTHING
        return await self._real.send(exchange._replace(url=self._behind(exchange.url)))

    async def receive(self, exchange: Exchange, take: Take) -> Response:
        return await self._real.receive(exchange._replace(url=self._behind(exchange.url)), take)

    async def connect(self, url: str, headers: Mapping[str, str], protocol: str) -> Socket | Response:
        return await self._real.connect(self._behind(url), headers, protocol)

    async def close(self) -> None:
        await self._real.close()

    def _behind(self, url: str) -> str:
        return url.replace(f"{PROXY}/queue", self._node.url)


async def test_the_client_works_below_the_path_of_a_proxy(node: Node) -> None:
    async with AsyncClient(f"{PROXY}/queue/", patience=IMPATIENT, transport=Proxied(node)) as client:
        await client.queue("jobs").enqueue("hello")
        async for message in client.queue("jobs").consume():
            async with message:
                break
        assert (await client.stats("jobs"))["totals"]["acked"] == 1
        async with client.stream() as stream:
            assert await stream.lease("jobs") == []


async def test_a_path_where_nobody_serves_nodes_is_named(node: Node) -> None:
    async with AsyncClient(f"{PROXY}/quue", patience=IMPATIENT, transport=Proxied(node)) as client:
        with pytest.raises(Refused, match="https://proxy/quue is not a raftq node: nginx answered 404"):
            await client.queues()


async def test_a_path_that_a_node_does_not_know_is_ignored(node: Node) -> None:
    for url in (f"{node.url}/jobs", f"{node.url}/v1"):
        async with AsyncClient(url, patience=IMPATIENT) as client:
            assert not (await client.queue("jobs").enqueue("hello")).duplicate
            assert (await client.stats("jobs"))["ready"]


async def test_a_node_of_0_18_corrects_a_path_too(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def not_found(_router: Router, path: str) -> Problem:
        return Problem("not-found", f"There is nothing at {path}. / continues with: v1. A name has no slash.")

    monkeypatch.setattr(Router, "_not_found", not_found)
    async with AsyncClient(f"{node.url}/jobs", patience=IMPATIENT) as client:
        assert await client.queues() == []


async def test_a_route_that_a_node_lacks_does_not_remove_the_path_of_a_proxy(node: Node) -> None:
    async with AsyncClient(f"{PROXY}/queue", patience=IMPATIENT, transport=Proxied(node)) as client:
        with pytest.raises(NotFound, match="There is nothing at /v1/newer"):
            await client.read("/v1/newer", dict)
        assert await client.queues() == []


async def test_a_proxy_without_a_node_is_called_a_proxy_and_asked_again(caplog: pytest.LogCaptureFixture) -> None:
    seen = 0

    def script(exchange: Exchange) -> Response:
        nonlocal seen
        seen += "/messages" in exchange.url
        failed = Response(502, {"Server": "nginx", "Content-Type": "text/html"}, b"<html>")
        return answer({"messages": [{"id": "1", "duplicate": False}], "index": 1}, 201) if seen == 3 else failed

    async with AsyncClient(PROXY, patience=IMPATIENT, transport=ScriptedTransport(script)) as client:
        assert (await client.queue("jobs").enqueue("hello")).id == "1"
        assert seen == 3
