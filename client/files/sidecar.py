"""`Sidecar`: the state of a file that is being written or read, for the next process if this one is killed.

It is a small JSON document next to the file. One process owns it at a time. To replace it, the new document is written
to another name, synced and renamed, and the folder is synced. So after a SIGKILL or a power cut, the document has
either the old state or the new one. When `save` has returned, no crash can restore the old state.

The lock is on the document, and each new document is locked before it is renamed. If a process locks a document that
was just replaced, it sees that the name belongs to another inode, and tries again.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from raftq.client.errors import FileInUse, FileRefused

State = TypeVar("State")

#: How long nodes keep the answers to requests that another process may have to repeat.
REPLY_CACHE_SECONDS = 7 * 86_400
#: Maximum age of a sidecar whose last request is repeated. The difference covers wrong clocks and slow requests.
RESUME_SECONDS_MAX = REPLY_CACHE_SECONDS - 86_400

_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


class Sidecar(Generic[State]):
    """Opens the document. Raises FileInUse, FileRefused if the document is invalid, and OSError."""

    def __init__(self, path: Path, kind: type[State]) -> None:
        self.path = path
        self._fd = _open_locked(path)
        try:
            #: State that was saved last, or None at the first start.
            self.state = _load(path, kind)
        except BaseException:
            self.close()
            raise

    def save(self, state: State) -> None:
        """Save the state durably."""
        new = self.path.with_name(self.path.name + ".new")
        # Only the owner of the lock gets here. If the file exists, an earlier owner was killed.
        fd = os.open(new, _FLAGS | os.O_TRUNC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            write_all(fd, msgspec.json.encode(state))
            os.fsync(fd)
            new.rename(self.path)
            sync_folder(self.path)
        except BaseException:
            os.close(fd)
            raise
        os.close(self._fd)
        self._fd, self.state = fd, state

    def close(self) -> None:
        os.close(self._fd)


def write_all(fd: int, data: bytes | bytearray) -> None:
    """Write all of `data`. A single os.write may write only a part of it."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def sync_folder(path: Path) -> None:
    """Make the name `path` durable."""
    fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _open_locked(path: Path) -> int:
    while True:
        fd = os.open(path, _FLAGS, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(fd), path.stat()):
                return fd
        except BlockingIOError as error:
            os.close(fd)
            raise FileInUse(f"another process uses {path}: wait for it, or stop it") from error
        except FileNotFoundError:
            pass
        os.close(fd)


def _load(path: Path, kind: type[State]) -> State | None:
    data = path.read_bytes()
    if not data:  # its creator was killed before the first save
        return None
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError as error:
        detail = f"this version of raftq cannot read {path} ({error})"
        raise FileRefused(
            f"{detail}: use the version that wrote it, or delete it to start from the beginning"
        ) from error
