"""A checksummed file in the data folder that saves monitoring data, such as statistics and consumer activity.

The file is optional: a node runs without it. Invariant: neither a disk error nor a
damaged file ever fails a request or the start of the node.
"""

import os
import re
from pathlib import Path
from threading import Lock

import msgspec
import structlog
from xxhash import xxh3_64_digest

#: The file's first bytes. Increase the number when the format changes so that old versions cannot read new files, or
#: new versions cannot read old files.
_MAGIC = b"raftq history 1\n"
_MAGIC_OF_ANY_VERSION = re.compile(rb"raftq history \d+\n")
_CHECKSUM_BYTES = 8


_log = structlog.get_logger("raftq.api")


class MonitoringFile[T: msgspec.Struct]:
    """A file that stores one struct of type `kind`."""

    def __init__(self, path: Path, kind: type[T]) -> None:
        self._path = path
        self._kind = kind
        self._has_failed = False
        #: Serializes writes: the thread of a cancelled task may still be writing when the next write begins.
        self._writing = Lock()

    def read(self) -> T | None:
        """Return the saved struct, or None if the file is missing or unreadable."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            self._ignore(str(error.strerror))
            return None
        if not data.startswith(_MAGIC):
            is_foreign = _MAGIC_OF_ANY_VERSION.match(data)
            self._ignore("another version of raftq has written it" if is_foreign else "it is damaged")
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
        _log.warning("a monitoring file is not readable, and is ignored", file=str(self._path), reason=reason)

    def write(self, value: T) -> int:
        """Replace the file, and return the size of the encoded value. This blocks, so call it in a thread.

        The file is not synced, so that the Raft log never waits for it. After a power cut, it may be damaged.
        """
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
            if not self._has_failed:  # log only the first failure, since a full disk fails every write
                _log.warning("the history is not kept on disk", file=str(self._path), reason=error.strerror)
            self._has_failed = True
        return len(body)
