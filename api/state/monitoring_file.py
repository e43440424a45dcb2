"""Keeps what a node remembers for people in a file of its data folder: the history, and when consumers came.

The file is only for people: a node runs without it, and older versions ignore it. Invariant: no error of the disk, and
no damaged file, reaches a request or the start of the node.
"""

from __future__ import annotations

import os
from pathlib import Path
from threading import Lock
from typing import Generic, TypeVar

import msgspec
import structlog
from xxhash import xxh3_64_digest

#: Change the number when an older node cannot read the file any more, or the other way round.
_MAGIC = b"raftq history 1\n"
_CHECKSUM_BYTES = 8

T = TypeVar("T", bound=msgspec.Struct)

_log = structlog.get_logger("raftq.api")


class MonitoringFile(Generic[T]):
    """A file with a struct of type `kind`."""

    def __init__(self, path: Path, kind: type[T]) -> None:
        self._path, self._kind = path, kind
        self._has_failed = False
        #: A thread writes. One that its task has left may still do so.
        self._writing = Lock()

    def read(self) -> T | None:
        """Return what the last node on this folder has written, or None."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            self._ignore(str(error.strerror))
            return None
        if not data.startswith(_MAGIC):
            self._ignore("another version of raftq has written it")
            return None
        body = memoryview(data)[len(_MAGIC) : -_CHECKSUM_BYTES]
        if xxh3_64_digest(body) != data[-_CHECKSUM_BYTES:]:
            self._ignore("it is damaged")
            return None
        try:
            return msgspec.msgpack.decode(body, type=self._kind)
        except msgspec.MsgspecError as error:
            self._ignore(str(error))
            return None

    def _ignore(self, reason: str) -> None:
        _log.warning("what this file had is forgotten: it is not readable", file=str(self._path), reason=reason)

    def write(self, value: T) -> int:
        """Replace the file, and return its size. Call it in a thread.

        It is not synced, so that the log never waits for it. After a power cut, it may be damaged."""
        with self._writing:
            return self._write(value)

    def _write(self, value: T) -> int:
        body = msgspec.msgpack.encode(value)
        temporary = self._path.with_name(f"{self._path.name}.part")
        try:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            with open(descriptor, "wb") as file:  # noqa: PTH123 - a descriptor, so that it never had another mode
                file.writelines((_MAGIC, body, xxh3_64_digest(body)))
            temporary.replace(self._path)
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:  # one line is enough while the disk is full
                _log.warning("the history is not kept on disk", file=str(self._path), reason=error.strerror)
            self._has_failed = True
        return len(body)
