"""Passes received messages from the background thread to Celery's, in order. A pipe wakes Celery's event loop."""

from __future__ import annotations

import os
import selectors
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from io import FileIO


class Inbox:
    def __init__(self) -> None:
        #: Each call delivers one message, and returns False if its consumer was cancelled meanwhile.
        self._deliveries: deque[Callable[[], bool]] = deque()
        self._reader, self._writer = map(FileIO, os.pipe(), "rw")
        for end in self._reader, self._writer:
            os.set_blocking(end.fileno(), False)
        self._is_awake = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, deliver: Callable[[], bool]) -> None:
        self._deliveries.append(deliver)
        self.wake()

    def wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            with suppress(ValueError, OSError):  # the connection is closed
                self._writer.write(b".")

    def deliver_next(self) -> bool:
        """Return whether there was a message. The pipe stays readable until the inbox is empty."""
        while self._deliveries:
            if self._deliveries.popleft()():
                return True
        self._reader.read(4096)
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
