"""The transport with `defers_import`, against a server that sends given bytes."""

from __future__ import annotations

import asyncio
import gzip
import socket
import sys
import threading
from contextlib import asynccontextmanager

import pytest

from raftq.client.connection.http import resolver
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, NotSent

OK = b"HTTP/1.1 200 OK\r\ncontent-type: a/b\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture
async def transport(monkeypatch):
    monkeypatch.delitem(sys.modules, "aiohttp", raising=False)
    yield (transport := AiohttpTransport(connect_seconds=120, defers_import=True))
    assert transport._open_session.session is None
    await transport.close()


@asynccontextmanager
async def server(*responses):
    """Each connection gets these responses, and is then closed. None stands for silence."""

    async def serve(reader, writer):
        connections.append(requests := [])
        try:
            for response in responses:
                requests.append(await reader.readuntil(b"\r\n\r\nbody"))
                if response is None:
                    await reader.read()
                else:
                    writer.write(response)
        finally:
            writer.close()

    connections = []
    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}/v1/a?b=%7B+c"
        yield Exchange("POST", url, {"Accept": "a/b"}, b"body", 120), connections
    finally:
        listener.close()


@pytest.mark.parametrize(
    "response",
    [
        OK,
        OK.replace(b"2\r\n\r\nok", b"22\r\nContent-Encoding: gzip\r\n\r\n" + gzip.compress(b"ok", mtime=0)),
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK,
        b"HTTP/1.1 200 OK\r\nContent-Type: a/b\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"1\r\no\r\n1;x\r\nk\r\n0\r\nA: b\r\n\r\n",
    ],
)
async def test_requests_share_a_connection(transport, response):
    async with server(response, response) as (exchange, connections):
        for _ in range(2):
            status, headers, body = await transport.send(exchange)
            assert (status, headers.get("Content-Type"), body) == (200, "a/b", b"ok")
    [[first, _]] = connections
    assert first.startswith(b"POST /v1/a?b=%7B+c HTTP/1.1\r\nHost: 127.0.0.1:")
    assert first.endswith(b"\r\nAccept: a/b\r\nAccept-Encoding: gzip\r\nContent-Length: 4\r\n\r\nbody")


@pytest.mark.parametrize("response", [OK.replace(b"OK", b"OK\r\nConnection: close"), b"HTTP/1.0 200 OK\r\n\r\nok"])
async def test_a_connection_that_the_server_ends_is_not_used_again(transport, response):
    async with server(response) as (exchange, connections):
        assert [(await transport.send(exchange)).body for _ in range(2)] == [b"ok"] * 2
    assert len(connections) == 2


@pytest.mark.parametrize(
    "response",
    [
        b"",
        OK[:-1],
        b"nonsense\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
        OK.replace(b"OK", b"OK\r\nContent-Encoding: gzip"),
    ],
)
async def test_an_incomplete_response_is_lost(transport, response):
    async with server(response) as (exchange, _):
        with pytest.raises(Lost):
            await transport.send(exchange)


async def test_the_response_to_a_cancelled_request_cannot_reach_the_next_one(transport):
    async with server(None) as (exchange, connections):
        for count in 1, 2:
            sending = asyncio.create_task(transport.send(exchange))
            while sum(map(bool, connections)) < count:
                await asyncio.sleep(0.001)
            sending.cancel()
            await asyncio.wait([sending])
    assert [len(requests) for requests in connections] == [1, 1]


async def test_a_refused_connection_has_sent_nothing(transport):
    async with server() as (exchange, _):
        pass
    with pytest.raises(NotSent, match="cannot reach"):
        await transport.send(exchange)


async def test_a_connect_that_times_out_says_so(transport, monkeypatch):
    monkeypatch.setattr("aiohappyeyeballs.start_connection", lambda *_, **__: asyncio.Future())
    monkeypatch.setattr(transport, "_connect_timeout", lambda exchange: 0)
    with pytest.raises(NotSent, match=r"cannot reach .*: Connection timeout"):
        await transport.send(Exchange("GET", "http://127.0.0.1:1/", {}, None, 120))


async def test_a_proxys_farewell_on_an_idle_connection_is_not_the_next_response(transport):
    async with server(OK + b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n") as (exchange, _):
        assert [(await transport.send(exchange)).status for _ in range(2)] == [200, 200]


class NameServer:
    """Resolves every name to `hosts`, once `responds` is set."""

    def __init__(self, monkeypatch):
        self.hosts = ["127.0.0.1"]
        self.lookups = 0
        self.responds = threading.Event()
        self.responds.set()
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host, port, *_, flags=0, **__):
        self.lookups += 1
        self.flags = flags
        self.responds.wait(120)
        if not self.hosts:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (each, port)) for each in self.hosts]


async def test_requests_share_a_slow_lookup_which_outlasts_their_timeouts(transport, monkeypatch):
    async with server(OK) as (exchange, _):
        names = NameServer(monkeypatch)
        names.responds.clear()
        exchange = exchange._replace(url=exchange.url.replace("127.0.0.1", "localhost"))
        for _ in range(3):
            with pytest.raises(NotSent):
                await transport.send(exchange._replace(timeout_seconds=0.01))
        names.responds.set()
        assert (await transport.send(exchange)).body == b"ok"
    assert names.lookups == 1


async def test_a_lookup_does_not_count_as_time_to_connect(transport, monkeypatch):
    monkeypatch.setattr(transport, "_connect_timeout", lambda exchange: 0)
    names = NameServer(monkeypatch)
    names.hosts = []
    names.responds.clear()
    asyncio.get_running_loop().call_later(0.05, names.responds.set)
    with pytest.raises(NotSent, match="unknown name"):
        await transport.send(Exchange("GET", "http://localhost:1/", {}, None, 120))


async def test_the_addresses_of_a_name_take_turns_and_a_failed_lookup_is_not_cached(monkeypatch):
    monkeypatch.setattr(resolver, "CACHE_SECONDS", 3600)
    names = NameServer(monkeypatch)
    cache = resolver.AddressCache()
    names.hosts = []
    with pytest.raises(socket.gaierror):
        await cache.get("localhost", 1)

    names.hosts = ["127.0.0.1", "127.0.0.2"]
    assert [(await cache.get("localhost", 1))[0][4][0] for _ in range(4)] == 2 * names.hosts
    assert names.lookups == 2


@pytest.mark.skipif(sys.platform != "linux", reason="other systems get no flag")
async def test_a_lookup_asks_only_for_the_ip_versions_that_this_machine_has(monkeypatch):
    names = NameServer(monkeypatch)
    await resolver.addresses_of("localhost", 1)
    assert names.flags == socket.AI_ADDRCONFIG


async def test_a_changed_address_is_found_when_the_cache_expires(monkeypatch):
    monkeypatch.setattr(resolver, "CACHE_SECONDS", 0)
    names = NameServer(monkeypatch)
    cache = resolver.AddressCache()
    await cache.get("localhost", 1)
    names.hosts = ["127.0.0.2"]
    await asyncio.sleep(0.001)
    assert (await cache.get("localhost", 1))[0][4][0] == "127.0.0.2"
