"""How the caller of an enqueue waits for its response on a `DirectConnection`: a thread blocks, and a task suspends.

A wait changes no state of the connection, so the client's event loop may take the connection over meanwhile.
"""

import asyncio
import os
from typing import Protocol

from raftq.client.connection.http.direct_connection import DirectConnection
from raftq.client.connection.http.open_sockets import copied_descriptors


class SocketWait(Protocol):
    """Enter it while nobody else may close the socket."""

    def __enter__(self) -> None: ...

    def __exit__(self, *_: object) -> None: ...

    async def for_data(self, seconds: float) -> bool:
        """Return whether the socket has become readable in time."""
        ...


class ThreadWait:
    def __init__(self, connection: DirectConnection) -> None:
        self._connection = connection

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    async def for_data(self, seconds: float) -> bool:
        return self._connection.wait_for_data(seconds)


class TaskWait:
    """For a task of any event loop. That loop keeps nothing of the connection afterwards.

    The loop polls a copy of the descriptor. The client's loop may close the socket meanwhile, and the program may get
    its number again. If both loops are the same, the client may also poll the socket itself.
    """

    def __init__(self, connection: DirectConnection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._copy: int | None = None
        self._is_polling = False
        self._has_data: asyncio.Future[bool] | None = None

    def __enter__(self) -> None:
        """Without a free descriptor, or in a loop that cannot poll, `for_data` gives up at once."""
        try:
            self._copy = os.dup(self._connection.descriptor)
            copied_descriptors.add(self._copy)
            self._loop.add_reader(self._copy, self._wake, True)
            self._is_polling = True
        except NotImplementedError:
            pass
        except OSError as error:
            if error.errno is None:  # a signal handler has raised it, such as a TimeoutError
                raise

    def __exit__(self, *_: object) -> None:
        if self._copy is None:
            return

        if self._is_polling:
            self._loop.remove_reader(self._copy)
        copied_descriptors.discard(self._copy)
        os.close(self._copy)

    async def for_data(self, seconds: float) -> bool:
        if not self._is_polling:
            return False

        self._has_data = self._loop.create_future()
        timer = self._loop.call_later(seconds, self._wake, False)
        try:
            return await self._has_data
        finally:
            timer.cancel()

    def _wake(self, has_data: bool) -> None:
        if self._has_data is not None and not self._has_data.done():
            self._has_data.set_result(has_data)
