"""Closes the sockets that aiohttp has forgotten.

When a request is cancelled, as the node lookup is when a client closes, aiohttp starts a TLS shutdown and drops the
connection from its pool. The socket stays open until the node responds, and the event loop may have ended by then.
"""

from __future__ import annotations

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


class OpenSockets:
    def __init__(self) -> None:
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._pid = os.getpid()

    def create(self, address: AddrInfoType) -> socket.socket:
        """The `socket_factory` for aiohttp."""
        self._sockets.add(created := socket.socket(*address[:3]))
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
