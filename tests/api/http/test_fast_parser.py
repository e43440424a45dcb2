"""The HTTP fast path parses common requests without aiohttp, and gives the same result as aiohttp's parser."""

import asyncio
from itertools import product
from operator import itemgetter
from unittest.mock import MagicMock

import pytest
from aiohttp import StreamReader
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpRequestParser, RawRequestMessage
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.api.http import fast_parser
from raftq.api.http.fast_parser import BufferedRequest
from raftq.api.http.responses import SMALL_BYTES
from raftq.api.interfaces import Limits
from raftq.api.request.routing import plan_request
from raftq.api.sqs import route as sqs
from raftq.queues.commands import RevokeToken
from tests.api.conftest import Client, Connect, Serve
from tests.api.raw_http_client import GET
from tests.api.request.helpers import connection_of
from tests.api.token_helpers import bearer, guarded, header, made
from tests.support.waiting import until

POST = b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello"
FIELDS = 100
LINES = (
    *(
        b"Content-Length: 5",
        b"content-length:5 ",
        b"Content-Length: 05",
        b"Content-Length: +5",
        b"Content-Length: 5, 5",
    ),
    *(
        b"Transfer-Encoding: chunked",
        b"transfer-encoding: chunked",
        b"Connection: close",
        b"Connection: Keep-Alive",
        b"Connection: close, te",
    ),
    *(
        b"Host: y",
        b"X-A:\t b\t ",
        b"X-A: \xe9",
        b"X-A: a\x0bb",
        b" folded",
        b"X A: b",
        b"X-A : b",
        b"X-A",
        b": b",
        b"",
        b"Sec-WebSocket-Key1: 1",
    ),
    *(
        b"Authorization: AWS4 a",
        b"authorization: b",
        b"AUTHORIZATION: c",
        b"Authorization:d",
        b"Authorization: e ",
        b"Authorization: ",
        b"X-Amz-Date: \xe9",
        b"X-Amz-Date:  f",
    ),
)


def read(data: bytes) -> BufferedRequest | None:
    return fast_parser.parse(data, 8192, FIELDS, SMALL_BYTES, MagicMock())


async def as_aiohttp_reads(data: bytes) -> list[tuple[RawRequestMessage, StreamReader]]:
    loop = asyncio.get_running_loop()
    messages, _, _ = HttpRequestParser(BaseProtocol(loop), loop, 2**16).feed_data(data)
    return messages


@pytest.mark.slow
@settings(max_examples=400)
@given(
    st.sampled_from([b"GET", b"POST", b"HEAD", b"BREW", b"get"]),
    st.lists(
        st.sampled_from([b"/", b"a", b"%20", b"?b=c", b"#", b"\x7f", b" ", b"\xc3\xa9", b"<", b'"', b"|"]), max_size=4
    ),
    st.sampled_from([b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.0", b"http/1.1", b"HTTP/1.1 "]),
    st.lists(st.sampled_from(LINES), max_size=4),
    st.sampled_from([b"\r\n", b"\r\n", b"\r\n", b"\n", b"\r"]),
    st.sampled_from([b"", b"hello", b"hello\r\n", b"hell", GET]),
)
def test_what_is_read_whole_is_what_aiohttp_reads(
    method: bytes, target: list[bytes], version: bytes, lines: list[bytes], end: bytes, body: bytes
) -> None:
    first = method + b" /" + b"".join(target) + b" " + version
    data = end.join([first, b"Host: x", *lines, b"", b""]) + body
    request = read(data)
    if request is None or len(request.body) != request.content_length:
        return
    [(message, content)] = asyncio.run(as_aiohttp_reads(data))
    assert content.is_eof()
    found = request.method, request.raw_path, request.keep_alive, request.body
    assert found == (message.method, message.path, not message.should_close, content.read_nowait())
    # Header order matters only among headers of the same name, and the stable sort preserves that order.
    here, there = (
        sorted([(name.lower(), value) for name, value in each.headers.items()], key=itemgetter(0))
        for each in (request, message)
    )
    assert here == there


@pytest.mark.parametrize("data", [GET, POST, POST[:-5], POST.replace(b"Host: x", b"Host: x\r\nConnection: close")])
def test_usual_requests_are_read_whole(data: bytes) -> None:
    assert read(data) is not None


def test_the_long_head_of_a_signed_request_is_read_whole_up_to_the_maximum_number_of_headers() -> None:
    signed = POST.replace(b"Host: x", b"Host: x\r\nAuthorization: AWS4-HMAC-SHA256 " + b"x" * 600)
    for fields, is_whole in ((FIELDS, True), (FIELDS + 1, False)):
        more = b"X: y\r\n" * (fields - 3)
        assert (read(signed.replace(b"Content-Length", more + b"Content-Length")) is not None) == is_whole


def test_heads_that_differ_only_in_headers_of_one_request_are_parsed_once() -> None:
    first, second = (
        read(POST.replace(b"Host: x", b"Host: x\r\nAuthorization: AWS4-HMAC-SHA256 " + signature * 600))
        for signature in (b"a", b"b")
    )
    assert first is not None
    assert second is not None
    assert first.repeated is second.repeated
    assert second.headers["Authorization"] == "AWS4-HMAC-SHA256 " + "b" * 600


@pytest.mark.parametrize("name", [b"Raftq-Worker", b"traceparent", b"Rq-Attempt", b"X-Anything"])
def test_workers_proxies_and_tracers_do_not_defeat_the_cache(name: bytes) -> None:
    first, second = (read(POST.replace(b"Host: x", b"Host: x\r\n%b: %d" % (name, value))) for value in (1, 2))
    assert first is not None
    assert second is not None
    assert first.repeated is second.repeated
    assert second.headers[name.decode()] == "2"


def test_the_cached_plan_depends_only_on_the_common_headers() -> None:
    request, headers = read(POST.replace(b"/q/jobs", b"/")), MagicMock()
    assert request is not None
    headers.get.side_effect, request.headers = request.headers.get, headers
    sqs.is_aws_request(request, ())
    plan_request(request, sqs.ROUTE, [])
    assert {"raftq-namespace"} < {call.args[0].lower() for call in headers.mock_calls} <= fast_parser.COMMON_HEADERS


async def test_requests_that_differ_only_in_their_token_are_judged_by_it(serve: Serve, connect: Connect) -> None:
    client = await guarded(serve)
    raw, good = await connect(client), bearer(client, "consume:*")["Authorization"]
    for more in (b"", b"X-Long: " + b"x" * 600 + b"\r\n"):
        for token, status in ((good, 200), (good[:-1] + "!", 401), (good, 200)):
            asked = GET.replace(b"Host: x\r\n", b"Host: x\r\nAuthorization: " + token.encode() + b"\r\n" + more)
            assert (await raw.ask(asked)).status == status


@pytest.mark.sweep
@pytest.mark.parametrize("padding", ["", "x" * 600], ids=["cached whole", "cached by line"])
async def test_no_cache_gives_a_request_the_rights_or_namespace_of_another(
    serve: Serve, connect: Connect, padding: str
) -> None:
    client = await guarded(serve)
    raw, replica = await connect(client), client.replica
    red = made(client, "produce:jobs", namespace="red")
    blue = bearer(client, "produce:jobs", namespace="blue", expires_ms=replica.clock_ms + 1000)
    anywhere, reader = bearer(client, "produce:jobs", namespace="*"), bearer(client, "read:jobs", namespace="red")

    async def enqueue(headers: dict[str, str]) -> str | int:
        """Return the queue that got the message, or the status of the refusal."""
        lines = "".join(f"\r\n{name}: {value}" for name, value in {**headers, "X-Padding": padding}.items())
        status = (await raw.ask(POST.replace(b"Host: x", b"Host: x" + lines.encode()))).status
        return replica.applied[-1].queue if status == 201 else status

    cases = [
        (header(red), "red/jobs"),
        (blue, "blue/jobs"),
        (anywhere, "default/jobs"),
        (anywhere | {"Raftq-Namespace": "red"}, "red/jobs"),
        (anywhere | {"RAFTQ-NAMESPACE": "blue"}, "blue/jobs"),
        (blue | {"Raftq-Namespace": "red"}, 403),
        (reader, 403),
        (header(red._replace(secret="A" * 43)), 401),
        ({}, 401),
    ]
    for pair in product(cases, repeat=2):
        assert [await enqueue(headers) for headers, _ in pair] == [expected for _, expected in pair]
    replica.apply(RevokeToken(red.id))
    assert [await enqueue(header(red)), await enqueue(blue)] == [401, "blue/jobs"]
    replica.clock_ms += 1000
    assert [await enqueue(blue), await enqueue(anywhere)] == [401, "default/jobs"]


async def test_a_body_may_come_behind_its_head_in_any_pieces(client: Client, connect: Connect) -> None:
    for cuts in ((-5,), (-5, -3), (-2,), (30,), (1, -1)):
        raw = await connect(client)
        pieces = [POST[start:end] for start, end in zip((0, *cuts), (*cuts, None), strict=True)]
        for piece in pieces:
            raw.writer.write(piece)
            await asyncio.sleep(0.001)
        assert (await raw.answer()).status == 201
        assert (await raw.ask(POST)).status == 201
    assert (await client("GET", "/v1/queues/jobs/stats")).json["ready"] == 10


async def test_a_body_that_does_not_come_is_408(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(read_seconds=0.05))
    raw = await connect(client)
    assert (await raw.ask(POST[:-1])).limit == "body_seconds_max"


async def test_responses_keep_the_order_of_requests_of_any_kind(client: Client, connect: Connect) -> None:
    raw = await connect(client)
    chunked = b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
    for data, statuses in ((GET, [200]), (POST + GET, [201, 200]), (chunked, [201]), (GET, [200]), (POST, [201])):
        raw.writer.write(data)
        assert [(await raw.answer()).status for _ in statuses] == statuses


async def test_an_idle_connection_is_closed(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(keepalive_seconds=0.1))
    raw = await connect(client)
    assert (await raw.ask(GET)).status == 200
    assert await raw.rest() == b""
    assert client.node.api.shared.counters.limit_hits == {"idle_seconds_max": 1}


async def test_a_node_that_stops_cuts_requests_off_and_closes_idle_connections(serve: Serve, connect: Connect) -> None:
    client = await serve()
    idle, working = await connect(client), await connect(client)
    assert (await idle.ask(GET)).status == 200
    client.replica.gate = asyncio.Event()
    working.writer.write(POST)
    await until(lambda: connection_of(client, working).task is not None)
    await client.node.api.stop()
    assert await idle.rest() == await working.rest() == b""
