"""Replaces a backup file, and keeps the old file if the new backup may not continue its history.

The client has no storage layer, so this module decodes the head of the format in `storage/snapshot.py` itself.
"""

import errno
import os
import shutil
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from raftq.common import fsync

_MAGIC: Final = b"RAFTQSNP"
#: The fields after the magic bytes. Only the format version and the size of the head are read.
_START: Final = struct.Struct(">I8x5xI16x")
_HEAD_BYTES_MAX: Final = 1 << 20


class _Member(msgspec.Struct):
    uuid: str | None = None


class _Configuration(msgspec.Struct):
    members: dict[str, _Member]


class _Head(msgspec.Struct):
    index: int
    term: int
    cluster_id: str
    clocks: bytes
    membership: bytes

    @property
    def wall_ms(self) -> int:
        return int.from_bytes(self.clocks[8:], "big")

    def folders(self) -> set[str]:
        """Return the uuids of the members' data folders."""
        if not self.membership:
            return set()
        _, configuration = msgspec.msgpack.decode(self.membership, type=tuple[int, _Configuration])
        return {member.uuid for member in configuration.members.values() if member.uuid}


def replace_backup(new: Path, target: Path) -> str | None:
    """Rename the synced file `new` to `target`, durably. Return a warning if the old file was kept. Raises OSError."""
    warning = None
    if (reason := _why_keep(target, new)) is not None:
        kept = _keep(target)
        warning = f"the new backup may lack messages of the old {target}, because {reason}. The old file is now {kept}"
    new.replace(target)
    _try_sync_folder(target.parent)
    return warning


@contextmanager
def lock_backup(file: Path) -> Iterator[None]:
    """Keep other backups from writing the temporary file of `file`. Raises BlockingIOError if one already does."""
    try:
        import fcntl
    except ImportError:  # Windows: continue unlocked
        yield
        return
    lock_file = file.with_name(f"{file.name}.raftq-lock")
    with lock_file.open("wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(lock.fileno()), lock_file.stat()):
                # the previous backup deleted this lock file, and another backup created a new one
                raise BlockingIOError
        except (BlockingIOError, FileNotFoundError) as error:
            raise BlockingIOError(errno.EAGAIN, "another backup writes this file", str(file)) from error
        except OSError:  # a network file system without locks: continue unlocked
            pass
        try:
            yield
        finally:
            lock_file.unlink(missing_ok=True)


def copy_access(replaced: Path, new: Path) -> None:
    """Give `new` the permissions and the group of the file `replaced`, if that exists, as far as this user may."""
    with suppress(FileNotFoundError, PermissionError):
        shutil.copymode(replaced, new)

    if hasattr(os, "chown"):  # Windows has none
        with suppress(OSError):
            os.chown(new, -1, replaced.stat().st_gid)


def _why_keep(old_file: Path, new_file: Path) -> str | None:
    try:
        if not old_file.is_file() or not old_file.stat().st_size:
            return None
        if (old := _read_head(old_file)) is None:
            return "that file is compressed, encrypted or no backup"
        if (new := _read_head(new_file)) is None:
            return "it has another format"
        if new.cluster_id != old.cluster_id:
            return f"it is of the cluster {new.cluster_id}, and the old one of {old.cluster_id}"
        # A cluster that has started again on empty disks has the same id, and soon a higher index.
        if new != old and not new.folders() & old.folders():
            return "the two name no common data folder, as after the loss of all disks"
    except (OSError, ValueError, struct.error) as error:
        return f"the two cannot be compared ({error})"
    if new.index < old.index or new.term < old.term or new.wall_ms < old.wall_ms:
        return f"it has an older state: entry {new.index:,} of term {new.term}, after {old.index:,} of term {old.term}"
    return None


def _read_head(path: Path) -> _Head | None:
    """Return None if the file is no backup. Raises OSError, ValueError and struct.error."""
    with path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            return None
        version, size = _START.unpack(file.read(_START.size))
        if version != 1:
            raise ValueError(f"{path} has the format {version}")
        return msgspec.msgpack.decode(file.read(min(size, _HEAD_BYTES_MAX)), type=_Head)


def _keep(file: Path) -> Path:
    """Give the file an unused name that no rotation writes to, and return that name."""
    names = (file.with_name(f"{file.name}.kept-{number}") for number in count(1))
    kept = next(name for name in names if not os.path.lexists(name))
    try:
        kept.hardlink_to(file)  # so that the usual name always has a backup
    except OSError:  # the file system has no links, or the file belongs to another user
        file.rename(kept)
    _try_sync_folder(file.parent)
    return kept


def _try_sync_folder(folder: Path) -> None:
    with suppress(OSError):  # Windows and some file systems cannot sync a folder
        fsync.sync_folder(folder)
