"""A lone enqueue bypasses aiohttp, unless something relies on aiohttp."""

import asyncio
import errno
import math
import socket
import sys
import zlib
from functools import partial, wraps
from unittest.mock import Mock
from urllib.parse import urlsplit

import aiohttp
import pytest
from yarl import URL

from raftq.client.connection.http import direct_pool, plain_http, resolver
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, NotSent
from tests.support.direct_enqueues import idle_connections
from tests.support.waiting import until

CREATED = b"HTTP/1.1 201 Created\r\nContent-Length: 2\r\n\r\nok"


class Server:
    def __init__(self):
        self.requests, self.writers, self.response = [], [], CREATED
        self.transport = AiohttpTransport(connect_seconds=120)

    async def serve(self, reader, writer):
        self.writers.append(writer)
        try:
            while True:
                self.requests.append(await reader.readuntil(b"\r\n\r\nbody"))
                writer.write(self.response)
        except EOFError, OSError:
            writer.close()

    async def send(self, host="127.0.0.1", path="messages", seconds=1200):
        url = f"http://{host}:{self.port}/v1/queues/jobs/{path}"
        return await self.transport.send(Exchange("POST", url, {}, b"body", seconds))

    async def is_direct(self, **options):
        """Send two requests, since aiohttp sends the first."""
        assert [(await self.send(**options)).body for _ in range(2)] == [b"ok"] * 2
        return b"aiohttp" not in self.requests[-1]


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(direct_pool, "CONNECT_SECONDS", 120)
    monkeypatch.setattr(plain_http, "IDLE_SECONDS_MAX", 3600)
    server = Server()
    server.listener = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    server.port = server.listener.sockets[0].getsockname()[1]
    yield server
    await server.transport.close()
    server.listener.close()
    await until(lambda: all(writer.is_closing() for writer in server.writers))


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_lone_enqueues_share_one_direct_connection(server, host):
    assert [await server.is_direct(host=host) for _ in range(3)] == [True] * 3
    assert len(server.writers) == 2


@pytest.mark.parametrize("options", [{"path": "lease"}, {"host": "ada:secret@127.0.0.1"}])
async def test_other_requests_use_aiohttp(server, options):
    assert not await server.is_direct(**options)


async def test_the_cookie_of_a_load_balancer_is_sent_back(server):
    server.response = CREATED.replace(b"Created", b"Created\r\nSet-Cookie: node=1")
    assert not await server.is_direct(host="localhost")
    assert b"Cookie: node=1" in server.requests[-1]


async def test_the_cookies_of_a_response_to_a_lone_enqueue_reach_the_next_request(server):
    await server.send(host="localhost")
    cookies = b"Set-Cookie: a=1; Expires=Fri, 01 Jan 2100 00:00:00 GMT; Path=/\r\nset-cookie: b=2; Path=/"
    server.response = CREATED.replace(b"Created", b"Created\r\n" + cookies + b"\r\nSet-Cookie: c=3; Path=/other")
    await server.send(host="localhost")
    assert b"aiohttp" not in server.requests[-1]

    server.response = CREATED
    for path in "lease", "messages":
        await server.send(host="localhost", path=path)
        assert b"\r\nCookie: a=1; b=2\r\n" in server.requests[-1]


async def test_a_library_that_traces_aiohttp_sees_each_enqueue(server, monkeypatch):
    monkeypatch.setattr(aiohttp, "ClientSession", partial(aiohttp.ClientSession, trace_configs=[aiohttp.TraceConfig()]))
    assert not await server.is_direct()


async def test_a_library_that_patches_aiohttp_sees_each_enqueue(server, monkeypatch):
    request = aiohttp.ClientSession._request
    monkeypatch.setattr(aiohttp.ClientSession, "_request", wraps(request)(lambda *a, **k: request(*a, **k)))
    assert not await server.is_direct()


async def test_a_lookup_that_hangs_fails_no_enqueue_and_is_not_repeated(server, monkeypatch):
    lookups = []
    monkeypatch.setattr(direct_pool, "CONNECT_SECONDS", 0.001)
    monkeypatch.setattr(direct_pool, "_PAUSE_SECONDS", 3600)
    monkeypatch.setattr(direct_pool, "addresses_of", lambda *a: lookups.append(a) or asyncio.Future())
    assert ([await server.is_direct() for _ in range(2)], len(lookups)) == ([False] * 2, 1)


async def test_an_enqueue_without_a_response_is_lost_and_is_not_sent_again(server):
    assert await server.is_direct()
    server.response = CREATED[:-1]
    with pytest.raises(Lost, match="TimeoutError"):
        await server.send(seconds=0.01)
    await until(lambda: server.writers[-1].is_closing())
    assert len(server.requests) == 3


async def test_the_response_to_a_cancelled_enqueue_cannot_reach_the_next_one(server):
    assert await server.is_direct()
    server.response = CREATED[:-1]
    sending = asyncio.create_task(server.send())
    await until(lambda: len(server.requests) == 3)

    sending.cancel()
    await until(lambda: server.writers[-1].is_closing())

    server.response = CREATED
    assert await server.is_direct()


async def test_an_enqueue_that_finds_the_connection_busy_uses_another(server):
    assert await server.is_direct()
    held = server.transport.take_direct(f"http://127.0.0.1:{server.port}")
    assert not await server.is_direct()

    held.release()
    assert (await server.is_direct(), len(server.writers)) == (True, 2)


async def test_a_connection_whose_holder_was_interrupted_is_replaced(server):
    assert await server.is_direct()
    server.transport.take_direct(f"http://127.0.0.1:{server.port}").expire()
    assert (await server.is_direct(), len(server.writers)) == (True, 3)


async def test_after_a_new_connection_was_turned_away_the_retry_uses_a_pooled_one(server):
    await server.send()
    server.response = b"HTTP/1.1 429 Too Many Requests\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    assert (await server.send()).status == 429

    server.response = CREATED
    assert (await server.is_direct(), len(server.writers)) == (False, 2)


async def test_a_response_that_arrived_while_the_event_loop_was_blocked_beats_the_timeout(server, monkeypatch):
    assert await server.is_direct()
    [connection] = idle_connections(server.transport)
    server.response = b""
    sending = asyncio.create_task(server.send())
    await until(lambda: len(server.requests) == 3)

    server.writers[-1].write(CREATED)
    assert connection.wait_for_data(90)
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda earlier=loop.time: earlier() + 1201)

    assert (await sending).body == b"ok"
    monkeypatch.undo()


async def test_an_event_loop_that_cannot_poll_sockets_has_the_fast_path_too(server, monkeypatch):
    monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", Mock(side_effect=NotImplementedError))
    assert await server.is_direct()

    server.response = CREATED[:-1]
    with pytest.raises(Lost, match="TimeoutError"):
        await server.send(seconds=0.01)


async def test_an_enqueue_without_a_time_limit_uses_the_fast_path(server):
    assert await server.is_direct(seconds=math.inf)


async def test_a_first_enqueue_uses_the_connection_of_an_earlier_request(server):
    await server.send(path="lease")
    await server.send()
    assert len(server.writers) == 1


async def test_a_refusal_is_read_while_the_request_is_still_being_sent(server, monkeypatch):
    assert await server.is_direct()
    [connection] = idle_connections(server.transport)
    send = socket.socket.send

    def send_nothing(connected, data):
        if connected.fileno() == connection.descriptor:
            raise BlockingIOError(errno.EAGAIN, "the proxy does not read")
        return send(connected, data)

    monkeypatch.setattr(socket.socket, "send", send_nothing)
    sending = asyncio.create_task(server.send())
    await until(lambda: connection._unsent)
    server.writers[-1].write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")

    assert (await sending).status == 413
    await until(lambda: server.writers[-1].is_closing())


async def test_an_enqueue_to_a_node_that_is_gone_is_not_sent(server):
    server.response = CREATED.replace(b"Created", b"Created\r\nConnection: close")
    assert await server.is_direct()
    server.listener.close()
    with pytest.raises(NotSent, match="cannot reach"):
        await server.send()


async def test_an_idle_connection_is_closed(server, monkeypatch):
    monkeypatch.setattr("raftq.client.connection.http.plain_http.IDLE_SECONDS_MAX", 0.5)  # must outlast the request
    assert await server.is_direct()
    await until(lambda: server.writers[-1].is_closing())


async def test_a_cookie_that_a_load_balancer_sets_later_is_sent_back(server):
    assert await server.is_direct(host="localhost")
    server.response = CREATED.replace(b"Created", b"Created\r\nSet-Cookie: node=1")
    for _ in range(3):
        await server.send(host="localhost")
    assert b"Cookie: node=1" in server.requests[-1]


@pytest.mark.parametrize("connects", [True, False])
async def test_an_enqueue_that_is_connecting_when_the_transport_closes_is_not_sent(server, monkeypatch, connects):
    async def close_during_lookup(*address, lookup=direct_pool.addresses_of):
        await server.transport.close()
        if not connects:
            raise OSError
        return await lookup(*address)

    await server.send()
    monkeypatch.setattr(direct_pool, "addresses_of", close_during_lookup)
    with pytest.raises(NotSent, match="closed"):
        await server.send()
    assert len(server.requests) == 1


async def test_a_distant_client_seldom_waits_for_a_direct_connection(server, monkeypatch):
    loop, lookups = asyncio.get_running_loop(), []

    async def too_slow(*address):
        lookups.append(address)
        raise TimeoutError

    monkeypatch.setattr(direct_pool, "addresses_of", too_slow)
    for _ in range(30):
        await server.send()
        monkeypatch.setattr(loop, "time", lambda earlier=loop.time: earlier() + 11)
    monkeypatch.undo()
    assert 1 < len(lookups) < 10


@pytest.mark.parametrize("origin", ["https://Queue.example.:443", "http://[::1]:80", "http://a:443", "http://a.:8080"])
def test_a_proxy_gets_the_same_host_header_as_from_aiohttp(origin):
    head = plain_http.request_head("POST", urlsplit(f"{origin}/v1"), {}, b"")
    assert f"\r\nHost: {URL(origin).host_port_subcomponent}\r\n".encode() in head


async def test_a_connection_that_has_ended_while_the_event_loop_was_blocked_is_not_reused(server):
    assert await server.is_direct()
    [first] = idle_connections(server.transport)
    server.writers[-1].write_eof()
    assert first.wait_for_data(90)
    assert (await server.send()).status == 201


@pytest.mark.parametrize(
    "response",
    [
        CREATED.replace(b"\r", b""),
        CREATED.replace(b"2\r\n\r\nok", b"10\r\nContent-Encoding: deflate\r\n\r\n" + zlib.compress(b"ok")),
    ],
    ids=["line feeds", "deflate"],
)
async def test_after_an_unreadable_response_aiohttp_sends_the_retry(server, response):
    assert await server.is_direct()
    server.response = response
    with pytest.raises(Lost):
        await server.send()
    assert not await server.is_direct()


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 100 Continue\r\n\r\n" + CREATED,
        b"HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1;x\r\nk\r\n0\r\nA: b\r\n\r\n",
    ],
    ids=["interim", "chunks"],
)
async def test_a_proxys_form_of_a_response_keeps_the_connection(server, response):
    server.response = response
    assert [await server.is_direct() for _ in range(2)] == [True] * 2
    assert len(server.writers) == 2


@pytest.mark.parametrize(
    ("response", "is_complete"), [(b"HTTP/1.0 201 Created\r\n\r\nok", True), (CREATED[:-1], False), (b"", False)]
)
async def test_the_end_of_the_connection_completes_only_a_response_without_a_length(server, response, is_complete):
    assert await server.is_direct()
    server.response = response
    sending = asyncio.create_task(server.send())
    await until(lambda: len(server.requests) == 3)

    server.writers[-1].close()

    if is_complete:
        assert (await sending).body == b"ok"
    else:
        with pytest.raises(Lost, match="Server disconnected"):
            await sending


async def test_a_proxys_farewell_on_an_idle_connection_is_not_the_next_response(server):
    await server.send()
    server.response = CREATED + b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n"
    assert [(await server.send()).status for _ in range(2)] == [201, 201]
    assert len(server.writers) == 3


@pytest.mark.skipif(sys.platform != "linux", reason="other systems get no flag")
async def test_a_lookup_asks_only_for_the_ip_versions_that_this_machine_has(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, flags, **__: flags)
    assert await resolver.addresses_of("localhost", 1) == socket.AI_ADDRCONFIG
