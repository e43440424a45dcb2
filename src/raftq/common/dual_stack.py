"""Makes the listen address `[::]` mean all addresses of the machine, for both ports of a node."""

import errno
import socket

HOST = "::"


def bind(port: int) -> socket.socket:
    """Return a bound socket for IPv4 and IPv6, or only for IPv4 if the kernel has no IPv6. Raises OSError."""
    try:
        bound = socket.socket(socket.AF_INET6, socket.SOCK_STREAM)
    except OSError as error:
        if error.errno not in (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT):
            raise
        bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # the default depends on the system
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(("", port))
    except OSError:
        bound.close()
        raise
    return bound


def unmapped(host: str) -> str:
    """Return the usual form of a client's address. A dual-stack socket reports 10.0.0.1 as ::ffff:10.0.0.1."""
    return host.removeprefix("::ffff:") if "." in host else host
