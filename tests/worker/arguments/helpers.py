import os


class Salted:
    """A codec that, like real encryption, returns other bytes each time."""

    def encode(self, data: bytes) -> bytes:
        return os.urandom(4) + data[::-1]

    def decode(self, data: bytes) -> bytes:
        return data[4:][::-1]
