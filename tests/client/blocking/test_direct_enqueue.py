"""A blocking enqueue is sent by the calling thread, and behaves as if the event loop had sent it."""

import asyncio
import itertools
import re
import signal
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial, wraps
from urllib.parse import urlsplit

import aiohttp
import pytest
from msgspec import structs
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftq import Batching, NewMessage, OutcomeUnknown, RaftqError, Unavailable
from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection import direct_attempt
from raftq.client.connection.http import plain_http
from raftq.client.connection.http.direct_connection import DirectConnection
from raftq.client.connection.request_retries import RequestSender
from raftq.common.tls_trust import create_context
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.local.polling import wait_until
from raftq.testing import Recorder
from tests.client.blocking.direct_enqueue_helpers import http_response, running_site
from tests.client.fake_nodes import IMPATIENT
from tests.support.direct_enqueues import idle_connections
from tests.support.waiting import until


@pytest.fixture
def site(monkeypatch):
    with running_site(monkeypatch) as site:
        yield site


@pytest.fixture
def secure_site(monkeypatch, tmp_path):
    authority = CertificateAuthority(tmp_path / "authority")
    authority.issue("n1", [])
    served = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(authority.certificate_path("n1"), authority.key_path("n1"))
    with running_site(monkeypatch, served) as site:
        site.ca_file = authority.certificate
        yield site


def attempt_ids(site):
    return [re.search(rb"Rq-Attempt: \d+-(\w+)-(\d+)", request).groups() for request in site.requests]


def connection_of(client):
    [connection] = idle_connections(client._wrapped._transport)
    return connection


def test_a_plain_success_does_not_wake_the_event_loop(site, monkeypatch):
    queue = site.connect().queue("jobs")
    bodies = ["ada", b"\xff", {"text": "x" * 20_000}]
    with monkeypatch.context() as patch:
        patch.delattr(BackgroundLoop, "call_soon")
        ids = [queue.enqueue(body, dedup_id=str(number)).id for number, body in enumerate(bodies)]
        assert queue.enqueue("again", dedup_id="0").duplicate
    assert [(message.id, message.body) for message in site.stored()] == list(zip(ids, bodies, strict=True))


def test_the_event_loop_reads_a_slow_response_and_returns_the_connection(site, monkeypatch):
    queue = site.connect().queue("jobs")
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 0)
    for number in range(3):
        queue.enqueue(number)
    assert (site.bodies(), len(site.requests), len(site.direct)) == ([0, 1, 2], 3, 3)


def test_the_event_loop_continues_a_response_that_the_caller_has_begun_to_read(site, monkeypatch):
    queue = site.connect().queue("jobs")
    recv = socket.socket.recv
    caller = threading.get_ident()

    def read_the_start(connected, size):
        if threading.get_ident() != caller:
            return recv(connected, size)
        start = recv(connected, 30)  # this raises while the connection is idle
        monkeypatch.setattr(DirectConnection, "awaits_response", False)
        return start

    with monkeypatch.context() as short_reads:
        short_reads.setattr(socket.socket, "recv", read_the_start)
        queue.enqueue("ada")
    assert (site.bodies(), len(site.requests), len(site.direct)) == (["ada"], 1, 1)


def test_the_event_loop_sends_what_the_socket_did_not_take(site, monkeypatch):
    queue = site.connect().queue("jobs")
    send = socket.socket.send
    monkeypatch.setattr(socket.socket, "send", lambda connected, data: send(connected, data[:100]))
    queue.enqueue("ada")
    assert (site.bodies(), len(site.requests), len(site.direct)) == (["ada"], 1, 1)


@pytest.mark.sweep
def test_the_retry_of_a_lost_response_revokes_the_direct_attempt(site):
    async def lose(forward):
        await forward()

    site.script.append(lose)
    site.connect().queue("jobs").enqueue("ada")
    first, second = attempt_ids(site)
    assert (site.bodies(), len(site.direct), second) == (["ada"], 1, (first[0], b"1"))


def test_a_silent_node_ends_in_an_unknown_outcome_which_the_next_enqueue_revokes(site, monkeypatch):
    client = site.connect()
    site.script.extend([lambda _: asyncio.Event().wait()] * 100)
    with monkeypatch.context() as patch:
        patch.setattr(direct_attempt, "WAIT_SECONDS", 0.001)
        patch.setattr(client._wrapped._producer, "_timeout_seconds", 0.001)
        with pytest.raises(OutcomeUnknown):
            client.queue("jobs").enqueue("ada")
    wait_until(lambda: site.requests, 90, "the request")
    site.script.clear()
    client.queue("jobs").enqueue("bob")
    first, second = attempt_ids(site)
    assert (site.bodies(), len(site.direct), second) == (["bob"], 1, (first[0], b"1"))


FOREIGN_RESPONSES = {
    "welcome page": http_response(200, b"<html>Welcome</html>"),
    "empty success": http_response(201),
    "bad request": http_response(400, b"Bad Request"),
    "request timeout": http_response(408, b"Request Time-out"),
    "no route": http_response(404, b'{"message": "no route"}'),
    "bad gateway": http_response(502, b"Bad Gateway"),
    "login page": http_response(302, header="Location: /login"),
    "chunks": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    "not HTTP": b"hello world\r\n\r\n",
    "nothing": None,
}


@pytest.mark.sweep
@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("name", FOREIGN_RESPONSES)
def test_a_foreign_response_has_the_same_outcome_as_in_the_event_loop(site, monkeypatch, name, is_forwarded):
    async def respond(forward):
        if is_forwarded:
            await forward()
        return FOREIGN_RESPONSES[name]

    def outcome(client):
        site.script.append(respond)
        try:
            client.queue("jobs").enqueue("ada")
        except RaftqError as error:
            return repr(error), site.bodies()
        assert site.bodies() == ["ada"]
        return None

    clients = [site.connect(), site.connect()]
    direct = outcome(clients[0])
    assert len(site.direct) == 1
    monkeypatch.setattr(RequestSender, "take_direct", lambda *_: None)
    assert outcome(clients[1]) == direct


def test_after_a_cookie_aiohttp_sends_the_enqueues(site):
    async def set_cookie(forward):
        return (await forward()).replace(b"\r\n", b"\r\nSet-Cookie: node=1\r\n", 1)

    queue = site.connect().queue("jobs")
    site.script.append(set_cookie)
    for number in range(3):
        queue.enqueue(number)
    assert (site.bodies(), len(site.direct)) == ([0, 1, 2], 1)


def test_a_connection_that_the_proxy_has_closed_is_replaced(site):
    client = site.connect()
    site.loop.call(site.disconnect())
    assert connection_of(client).wait_for_data(90)
    client.queue("jobs").enqueue("ada")
    assert (site.bodies(), site.direct) == (["ada"], [])
    site.connect(client)


def test_the_calling_thread_and_the_event_loop_share_one_connection(site):
    client = site.connect()
    connection = connection_of(client)
    client.enqueue("jobs", [NewMessage(body="ada")])
    client.queue("jobs").enqueue("bob")
    assert (connection_of(client), len(site.direct)) == (connection, 1)
    assert not any(b"Accept-Encoding" in request for request in site.requests), "aiohttp has sent a request"


def test_a_client_opens_no_connection_without_a_request(site):
    client = site.client()
    for _ in range(3):
        client.queue("jobs").enqueue("ada")
        wait_until(lambda: site.unused_connections == 0, 90, "a request on each connection")


def test_an_idle_connection_is_not_used(site, monkeypatch):
    queue = site.connect().queue("jobs")
    monkeypatch.setattr(plain_http, "IDLE_SECONDS_MAX", 0)
    for number in range(3):
        queue.enqueue(number)
    assert len(site.direct) == 1


@pytest.mark.parametrize("action", ["enqueue", "close"])
def test_another_thread_waits_for_the_retries_of_a_direct_enqueue(site, action):
    client = site.connect()

    async def fail_after_adoption(_forward):
        await until(lambda: not client._wrapped._producer._direct_calls)
        return http_response(502)

    site.script.append(fail_after_adoption)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(client.queue("jobs").enqueue, "ada")
        wait_until(lambda: site.requests, 90, "the request")
        if action == "close":
            client.close()
            assert site.bodies() == ["ada"]
        else:
            client.queue("jobs").enqueue("bob")
            assert site.bodies() == ["ada", "bob"]
        assert first.result().id
    assert len(site.direct) == 1


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_signal_handler_enqueues_behind_the_call_that_it_interrupts(site, monkeypatch, in_thread):
    queue = site.connect().queue("jobs")
    is_handling = threading.Event()
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 0.1)

    def enqueue_two():
        queue.enqueue("bob")
        queue.enqueue("eve")

    def handler(*_):
        is_handling.set()
        if in_thread:
            monkeypatch.setattr(direct_attempt, "HANDOVER_SECONDS", 0.001)
            with ThreadPoolExecutor() as threads:
                threads.submit(enqueue_two).result()
        else:
            enqueue_two()

    async def interrupt(forward):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        await until(is_handling.is_set)
        return await forward()

    site.script.append(interrupt)
    earlier = signal.signal(signal.SIGUSR1, handler)
    try:
        first = queue.enqueue("ada")
    finally:
        signal.signal(signal.SIGUSR1, earlier)
    stored = site.stored()
    assert ([message.body for message in stored], stored[0].id) == (["ada", "bob", "eve"], first.id)


def call_with_interruption(call, position, interrupt):
    """Call `interrupt` before one line of the direct path, as a signal handler can."""
    lines = itertools.count()

    def on_event(frame, event, _argument):
        if not re.search(r"/(direct_\w+|plain_http|producer)\.py", frame.f_code.co_filename):
            return None
        if event == "line" and next(lines) == position:
            interrupt()
        return on_event

    earlier = sys.gettrace()
    sys.settrace(on_event)
    try:
        return call()
    finally:
        sys.settrace(earlier)


@pytest.mark.slow
@pytest.mark.parametrize("wait_seconds", [0.1, 0], ids=["prompt", "adopted"])
@pytest.mark.parametrize("step", [11, pytest.param(1, marks=pytest.mark.extended)])
@pytest.mark.parametrize("action", ["Ctrl-C", "alarm", "enqueue", "close"])
def test_an_interruption_at_any_line_loses_and_repeats_nothing(site, monkeypatch, action, step, wait_seconds):
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", wait_seconds)
    errors = {"Ctrl-C": KeyboardInterrupt, "alarm": TimeoutError}
    interrupted = []

    def interrupt():
        interrupted.append(position)
        if action in errors:
            raise errors[action]
        if action == "close":
            client.close()
        else:
            client.queue("jobs").enqueue("inner")

    for position in itertools.count(step=step):
        with site.connect() as client:
            enqueued = None
            with suppress(errors.get(action, RuntimeError)):
                enqueued = call_with_interruption(partial(client.queue("jobs").enqueue, "outer"), position, interrupt)
            if position not in interrupted:
                break
            if action != "close":
                client.queue("jobs").enqueue("later")
        bodies = site.bodies()
        if action == "close":
            assert bodies == (["outer"] if enqueued else []), position
        elif action == "enqueue":
            assert enqueued, position
            assert bodies in (["outer", "inner", "later"], ["inner", "outer", "later"]), position
        else:
            assert not enqueued, position
            assert bodies in (["outer", "later"], ["later"]), position
    assert position > 80


def test_the_message_carries_the_callers_trace_in_one_span(site, monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    queue = site.connect().queue("jobs")
    with trace.get_tracer("web").start_as_current_span("request"):
        queue.enqueue("ada")
    send, request = exporter.get_finished_spans()
    assert (send.name, send.parent.span_id, len(site.direct)) == ("send jobs", request.context.span_id, 1)
    assert f"{send.context.span_id:016x}" in site.stored()[0].attributes["traceparent"]


def test_a_library_that_patches_aiohttp_later_sees_each_enqueue(site, monkeypatch):
    queue = site.connect().queue("jobs")
    request = aiohttp.ClientSession._request
    monkeypatch.setattr(aiohttp.ClientSession, "_request", wraps(request)(lambda *a, **k: request(*a, **k)))
    queue.enqueue("ada")
    assert site.direct == []


def test_a_recorder_keeps_the_messages_of_a_connected_client_from_the_cluster(site):
    queue = site.connect().queue("jobs")
    with Recorder():
        queue.enqueue("ada")
    assert site.requests == []


def test_a_body_that_is_large_or_needs_conversion_goes_through_the_event_loop(site):
    queue = site.connect().queue("jobs")
    queue.enqueue(2**70)
    queue.enqueue("x" * 100_000)
    with pytest.raises(TypeError, match="a body cannot contain object"):
        queue.enqueue(object())
    queue.enqueue("ada")
    assert (len(site.requests), len(site.direct)) == (3, 1)


class Reversing:
    def encode(self, data):
        return data[::-1]

    decode = encode


@pytest.mark.sweep
@pytest.mark.parametrize(
    "options",
    [
        {"codec": Reversing()},
        {"batching": Batching(linger_seconds=0.001)},
        {"patience": structs.replace(IMPATIENT, timeout_seconds=0)},
    ],
    ids=["codec", "linger", "single attempt"],
)
def test_some_options_need_the_event_loop(site, options):
    queue = site.client(**options).queue("jobs")
    for number in range(20):
        queue.enqueue(number)
    assert site.direct == []


def test_a_changed_ca_file_applies_to_the_next_enqueue(secure_site, tmp_path):
    site = secure_site
    queue = site.connect(site.client(ca_file=site.ca_file)).queue("jobs")
    queue.enqueue("a" * 40_000)
    site.ca_file.write_bytes(CertificateAuthority(tmp_path / "other").certificate.read_bytes())
    with pytest.raises(Unavailable, match="is not trusted"):
        queue.enqueue("bob")
    assert (site.bodies(), len(site.direct)) == (["a" * 40_000], 1)


@pytest.mark.parametrize("wrong", ["host", "authority"])
async def test_the_connection_verifies_the_certificate(secure_site, tmp_path, wrong):
    url = secure_site.url
    ca_file = secure_site.ca_file
    if wrong == "host":
        url = url.replace("127.0.0.1", "other.invalid")
    else:
        ca_file = CertificateAuthority(tmp_path / "other").certificate
    with socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))) as connected:
        connected.setblocking(False)
        with pytest.raises(ssl.SSLCertVerificationError):
            await DirectConnection(create_context(ca_file), connected).set_up(urlsplit(url).hostname)
