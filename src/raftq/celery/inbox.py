"""Passes received messages from the background thread to Celery's, in order. A socket wakes Celery's event loop."""

import selectors
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class Inbox:
    def __init__(self) -> None:
        #: Each call delivers one message, and returns False if its consumer was cancelled meanwhile.
        self._deliveries: deque[Callable[[], bool]] = deque()
        self._reader, self._writer = socket.socketpair()  # on Windows, `select` takes no pipe
        for end in self._reader, self._writer:
            end.setblocking(False)
        self._is_awake = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, deliver: Callable[[], bool]) -> None:
        self._deliveries.append(deliver)
        self.wake()

    def wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            with suppress(OSError):  # the connection is closed
                self._writer.send(b".")

    def deliver_next(self) -> bool:
        """Return whether there was a message. The socket stays readable until the inbox is empty."""
        while self._deliveries:
            if self._deliveries.popleft()():
                return True
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        self._is_awake = False
        if self._deliveries:
            self.wake()
        return False

    def wait(self, seconds: float | None) -> bool:
        with selectors.DefaultSelector() as selector:  # gevent patches this class
            selector.register(self._reader, selectors.EVENT_READ)
            return bool(selector.select(seconds))

    def close(self) -> None:
        self._writer.close()
        self._reader.close()
