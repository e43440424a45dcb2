"""Finds free ports of 127.0.0.1 for the nodes of tests, benchmarks and chaos runs."""

import os
import random
import socket
import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

_HOST = "127.0.0.1"
#: Candidate ports. They and the peer ports, which are up to 1,000 higher, lie below the range from which the OS picks
#: ports for outgoing connections. So no such connection takes the port of a node while the node restarts.
_RANGE = range(10_000, 31_000)
_TRIES = 10_000
#: Not the global `random`: Hypothesis seeds that identically in every process, so parallel tests would choose the same
#: ports.
_random = random.SystemRandom()


class Reservation:
    """UDP sockets that stop other processes from choosing a port whose node has not started yet, or is down."""

    def __init__(self, sockets: ExitStack) -> None:
        weakref.finalize(self, sockets.close)


_recent: deque[Reservation] = deque(maxlen=60)
_holders: list[list[Reservation]] = []


@contextmanager
def held_reservations() -> Iterator[list[Reservation]]:
    """Keep the ports that are chosen in the block reserved, for as long as the yielded list exists."""
    _holders.append([])
    try:
        yield _holders[-1]
    finally:
        _holders.pop()


def free_port() -> int:
    return free_port_range(1, 0)


def free_port_range(size: int, peer_offset: int) -> int:
    """Return the first of `size` consecutive free API ports.

    The ports that are `peer_offset` higher are free too. Raises OSError if there is no such range.
    """
    last_error = None
    for _ in range(_TRIES):
        first = _random.choice(_RANGE)
        with ExitStack() as reserved:
            try:
                for port in {port + offset for port in range(first, first + size) for offset in (0, peer_offset)}:
                    with socket.socket(type=socket.SOCK_DGRAM) as lock, socket.socket() as probe:
                        lock.bind((_HOST, port))
                        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                        probe.bind((_HOST, port))
                        reserved.callback(os.close, lock.detach())
            except OSError as error:
                last_error = error
                continue
            reservation = Reservation(reserved.pop_all())
            for holder in (_recent, *_holders):
                holder.append(reservation)
            return first
    raise OSError(f"found no {size} free ports in a row on {_HOST} in {_TRIES:,} attempts") from last_error
