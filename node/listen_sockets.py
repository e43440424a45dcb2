"""Binds listening sockets, and explains in one line why that failed."""

from __future__ import annotations

import errno
import socket

import msgspec

from raftq.node import addresses
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal


def bind(address: str, setting: str) -> socket.socket:
    """Return a socket bound to `address` that does not listen yet. Raises Fatal, which names `setting`."""
    host, port = addresses.split(address)
    try:
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        if addresses.is_loopback(address):
            # On most machines localhost is both ::1 and 127.0.0.1. Programs expect raftq at 127.0.0.1.
            candidates.sort(key=lambda candidate: candidate[0] != socket.AF_INET)
        family, *_, name = candidates[0]
        bound = socket.socket(family, socket.SOCK_STREAM)
        try:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(name)
        except OSError:
            bound.close()
            raise
    except OSError as error:
        raise listen_error(error, address, setting) from error
    return bound


def with_bound_port(config: Config, bound: socket.socket) -> Config:
    """Return the settings with the port that the system chose, if `api_listen` has port 0."""
    host, _, port = config.api_listen.rpartition(":")
    if int(port):
        return config
    return msgspec.structs.replace(config, api_listen=f"{host}:{bound.getsockname()[1]}")


def listen_error(error: OSError, address: str, setting: str) -> Fatal:
    """Return why the node cannot listen on `address`."""
    if error.errno == errno.EADDRINUSE:
        line = f"{address} is taken by another program: stop that, or set another {setting}"
        return Fatal(Exit.PORT_TAKEN, line)
    if error.errno == errno.EACCES:
        return Fatal(Exit.CONFIG, f"no permission to listen on {address}: set {setting} to a port above 1023")
    return Fatal(
        Exit.CONFIG, f"cannot listen on {address} ({error.strerror}): set {setting} to an address of this machine"
    )
