"""`Pipe`: one end of the connection between a worker and a handler process, which carries pickled messages.

The methods of multiprocessing's `Connection` block until a whole message has passed, so an event loop cannot use them.
"""

import os
import pickle
import select
from multiprocessing.connection import Connection
from struct import Struct
from typing import Any

_LENGTH = Struct("!Q")
_READ_BYTES = 64 * 1024


def encode(message: Any) -> bytes:
    data = pickle.dumps(message)
    return _LENGTH.pack(len(data)) + data


class Pipe:
    """Sends and receives messages. The methods that do so raise OSError or EOFError if the other end is closed.

    `read_some` and `write_some` block only if the file descriptor is in blocking mode.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection  # closes the file descriptor when it is garbage collected
        self.fd = connection.fileno()
        self._received = bytearray()

    def send(self, message: Any) -> None:
        self.write_all(encode(message))

    def write_all(self, data: bytes | memoryview) -> None:
        while data := self.write_some(data):
            self._poll(select.POLLOUT, None)

    def write_some(self, data: bytes | memoryview) -> memoryview:
        """Write as much as the pipe takes, and return the rest."""
        try:
            return memoryview(data)[os.write(self.fd, data) :]
        except BlockingIOError:
            return memoryview(data)

    def receive(self) -> Any:
        """Wait for the next message and return it."""
        while len(self._received) < (end := self._message_end()):
            if not self.read_some():
                self._poll(select.POLLIN, None)
        data = self._received[_LENGTH.size : end]
        del self._received[:end]
        return pickle.loads(data)  # noqa: S301 - from our own process

    def wait(self, seconds: float | None) -> bool:
        """Wait until a whole message has arrived. Return False if nothing arrives for `seconds`."""
        while len(self._received) < self._message_end():
            if not self._poll(select.POLLIN, seconds):
                return False
            self.read_some()
        return True

    def read_some(self) -> bool:
        """Add the bytes that have arrived to the buffer, and return whether there were any."""
        try:
            data = os.read(self.fd, _READ_BYTES)
        except BlockingIOError:
            return False
        if not data:
            raise EOFError
        self._received += data
        return True

    @property
    def has_data(self) -> bool:
        return bool(self._received)

    def skip(self, encoded: bytes) -> bool:
        """Remove the next message from the buffer if it equals `encoded`, and return whether it did."""
        is_next = self._received.startswith(encoded)
        if is_next:
            del self._received[: len(encoded)]
        return is_next

    def _message_end(self) -> int:
        """Return the size of the next message in the buffer, or of its header if that is incomplete."""
        has_header = len(self._received) >= _LENGTH.size
        return _LENGTH.size + (_LENGTH.unpack_from(self._received)[0] if has_header else 0)

    def _poll(self, event: int, seconds: float | None) -> bool:
        poller = select.poll()
        poller.register(self.fd, event)
        return bool(poller.poll(None if seconds is None else seconds * 1000))
