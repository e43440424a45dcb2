"""The listen address `[::]` serves IPv4 and IPv6."""

import errno
import socket

import pytest

from raftq import Client
from raftq.common import dual_stack
from raftq.common.free_ports import free_port_range
from raftq.node import listen_sockets
from raftq.testing import Server


def loopback_addresses() -> list[str]:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return ["127.0.0.1"]
    return ["127.0.0.1", "::1"]


@pytest.mark.slow
def test_both_ports_of_a_node_serve_both_families_and_the_log_has_plain_addresses() -> None:
    port = free_port_range(1, 1000)
    flags = f"--api-listen=[::]:{port}", f"--peer-listen=[::]:{port + 1000}", f"--peer-address=127.0.0.1:{port + 1000}"
    with Server(*flags, f"--api-url=http://127.0.0.1:{port}", "--insecure") as server, Client(server.url) as client:
        for host in loopback_addresses():
            socket.create_connection((host, port)).close()
            socket.create_connection((host, port + 1000)).close()
        client.queue("jobs").define()
        server.stop(60)
        log = (server.folder / "log").read_text()
    assert '"remote": "127.0.0.1"' in log
    assert "::ffff:" not in log


def test_a_kernel_without_ipv6_gets_an_ipv4_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.socket

    def only_ipv4(family: int, kind: int) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return real(family, kind)

    monkeypatch.setattr(socket, "socket", only_ipv4)
    with listen_sockets.bind("[::]:0", "api_listen") as bound:
        assert bound.family == socket.AF_INET


def test_only_an_ipv4_address_loses_its_prefix() -> None:
    assert [dual_stack.unmapped(host) for host in ("::ffff:10.0.0.1", "::ffff:1")] == ["10.0.0.1", "::ffff:1"]
