"""Enables TCP keepalive, so that a firewall or NAT does not forget an idle connection, and a dead one is closed."""

import socket
from contextlib import suppress


def enable(connection: socket.socket, *, idle_seconds: int = 15, interval_seconds: int = 5, probes: int = 9) -> None:
    """Probe after `idle_seconds` of silence. With the defaults, a connection without any response closes in a minute.

    The kernel of the other end responds, so this works with every release, and with a process that is busy.
    """
    idle_option = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the name on macOS
    with suppress(OSError, AttributeError):  # a system without these options must still connect
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in ((idle_option, idle_seconds), ("TCP_KEEPINTVL", interval_seconds), ("TCP_KEEPCNT", probes)):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
