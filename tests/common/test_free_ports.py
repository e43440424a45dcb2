import socket
import subprocess
import sys
from itertools import count
from types import SimpleNamespace

import pytest

from raftq.common import free_ports
from raftq.common.free_ports import free_port, free_port_range

FROM = 21_100


def test_a_port_is_given_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two nodes of a cluster were given one, and the second did not start."""
    monkeypatch.setattr(free_ports, "_RANGE", range(FROM - 40, FROM))
    assert len({free_port() for _ in range(30)}) == 30


@pytest.mark.sweep
def test_two_processes_are_not_given_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two tests at once drew overlapping ports before the nodes of either listened."""
    monkeypatch.setattr(free_ports, "_RANGE", range(FROM, FROM + 60))
    draws = f"""
from raftq.common import free_ports
free_ports._RANGE = range({FROM}, {FROM + 60})
print(*(free_ports.free_port_range(2, 100) for _ in range(5)))"""
    mine = {free_port_range(2, 100) + up for _ in range(5) for up in (0, 1)}
    drawn = subprocess.run([sys.executable, "-c", draws], capture_output=True, check=True).stdout
    others = {int(first) + up for first in drawn.split() for up in (0, 1)}
    assert len(mine) == len(others) == 10
    assert not mine & others


def test_a_port_that_somebody_listens_on_is_not_given(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listens:
        port = listens.getsockname()[1]
        tried = count(port)
        monkeypatch.setattr(free_ports, "_random", SimpleNamespace(choice=lambda _: next(tried)))
        assert free_port() > port


@pytest.mark.sweep
def test_that_none_is_free_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    """As where a process may open no more files: it would look for ever."""
    port = free_port()
    monkeypatch.setattr(free_ports, "_RANGE", range(port, port + 1))
    with pytest.raises(OSError, match="found no 1 free ports in a row"):
        free_port()


@pytest.fixture(scope="session")
def shared_port() -> int:
    return free_port()


@pytest.mark.parametrize("_run", range(2))
def test_a_port_stays_reserved_as_long_as_its_test_or_fixture(shared_port: int, _run: int) -> None:
    own_port, *_ = (free_port() for _ in range(100))
    for port in (own_port, shared_port):
        with socket.socket(type=socket.SOCK_DGRAM) as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
