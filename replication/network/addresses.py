"""Parses peer addresses, `host:port` or `[v6]:port`, and connects to them."""

from __future__ import annotations

import asyncio
import ipaddress
import socket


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


async def connect(protocol: asyncio.Protocol, address: str) -> None:
    """Resolve `address` and connect to the first IP address that accepts. Raises OSError, and ValueError for an invalid
    address.

    The name is resolved here because, if a DNS lookup started by uvloop's `create_connection` is cancelled, it later
    fails with an error that no caller sees.
    """
    loop = asyncio.get_running_loop()
    host, port = parse(address)
    candidates = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for attempt, (*_, sockaddr) in enumerate(candidates, 1):
        try:
            await loop.create_connection(lambda: protocol, *sockaddr[:2])
            return
        except OSError:
            if attempt == len(candidates):
                raise
