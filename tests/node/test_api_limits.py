"""The API's limits on a real node: the settings apply, and the node keeps serving when clients use all they may."""

import functools
import json
import resource
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from raftq.bench import system_stats
from raftq.node import startup_checks
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.node.settings.config_sources import load
from tests.node.conftest import Node, Settings

Start = Callable[..., Node]
NEEDED = {"node_id": "n1", "cluster_id": "c1", "data": "/data"}
FILES = 600


def connect(settings: Settings) -> socket.socket:
    host, port = settings["api-listen"].split(":")
    return socket.create_connection((host, int(port)), timeout=60)


@contextmanager
def crowd(settings: Settings, count: int) -> Iterator[list[socket.socket]]:
    with ExitStack() as stack:
        yield [stack.enter_context(connect(settings)) for _ in range(count)]


def metric(settings: Settings, name: str) -> float:
    return system_stats.metric(http_probe.request("GET", f"{settings.url}/metrics").text, name)


@pytest.mark.slow
def test_a_node_with_few_files_serves_on_when_it_is_full(start: Start, settings: Settings) -> None:
    few = functools.partial(resource.setrlimit, resource.RLIMIT_NOFILE, (256, FILES))
    node = start(settings.but(head_seconds_max="600").flags, preexec_fn=few)  # the crowd says nothing, and stays
    node.wait_ready()
    room = startup_checks.connection_limit(load(NEEDED, {}), FILES)
    assert metric(settings, "raftq_connections_limit") == room
    with connect(settings) as first:
        request = b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi"
        first.sendall(request)
        assert first.recv(65536).startswith(b"HTTP/1.1 201 ")
        # More than it has files: the last are refused before they say anything.
        with crowd(settings, room - 1):
            assert http_probe.request("GET", f"{settings.url}/readyz").status == 200
            assert http_probe.request("GET", f"{settings.url}/v1/queues").status == 503
            with crowd(settings, FILES) as others:
                assert others[-1].recv(65536).startswith(b"HTTP/1.1 503 ")
                first.sendall(request)
                assert first.recv(65536).startswith(b"HTTP/1.1 201 ")
        wait_until(
            lambda: http_probe.request("GET", f"{settings.url}/v1/queues").status == 200, 90, "there is room again"
        )
        wait_until(lambda: metric(settings, "raftq_connections") == 2, 90, "the crowd has gone")
        assert metric(settings, "raftq_limits_met_total") > FILES / 2
    node.process.terminate()
    code, said = node.end()
    assert code == 0
    assert not [line for line in said if "Too many open files" in line]


def answered(settings: Settings, request: bytes) -> bytes:
    """The answer on a connection that the node closes then. On a busy machine `request` may come too late for
    `head_seconds_max`: the node closes the connection without an answer, or answers 408, and it is sent again."""

    def answer() -> bytes | None:
        with connect(settings) as one:
            try:
                one.sendall(request)
                said = one.recv(65536)
                assert one.recv(1) == b""
            except ConnectionError:
                return None
        return None if said[9:12] in (b"", b"408") else said

    return wait_until(answer, 90, "an answer")


@pytest.mark.slow
def test_the_settings_of_the_limits_apply(start: Start, settings: Settings) -> None:
    given = settings.but(head_seconds_max="0.2", fields_max="20", target_bytes_max="600", idle_seconds_max="0.2")
    node = start(given.flags)
    node.wait_ready()
    with connect(settings) as silent:
        assert silent.recv(1) == b""
    for request, status in (
        (b"GET /" + b"a" * 600 + b" HTTP/1.1\r\nHost: x\r\n\r\n", b"414"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n" + b"A: b\r\n" * 20 + b"\r\n", b"431"),
    ):
        assert answered(settings, request)[9:12] == status
    assert answered(settings, b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    ("files_max", "connections"),
    [(65_536, 20_000), (20_336, 20_000), (20_000, 19_680), (1_024, 704), (64, 8)],
)
def test_connections_leave_open_files_for_other_uses(files_max: int, connections: int) -> None:
    assert startup_checks.connection_limit(load(NEEDED, {}), files_max) == connections


@pytest.mark.slow
def test_a_node_leases_many_messages_with_the_sizes_of_its_settings(start: Start, settings: Settings) -> None:
    node = start(settings.but(body_bytes_max="100KiB").flags)
    node.wait_ready()
    queue = f"{settings.url}/v1/queues/jobs"
    http_probe.request("POST", f"{queue}/messages", json.dumps({"messages": [{"body": "x" * 600}] * 200}))
    assert len(http_probe.request("POST", f"{queue}/lease", '{"max": 50}').json()["messages"]) == 50
