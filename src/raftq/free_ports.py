"""Finds free ports of 127.0.0.1 for the nodes of tests, benchmarks and chaos runs."""

from __future__ import annotations

import os
import random
import socket
from collections import deque
from contextlib import ExitStack

_HOST = "127.0.0.1"
#: Even the peer ports, which are up to 1,000 higher, are below the ports that the system uses for outgoing connections.
#: So no other program takes the port of a node that restarts.
_RANGE = range(10_000, 31_000)
_TRIES = 10_000
#: Not `random` itself: Hypothesis sets its seed, which is the same in every process.
_random = random.SystemRandom()
#: UDP sockets with the numbers of the last ports that were returned. They keep other processes from choosing a port
#: whose node has not started yet, or is down.
_reserved: deque[ExitStack] = deque(maxlen=60)


def free_port() -> int:
    return free_port_range(1, 0)


def free_port_range(size: int, peer_offset: int) -> int:
    """Return the first of `size` free API ports in a row. The ports that are `peer_ports` higher are free, too. Raises
    OSError if there are none."""
    last_error = None
    for _ in range(_TRIES):
        first = _random.choice(_RANGE)
        with ExitStack() as reserved:
            try:
                for port in {port + offset for port in range(first, first + size) for offset in (0, peer_offset)}:
                    with socket.socket(type=socket.SOCK_DGRAM) as reservation, socket.socket() as probe:
                        reservation.bind((_HOST, port))
                        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                        probe.bind((_HOST, port))
                        reserved.callback(os.close, reservation.detach())
            except OSError as error:
                last_error = error
                continue
            if len(_reserved) == _reserved.maxlen:
                _reserved[0].close()
            _reserved.append(reserved.pop_all())
            return first
    raise OSError(f"found no {size} free ports in a row on {_HOST} in {_TRIES:,} attempts") from last_error
