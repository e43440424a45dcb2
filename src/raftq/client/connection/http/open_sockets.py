"""Closes the sockets that aiohttp has forgotten, and the sockets that a forked child has inherited.

When a request is cancelled, as the node lookup is when a client closes, aiohttp starts a TLS shutdown and drops the
connection from its pool. The socket stays open until the node responds, and the event loop may have ended by then.
"""

import asyncio
import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING
from weakref import WeakSet

from raftq.common import tcp_keepalive

if TYPE_CHECKING:
    from aiohttp import AddrInfoType

#: The event loop needs a few iterations to notice the end of a connection, and to close its socket.
_LOOP_ITERATIONS_MAX = 20

_sockets_of_process: WeakSet[socket.socket] = WeakSet()
#: The open copies of these sockets' descriptors. Remove a copy before you close it.
copied_descriptors: set[int] = set()


def _drop_inherited_sockets() -> None:
    """Otherwise a node would not notice the parent's death, and would lease messages to its long polls and streams.

    Each descriptor is replaced instead of closed, because the inherited event loop still refers to its number.
    """
    descriptors = {each.fileno() for each in _sockets_of_process} - {-1}
    descriptors |= copied_descriptors
    _sockets_of_process.clear()
    copied_descriptors.clear()
    if descriptors:
        with suppress(OSError), socket.socket() as unconnected:
            for descriptor in descriptors:
                os.dup2(unconnected.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):  # missing on Windows, which has no fork
    os.register_at_fork(after_in_child=_drop_inherited_sockets)


class OpenSockets:
    def __init__(self) -> None:
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._pid = os.getpid()

    def create(self, address: AddrInfoType) -> socket.socket:
        """The `socket_factory` for aiohttp."""
        self._sockets.add(created := socket.socket(*address[:3]))
        _sockets_of_process.add(created)
        tcp_keepalive.enable(created)
        return created

    async def close(self) -> None:
        """End the connections without waiting for the network. The event loop owns the sockets, and closes them."""
        if self._pid != os.getpid():  # a shutdown in a forked child would end its parent's connections
            return
        for each in self._sockets:
            with suppress(OSError):  # closed already, or not connected
                each.shutdown(socket.SHUT_RDWR)
        for _ in range(_LOOP_ITERATIONS_MAX):
            if all(each.fileno() == -1 for each in self._sockets):
                return
            await asyncio.sleep(0)
