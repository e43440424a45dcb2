"""The checkpoint file (sidecar) from which `raftq write` and `raftq read` resume after their process was killed.

The sidecar is a small JSON document next to the data file, locked by one process at a time. It is replaced atomically:
the new document is written under another name, fsynced and renamed, and then the folder is fsynced. So after a SIGKILL
or a power failure, the sidecar has either the old state or the new one. Once `save` has returned, no crash can bring
the old state back.

The lock is on the sidecar itself, and each new version is locked before it is renamed. A process that locks a version
that was just replaced sees that the name now refers to another inode, and tries again.
"""

import fcntl
import os
from pathlib import Path

import msgspec

from raftq.client.errors import FileInUse, FileRefused
from raftq.common.fsync import sync_file, sync_folder

#: How long nodes cache the replies to requests that a resuming process may have to repeat.
REPLY_CACHE_SECONDS = 7 * 86_400
#: Maximum age of a checkpoint file from which a process may resume. Resuming repeats the last request, whose reply must
#: still be in the nodes' cache. The margin of one day covers wrong clocks and slow requests.
RESUME_SECONDS_MAX = REPLY_CACHE_SECONDS - 86_400

_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


class Sidecar[State]:
    """Opens and locks the checkpoint file.

    Raises FileInUse if another process holds it, FileRefused if it is invalid, and OSError.
    """

    def __init__(self, path: Path, kind: type[State]) -> None:
        self.path = path
        self._fd = _open_locked(path)
        try:
            #: The last saved state, or None on the first run.
            self.state = _load(path, kind)
        except BaseException:
            self.close()
            raise

    def save(self, state: State) -> None:
        """Save the state durably."""
        new = self.path.with_name(self.path.name + ".new")
        # Only the process that has locked the checkpoint file gets here. If the temporary file exists, it was left by a
        # process that was killed, so it is safe to truncate.
        fd = os.open(new, _FLAGS | os.O_TRUNC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            write_all(fd, msgspec.json.encode(state))
            sync_file(fd)
            new.rename(self.path)
            sync_folder(self.path.parent)
        except BaseException:
            os.close(fd)
            raise
        os.close(self._fd)
        self._fd = fd
        self.state = state

    def close(self) -> None:
        os.close(self._fd)


def write_all(fd: int, data: bytes | bytearray) -> None:
    """Write all of `data`. A single os.write may write only a part of it."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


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


def _load[State](path: Path, kind: type[State]) -> State | None:
    data = path.read_bytes()
    if not data:  # the process that created the file was killed before its first save
        return None
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError as error:
        detail = f"this version of raftq cannot read {path} ({error})"
        raise FileRefused(
            f"{detail}: use the version that wrote it, or delete it to start from the beginning"
        ) from error
