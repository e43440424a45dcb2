"""Client connections: request heads, slow and silent clients, pipelining and TLS."""

import asyncio
import errno
import gc
import re
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest

from raftq.api.interfaces import Limits
from raftq.api.request import connection, listener
from raftq.api.request.connection import Connection
from raftq.api.request.listener import HEALTH_CHECK_CONNECTIONS
from raftq.node.credentials.certificate_authority import CertificateAuthority
from tests.api.conftest import Client, Connect, Serve
from tests.api.fake_node import LocalNode
from tests.api.raw_http_client import GET, Raw
from tests.api.request.helpers import connection_of
from tests.support.waiting import until

HEALTH = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"
LEASE = b"POST /v1/queues/jobs/lease HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b"


def met(client: Client) -> dict[str, int]:
    return dict(client.node.api.shared.counters.limit_hits)


def opened(client: Client) -> int:
    return client.node.api.shared.counters.connections


def test_only_public_members_of_aiohttp_are_used() -> None:
    folder = Path(listener.__file__).parent
    private = re.compile(
        r"(from aiohttp\S* import .*\b_|import aiohttp\.\S*\b_|aiohttp\._|(request|protocol|writer|content)\._)"
    )
    lines = [(path.name, line) for path in sorted(folder.rglob("*.py")) for line in path.read_text().splitlines()]
    assert [found for found in lines if private.search(found[1])] == []
    ours = {name for name in vars(connection.HttpProtocol) if not name.startswith("__")} - {"connection"}
    assert ours == {"handle_error", "set_parser"}


# Request heads


def head(*, target: int = 0, field: int = 0, fields: int = 1) -> bytes:
    """A request with a target and a header value of these lengths, and this number of headers."""
    path = b"/v1/queues?prefix=".ljust(target, b"a")
    lines = [b"Host: x", *[b"X-%03d: y" % number for number in range(fields - 1 - bool(field))]]
    if field:
        lines.append(b"X-Long: " + b"z" * field)
    return b"GET " + path + b" HTTP/1.1\r\n" + b"\r\n".join(lines) + b"\r\n\r\n"


@pytest.mark.parametrize(
    ("most", "over", "status", "limit"),
    [
        (head(target=600), head(target=601), 414, "target_bytes_max"),
        (head(field=700), head(field=701), 431, "field_bytes_max"),
        (head(fields=9), head(fields=10), 431, "fields_max"),
    ],
)
async def test_a_head_over_a_limit_is_refused(
    serve: Serve, connect: Connect, most: bytes, over: bytes, status: int, limit: str
) -> None:
    client = await serve(Limits(target_bytes=600, field_bytes=700, fields=9))
    raw = await connect(client)
    assert (await raw.ask(most)).status in (200, 422)
    answered = await raw.ask(over)
    assert (answered.status, answered.limit, answered.is_last) == (status, limit, True)
    assert await raw.rest() == b""
    assert met(client) == {limit: 1}
    assert (await client("GET", "/healthz")).status == 200


def whole_head(size: int) -> bytes:
    """A request whose target and headers have `size` bytes together."""
    one = b"X-Some: " + b"y" * 94 + b"\r\n"  # 100 bytes of name and value
    count, rest = divmod(size - len(b"/v1/queues") - len(b"Hostx"), 100)
    last = b"Z: " + b"z" * (rest - 1) + b"\r\n"
    return b"GET /v1/queues HTTP/1.1\r\nHost: x\r\n" + one * count + last + b"\r\n"


@pytest.mark.parametrize("pieces", [1, 7])
async def test_all_bytes_of_a_head_count_in_one_piece_or_several(serve: Serve, connect: Connect, pieces: int) -> None:
    client = await serve(Limits(head_bytes=5_000))
    raw = await connect(client)
    for size, status in ((5_000, 200), (5_001, 431)):
        data = whole_head(size)
        step = -(-len(data) // pieces)
        for at in range(0, len(data), step):
            raw.writer.write(data[at : at + step])
            await raw.writer.drain()
            await asyncio.sleep(0)
        answered = await raw.answer()
        assert answered.status == status
    assert (answered.limit, answered.is_last) == ("head_bytes_max", True)


async def test_a_head_without_end_is_refused_while_it_arrives(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(head_bytes=5_000, fields=1_000))
    raw = await connect(client)
    answered = await raw.ask(b"GET / HTTP/1.1\r\nHost: x\r\n" + b"X: y\r\n" * 2_000)
    assert (answered.status, answered.limit) == (431, "head_bytes_max")


async def test_a_flood_of_zeros_is_not_taken_for_a_large_head(client: Client, connect: Connect) -> None:
    assert (await (await connect(client)).ask(bytes(100_000))).status == 400


async def test_a_request_that_is_not_http_gets_a_problem_that_does_not_repeat_it(
    client: Client, connect: Connect
) -> None:
    for data, reason in {
        b"secret\r\n\r\n": "",
        b"GET / HTTP/1.1\r\n\r\n": "",
        b"GET / HTTP/1.1\r\nHost: x\r\nAuthori zation: secret\r\n\r\n": "",
        b"GET secret HTTP/1.1\r\nHost: x\r\n\r\n": "",
        b"GET /a secret HTTP/1.1\r\nHost: x\r\n\r\n": "%20",
        b"GET / HTTP/9.9\r\nsecret: x\r\n\r\n": "",
        b"\x16\x03\x01secret\r\n\r\n": "http://",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n": "Send HTTP/1.1",
        b"POST /q/a HTTP/1.1\r\nHost: x\r\nContent-Length: secret\r\n\r\n": "",
        b"POST /q/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n": "",
    }.items():
        raw = await connect(client)
        answered = await raw.ask(data)
        problem = msgspec.json.decode(answered.body)
        assert (answered.status, problem["type"]) == (400, "https://raftq.dev/problems/malformed"), data
        assert reason in problem["detail"], problem
        assert b"secret" not in answered.body
        assert answered.is_last
        assert await raw.rest() == b""
    assert client.node.api.shared.counters.responses["", "", 400] == 10


async def test_http_1_0_gets_no_100_continue(client: Client, connect: Connect) -> None:
    for version, continues in (("1.1", True), ("1.0", False)):
        raw = await connect(client)
        start = f"POST /q/jobs HTTP/{version}\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
        raw.writer.write(start.encode())
        if continues:
            assert await raw.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        assert (await raw.ask(b"hi")).status == 201


# Number of connections


async def test_a_full_node_answers_health_checks_only_and_then_nothing(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(connections=2))
    first, second = await connect(client), await connect(client)
    assert (await first.ask(GET)).status == (await second.ask(GET)).status == 200
    spare = await connect(client)
    answered = await spare.ask(HEALTH)
    assert (answered.status, answered.is_last) == (200, True)
    other = await connect(client)
    answered = await other.ask(GET)
    assert (answered.status, answered.limit, answered.is_last) == (503, "connections_max", True)
    assert b"Retry-After: 1\r\n" in answered.head
    await until(lambda: opened(client) == 2)
    held = [await connect(client) for _ in range(HEALTH_CHECK_CONNECTIONS)]
    await until(lambda: opened(client) == 2 + len(held))
    # The node responds without reading the request.
    answered = await (await connect(client)).answer()
    assert (answered.status, answered.limit, answered.is_last) == (503, "connections_max", True)
    assert (await first.ask(GET)).status == 200
    for raw in (second, *held):
        raw.writer.close()
    await until(lambda: opened(client) == 1)
    assert (await (await connect(client)).ask(GET)).status == 200


async def test_connections_of_one_address_are_limited(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(connections_per_client=2))
    first, second = await connect(client), await connect(client)
    assert (await first.ask(GET)).status == (await second.ask(GET)).status == 200
    assert (await (await connect(client)).answer()).limit == "connections_per_client_max"
    reader, writer = await asyncio.open_connection("127.0.0.1", client.node.port, local_addr=("127.0.0.2", 0))
    assert (await Raw(reader, writer).ask(GET)).status == 200
    writer.close()
    first.writer.close()
    await until(lambda: opened(client) == 1)
    assert (await (await connect(client)).ask(GET)).status == 200
    assert met(client) == {"connections_per_client_max": 1}


@pytest.mark.parametrize(
    ("host", "client"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("2001:db8:1:2:ffff::1", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
    ],
)
def test_an_ipv6_client_is_its_network(host: str, client: str) -> None:
    assert listener.client_address(host) == client


async def test_without_file_descriptors_clients_wait_until_there_are_some(
    client: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    front = client.node.api.listener
    bound, asked = front._bound, 0

    class Empty:
        def accept(self) -> Any:
            nonlocal asked
            asked += 1
            if asked < 3:
                raise OSError(errno.EMFILE, "Too many open files")
            return bound.accept()  # type: ignore[union-attr]

        def fileno(self) -> int:
            return bound.fileno()  # type: ignore[union-attr]

        def close(self) -> None:
            bound.close()  # type: ignore[union-attr]

    monkeypatch.setattr(listener, "_PAUSE_SECONDS", 0.01)
    front._bound = Empty()  # type: ignore[assignment]
    raws = [await connect(client) for _ in range(3)]
    assert [(await raw.ask(GET)).status for raw in raws] == [200] * 3
    assert asked >= 3 + 3  # one attempt at a time while no file descriptor is free


async def test_a_client_that_leaves_at_once_leaves_nothing_behind(client: Client) -> None:
    for linger in (b"\1\0\0\0\0\0\0\0", b"\0\0\0\0\0\0\0\0"):
        for _ in range(20):
            gone = socket.create_connection(("127.0.0.1", client.node.port))
            gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            gone.close()
    assert (await client("GET", "/v1/queues")).status == 200
    await until(lambda: opened(client) == 1)
    assert len(client.node.api.listener.open.all) == 1


async def test_a_client_that_leaves_as_its_request_arrives_causes_no_error(serve: Serve) -> None:
    client = await serve()
    front = client.node.api.listener.open
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    connection = Connection(front, "x", spare=False)
    front.add(connection)
    transport = MagicMock(asyncio.Transport)
    transport.is_closing.return_value = False
    connection.connection_made(transport)
    await asyncio.sleep(0)
    connection.data_received(b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n")
    transport.is_closing.return_value = True
    connection.connection_lost(None)
    await until(lambda: not front.server.connections)
    assert opened(client) == 0
    assert errors == []


async def test_a_response_to_a_client_that_has_left_is_no_defect(client: Client) -> None:
    """Restarting a node under load closes sockets before their responses are written."""
    connection = Connection(client.node.api.listener.open, "x", spare=False)
    for transport in (None, MagicMock(asyncio.Transport, is_closing=lambda: True)):
        connection.transport = transport
        with pytest.raises(ConnectionResetError):
            await connection.write(b"{}")


# Slow and idle clients


async def test_a_connection_that_says_nothing_is_closed(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(head_seconds=0.05))
    assert await (await connect(client)).rest() == b""
    assert met(client) == {"head_seconds_max": 1}
    await until(lambda: not opened(client))


async def let_heads_expire(client: Client) -> None:
    """Wait until a partial request head has arrived, and then make its timeout expire."""
    opened = client.node.api.listener.open
    await until(lambda: any(one._head for one in opened.all))
    for one in opened.all:
        if one._head:
            one.deadline = 0.0
    opened.sweep_timeouts()


async def test_what_was_answered_or_refused_takes_no_memory(
    client: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Thousands of connections may be idle, or be waiting for a delayed 429 response."""
    await client.enqueue("a")
    request = LEASE % (50_000, b"{}".ljust(50_000))
    answered, refused = [await connect(client) for _ in range(20)], [await connect(client) for _ in range(20)]
    admission, waiting = client.node.api.shared.admission, 0

    async def refuse() -> None:
        nonlocal waiting
        waiting += 1
        await asyncio.Event().wait()

    monkeypatch.setattr(admission, "delay_refusal", refuse)
    tracemalloc.start()
    try:
        for raw in answered:
            assert (await raw.ask(request)).status == 200
        monkeypatch.setattr(admission.requests, "try_acquire", lambda *_: False)
        for raw in refused:
            raw.writer.write(request)
        await until(lambda: waiting == len(refused))
        kept = [trace.size for trace in tracemalloc.take_snapshot().traces if trace.size > 40_000]
    finally:
        tracemalloc.stop()
    assert len(kept) < 10


@pytest.mark.parametrize("before", [b"", GET])
async def test_a_head_that_does_not_arrive_in_time_is_408(client: Client, connect: Connect, before: bytes) -> None:
    raw = await connect(client)
    if before:
        assert (await raw.ask(before)).status == 200
    for byte in GET[:-1]:
        raw.writer.write(bytes([byte]))
        await asyncio.sleep(0)
    await let_heads_expire(client)
    answered = await raw.answer()
    assert (answered.status, answered.limit, answered.is_last) == (408, "head_seconds_max", True)
    assert await raw.rest() == b""
    assert met(client) == {"head_seconds_max": 1}


async def test_a_slow_head_behind_a_waiting_request_is_refused_after_its_response(
    client: Client, connect: Connect
) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    raw = await connect(client)
    body = b'{"wait_seconds":0.3}'
    raw.writer.write(LEASE % (len(body), body))
    await until(client.node.api.shared.waiters.waiting)
    raw.writer.write(GET[:10])
    assert (await raw.answer()).body == b'{"messages":[]}'
    await let_heads_expire(client)
    assert (await raw.answer()).limit == "head_seconds_max"


async def test_an_idle_connection_is_closed_later_than_a_slow_one(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(keepalive_seconds=0.3))
    raw = await connect(client)
    loop = asyncio.get_running_loop()
    began = loop.time()
    assert (await raw.ask(b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")).status == 201
    raw.writer.write(b"\r\n")  # some clients send this after a body
    await asyncio.sleep(0.05)
    assert not any(one._head for one in client.node.api.listener.open.all)
    assert await raw.rest() == b""
    assert loop.time() - began >= 0.25
    assert met(client) == {"idle_seconds_max": 1}


async def test_a_body_has_a_time_limit_however_often_a_part_arrives(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(read_seconds=0.1, linger_seconds=0.05))
    raw = await connect(client)
    raw.writer.write(b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
    ended = asyncio.ensure_future(raw.answer())
    while not ended.done():
        raw.writer.write(b"1\r\nx\r\n")
        await asyncio.wait([ended], timeout=0.01)
    answered = await ended
    assert (answered.status, answered.limit, answered.is_last) == (408, "body_seconds_max", True)
    assert met(client) == {"body_seconds_max": 1}
    assert await raw.rest() == b""


@pytest.mark.sweep
async def test_the_rest_of_a_refused_body_is_read_for_a_while(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(linger_seconds=0.1))
    raw = await connect(client)
    answered = await raw.ask(b"POST /nowhere HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n")
    assert answered.status == 404
    ended = asyncio.ensure_future(raw.rest())
    while not ended.done():
        raw.writer.write(b"x" * 1000)
        await asyncio.wait([ended], timeout=0.005)
    await until(lambda: not opened(client))


async def small_window(client: Client) -> Raw:
    """Return a connection whose client has a small receive buffer, and is not reading yet."""
    own = socket.socket()
    own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    own.setblocking(False)
    await asyncio.get_running_loop().sock_connect(own, ("127.0.0.1", client.node.port))
    reader, writer = await asyncio.open_connection(sock=own)
    writer.transport.pause_reading()  # type: ignore[attr-defined]
    return Raw(reader, writer)


needs_user_timeout = pytest.mark.skipif(
    not hasattr(socket, "TCP_USER_TIMEOUT"), reason="this kernel does not cut clients that read nothing"
)


@pytest.mark.sweep
@needs_user_timeout
@pytest.mark.parametrize("last", [b"", b"Connection: close\r\n"])
async def test_a_client_that_does_not_read_its_response_is_cut(serve: Serve, last: bytes) -> None:
    client = await serve(Limits(write_seconds=0.3))
    await client.enqueue(*["x" * 900_000] * 8)
    raw = await small_window(client)
    raw.writer.write(b"GET /v1/queues/jobs/messages?limit=8 HTTP/1.1\r\nHost: x\r\n%b\r\n" % last)
    await until(lambda: opened(client) == 2)
    await until(lambda: opened(client) == 1)
    if not last:  # the kernel reports no timeout of a connection that this node closed
        assert met(client) == {"write_seconds_max": 1}
    raw.writer.transport.abort()


@needs_user_timeout
async def test_a_client_that_does_not_read_its_websocket_is_cut(serve: Serve) -> None:
    client = await serve(Limits(write_seconds=0.3))
    await client.enqueue(*["x" * 900_000] * 8)
    raw = await small_window(client)
    raw.writer.write(
        b"GET /v1/stream HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    await until(lambda: len(client.node.api.shared.websockets))
    text = b'{"id":1,"op":"subscribe","queue":"jobs","credit":8}'
    raw.writer.write(bytes([0x81, 0x80 | len(text), 0, 0, 0, 0]) + text)
    await until(lambda: not len(client.node.api.shared.websockets))
    await until(lambda: opened(client) == 1)
    raw.writer.transport.abort()


# Pipelining


@pytest.mark.slow
async def test_responses_that_are_not_read_do_not_pile_up(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    await client.enqueue(*["x" * 1000] * 50)
    raw = await small_window(client)
    counts, key = client.node.api.shared.counters, ("GET", "/v1/queues/{queue}/messages", 200)
    raw.writer.write(b"GET /v1/queues/jobs/messages?limit=50 HTTP/1.1\r\nHost: x\r\n\r\n" * 400)
    answered, still = -1, 0
    while still < 20:
        await asyncio.sleep(0.005)
        still = still + 1 if counts.responses[key] == answered else 0
        answered = counts.responses[key]
    # The kernel buffers a few MiB. Most of the 23 MiB of responses were not even generated.
    assert 0 < answered < 200
    transport = connection_of(client, raw).transport
    assert transport is not None
    assert transport.get_write_buffer_size() < 256 * 1024
    # Once the client reads the responses, all requests are served.
    own = raw.writer.get_extra_info("socket")
    own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    raw.writer.transport.resume_reading()  # type: ignore[attr-defined]
    for _ in range(400):
        assert (await raw.answer()).status == 200
    raw.writer.close()


@pytest.mark.sweep
async def test_requests_behind_one_that_waits_are_not_all_read(client: Client, connect: Connect) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    raw = await connect(client)
    body = b'{"wait_seconds":30}'
    raw.writer.write(LEASE % (len(body), body))
    await until(client.node.api.shared.waiters.waiting)
    behind = b"x" * 100_000
    one = b"POST /q/other HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(behind), behind)
    raw.writer.write(one * 100)
    connection = connection_of(client, raw)
    await until(lambda: len(connection._pipelined) > 64 * 1024)
    for _ in range(20):
        await asyncio.sleep(0)
    assert len(connection._pipelined) < 1_000_000
    await client.enqueue("a")
    assert (await raw.answer()).status == 200
    assert [(await raw.answer()).status for _ in range(100)] == [201] * 100


async def test_a_request_that_arrives_around_a_response_keeps_its_order(
    client: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    raw = await connect(client)
    body = b'{"wait_seconds":30}'
    raw.writer.write(LEASE % (len(body), body))
    await until(client.node.api.shared.waiters.waiting)
    raw.writer.write(GET[:20])
    connection = connection_of(client, raw)
    await until(lambda: connection._pipelined == GET[:20])
    pass_on = Connection._process_pipelined

    def later(self: Connection) -> None:
        self.data_received(GET[20:])  # arrives after the response is sent, and before the buffered bytes are processed
        pass_on(self)

    monkeypatch.setattr(Connection, "_process_pipelined", later)
    await client.enqueue("a")
    assert [(await raw.answer()).status for _ in range(2)] == [200, 200]


# TLS


Secure = Callable[[Limits], Awaitable[tuple[LocalNode, Callable[..., Awaitable[Raw]]]]]


@pytest.fixture
async def secure(tmp_path: Path) -> AsyncIterator[Secure]:
    """Start a node that speaks TLS, and return it with a function that connects to it, with TLS or without."""
    authority = CertificateAuthority(tmp_path / "tls")
    authority.issue("n1", [])
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(authority.certificate_path("n1"), authority.key_path("n1"))
    trusting = ssl.create_default_context(cafile=authority.certificate)
    nodes: list[LocalNode] = []
    opened: list[Raw] = []

    async def start(limits: Limits) -> tuple[LocalNode, Callable[..., Awaitable[Raw]]]:
        nodes.append(LocalNode(limits=limits))
        await nodes[-1].start(server)

        async def connect(*, tls: bool) -> Raw:
            context = trusting if tls else None
            opened.append(Raw(*await asyncio.open_connection("127.0.0.1", nodes[-1].port, ssl=context)))
            return opened[-1]

        return nodes[-1], connect

    yield start
    for raw in opened:
        raw.writer.close()
    for node in nodes:
        await until(lambda node=node: not node.api.shared.counters.connections)
        await node.api.stop()


async def test_a_tls_handshake_that_does_not_end_is_cut(secure: Secure) -> None:
    node, connect = await secure(Limits(head_seconds=0.1))
    assert await (await connect(tls=False)).rest() == b""
    assert node.api.shared.counters.limit_hits == {"head_seconds_max": 1}
    assert node.api.shared.counters.connections == 0


async def test_a_client_without_tls_takes_no_place(secure: Secure) -> None:
    node, connect = await secure(Limits(connections_per_client=1))
    plain = await connect(tls=False)
    plain.writer.write(GET)
    assert b"HTTP" not in await plain.rest()
    await until(lambda: not node.api.shared.counters.connections)
    assert (await (await connect(tls=True)).ask(GET)).status == 200
    # On a TLS port, a refused client gets no plain-text response.
    assert await (await connect(tls=False)).rest() == b""
    assert node.api.shared.counters.limit_hits == {"connections_per_client_max": 1}


async def test_a_busy_node_begins_the_handshakes_of_its_budget_in_one_iteration(secure: Secure) -> None:
    node, _ = await secure(Limits())
    front = node.api.listener
    front._budget = MagicMock(take=lambda: 5)
    with ExitStack() as clients:
        for _ in range(8):
            clients.enter_context(socket.create_connection(("127.0.0.1", node.port)))
        front._accept()
        assert node.api.shared.counters.connections == 5
        await until(lambda: node.api.shared.counters.connections == 8)


@pytest.mark.sweep
async def test_many_clients_can_begin_tls_at_once(secure: Secure) -> None:
    _, connect = await secure(Limits())
    raws = await asyncio.gather(*(connect(tls=True) for _ in range(30)))
    assert [(await raw.ask(GET)).status for raw in raws] == [200] * 30


@pytest.mark.sweep
async def test_clients_that_leave_are_no_work_for_the_garbage_collector(client: Client, connect: Connect) -> None:
    """When thousands of clients disconnect at once, garbage collection would pause the leader beyond the election
    timeout.
    """
    await client("PUT", "/v1/queues/jobs")
    gc.collect()
    gc.disable()
    try:
        opened = [await connect(client) for _ in range(50)]
        for number, raw in enumerate(opened):
            if number % 2:
                await raw.ask(GET)
            else:
                raw.writer.write(LEASE % (19, b'{"wait_seconds": 9}'))
        await until(lambda: client.node.api.shared.waiters.waiting() == 25)
        before = client.node.api.shared.counters.connections
        for raw in opened:
            raw.writer.transport.abort()
        await until(
            lambda: (
                client.node.api.shared.counters.connections == before - 50
                and client.node.api.shared.counters.in_flight == 0
            )
        )
        await asyncio.sleep(0)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        left = [one for one in gc.garbage if isinstance(one, Connection)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert left == []


async def test_a_request_without_a_host_is_refused_with_the_reason(client: Client, connect: Connect) -> None:
    for host, reason in (
        (b"", "Missing 'Host' header in request"),
        (b"Host: x\r\n" * 2, "Duplicate 'Host' header found"),
    ):
        answered = await (await connect(client)).ask(b"GET /v1/queues HTTP/1.1\r\n%b\r\n" % host)
        assert (answered.status, reason in answered.body.decode()) == (400, True), answered
