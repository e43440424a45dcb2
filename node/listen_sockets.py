"""Binds a node's listening sockets, and turns bind errors into one-line messages."""

import asyncio
import errno
import logging
import socket

import msgspec

from raftq.common import dual_stack
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses
from raftq.node.settings.config import Config

SETTINGS = ("api_listen", "peer_listen")
_POLL_SECONDS = 0.5
_POLLS_PER_WARNING = 120

_log = logging.getLogger("raftq.node")


def bind(address: str, setting: str) -> socket.socket:
    """Return a socket that is bound to `address` but not yet listening.

    Raises Fatal, with `setting` named in the message.
    """
    host, port = addresses.split(address)
    try:
        if host == dual_stack.HOST:
            return dual_stack.bind(port)
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        if addresses.is_loopback(address):
            # On most machines localhost resolves to both ::1 and 127.0.0.1. Prefer IPv4: clients expect raftq at
            # 127.0.0.1.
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


async def wait_for_addresses(config: Config, stop: asyncio.Future[str]) -> None:
    """Wait until the machine has both listen addresses, or until `stop`. DHCP, a VPN or DNS may be late at boot."""
    for setting in SETTINGS:
        address = getattr(config, setting)
        polls = 0
        while not stop.done() and (reason := why_missing(address)):
            if polls % _POLLS_PER_WARNING == 0:
                line = "waiting until this machine has the address %s (%s): if the address is wrong, correct %s"
                _log.warning(line, address, reason, setting)
            polls += 1
            await asyncio.wait([stop], timeout=_POLL_SECONDS)


def why_missing(address: str) -> str:
    """Return why the host of `address` is not an address of this machine, or "". A taken port is no such reason."""
    try:
        bind(f"{address.rpartition(':')[0]}:0", "").close()
    except Fatal as failure:
        error = failure.__cause__
        if isinstance(error, socket.gaierror) or (isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL):
            return str(error.strerror)
    return ""


def with_bound_port(config: Config, bound: socket.socket) -> Config:
    """If `api_listen` has port 0, return the settings with the port that the OS chose.

    Otherwise return them unchanged.
    """
    host, _, port = config.api_listen.rpartition(":")
    if int(port):
        return config
    return msgspec.structs.replace(config, api_listen=f"{host}:{bound.getsockname()[1]}")


def listen_error(error: OSError, address: str, setting: str) -> Fatal:
    """Convert an error from binding `address` to a Fatal that says how to fix it."""
    if error.errno == errno.EADDRINUSE:
        line = f"{address} is taken by another program: stop that, or set another {setting}"
        return Fatal(Exit.PORT_TAKEN, line)
    if error.errno == errno.EACCES:
        return Fatal(Exit.CONFIG, f"no permission to listen on {address}: set {setting} to a port above 1023")
    return Fatal(
        Exit.CONFIG, f"cannot listen on {address} ({error.strerror}): set {setting} to an address of this machine"
    )
