"""Parses peer addresses, `host:port` or `[v6]:port`, and connects to them."""

import asyncio
import ipaddress
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

#: The DNS lookups that are running, by host name.
_lookups: dict[str, Future[list[str]]] = {}


def parse(address: str) -> tuple[str, int]:
    """Return host and port. Raises ValueError."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_dialable(address: str) -> bool:
    try:
        host, port = parse(address)
    except ValueError:
        return False
    return bool(host) and 0 < port < 65536


def origin(host: str) -> str:
    """Return the key under which connections from `host` are counted for the connection limit.

    For IPv6 the key is the /64 network, because one machine has at least that many addresses.
    """
    if ":" not in host or host.startswith("::ffff:"):
        return host
    return str(ipaddress.IPv6Network((host.partition("%")[0], 64), strict=False))


def with_ip(address: str, peername: tuple[Any, ...] | None) -> str:
    """Return `address` with the IP address to which a socket is connected in place of its host."""
    if not peername:  # the connection is already lost
        return address
    ip = peername[0]
    port = parse(address)[1]
    if ":" not in ip:
        return f"{ip}:{port}"
    return f"[{ip}%{peername[3]}]:{port}" if peername[3] and "%" not in ip else f"[{ip}]:{port}"


def is_dns_failure(address: str, error: Exception) -> bool:
    """Return whether `connect` failed or timed out because DNS is down. An unknown name is a valid response."""
    if isinstance(error, socket.gaierror):
        return error.errno in (socket.EAI_AGAIN, socket.EAI_FAIL)
    return isinstance(error, TimeoutError) and parse(address)[0] in _lookups


async def connect(protocol: asyncio.Protocol, address: str) -> None:
    """Resolve `address` and connect to the first IP address that accepts. Raises OSError, and ValueError for an invalid
    address.
    """
    loop = asyncio.get_running_loop()
    host, port = parse(address)
    candidates = await resolve(host)
    for attempt, candidate in enumerate(candidates, 1):
        try:
            await loop.create_connection(lambda: protocol, candidate, port)
            return
        except OSError:
            if attempt == len(candidates):
                raise


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of `host`. Raises OSError, and ValueError for an invalid name.

    Each name is looked up in a thread of its own. uvloop runs only two lookups at a time, and cannot cancel them, so
    hanging lookups for nodes that are down would keep a node from reaching the others. A caller joins a running lookup
    of the same name, which limits the number of threads.
    """
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    lookup = _lookups.get(host)
    if lookup is None:
        lookup = _lookups[host] = Future()
        lookup.set_running_or_notify_cancel()  # a caller that gives up must not cancel it for the others
        try:
            threading.Thread(target=_look_up, args=(host, lookup), name="dns", daemon=True).start()
        except RuntimeError as error:
            del _lookups[host]
            raise OSError(f"cannot look up {host}: {error}") from error
    return await asyncio.wrap_future(lookup)


def _look_up(host: str, lookup: Future[list[str]]) -> None:
    try:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        finally:
            del _lookups[host]
    except (OSError, ValueError) as error:
        lookup.set_exception(error)
    else:
        lookup.set_result([str(sockaddr[0]) for *_, sockaddr in found])
