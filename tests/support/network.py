"""Hooks that give each test process a network namespace with only a loopback interface, where the system allows it.

Other people's programs have default addresses, and AWS's tools can ignore a local endpoint. A namespace belongs to a
thread, and new threads and processes inherit it.
"""

import fcntl
import os
import socket
import struct
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_CURRENT = Path("/proc/thread-self/ns/net")
#: These tests install packages throughout, or reach containers through the host's network.
_ON_HOST_NETWORK = ("tests/docker/", "tests/drill/", "tests/platforms/test_wheels.py", "tests/release/test_build.py")

#: A file descriptor of the namespace that this process has left.
_host = None


def is_isolated():
    return _host is not None


@contextmanager
def host_network():
    """Let the programs that start in the block download packages."""
    if not is_isolated():
        yield
        return
    with _CURRENT.open("rb") as previous:
        _enter(_host)
        try:
            yield
        finally:
            _enter(previous.fileno())


def _enter(namespace):
    os.setns(namespace, os.CLONE_NEWNET)


def pytest_sessionstart(session):
    global _host
    only_starts_workers = session.config.pluginmanager.has_plugin("dsession")
    if sys.platform != "linux" or only_starts_workers or is_isolated():
        return
    try:
        with _CURRENT.open("rb") as host:
            _enter(host.fileno())  # fails without the right to return
            os.unshare(os.CLONE_NEWNET)
            _host = os.dup(host.fileno())
    except OSError:
        return
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with host_network() if item.nodeid.startswith(_ON_HOST_NETWORK) else nullcontext():
        return (yield)
