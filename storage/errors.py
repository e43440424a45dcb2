"""The exceptions of the storage layer, and the conversion of LMDB's and the operating system's errors to them.

No other part of raftq sees LMDB's own errors. Each of these exceptions terminates the process. No operation is retried,
and no data is deleted, truncated or skipped.
"""

import errno
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

from raftq.common import disk_errors


class StorageError(Exception):
    """Base class of the errors that terminate a node because of its data folder.

    The message is one line: which folder, and why.
    """


class EnvironmentDamaged(StorageError):
    """The data on disk is corrupt, or was not written by raftq.

    Restore the node, or let it join as a new one.
    """


class TablesDiffer(EnvironmentDamaged):
    """The checksums are valid, but the tables differ from those of a majority that agrees and runs the same release."""


class UnknownFormat(EnvironmentDamaged):
    """A newer raftq or another program wrote the data, which may be intact."""


class FilesMismatch(EnvironmentDamaged):
    """The tables or the log are missing, or come from different copies of the folder. Each may be intact."""


class EnvironmentBusy(StorageError):
    """Another process, or another Environment in this process, has the folder open."""


class EnvironmentUnusable(StorageError):
    """The folder cannot be used: missing permission, unsuitable file system, or not enough address space."""


class StorageFailed(StorageError):
    """A write failed, usually a commit.

    The process must exit, because its state in memory already includes changes that are not on disk.
    """


class StorageFull(StorageFailed):
    """A write failed because the disk is full."""


#: LMDB's exceptions for corrupt data on disk. PanicError is not one: it follows a failed write, and the data is intact.
_DAMAGE = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.IncompatibleError,
    lmdb.BadDbiError,
)

#: LMDB reports a short write as EIO. If less than this is free, the cause is taken to be a full disk.
_FREE_BYTES_MIN = 1 << 20


@contextmanager
def reading(what: str) -> Iterator[None]:
    """Convert LMDB's errors in the block to EnvironmentDamaged, or to StorageFailed if the disk cannot be read."""
    try:
        yield
    except lmdb.Error as exc:
        raise read_failure(what, exc) from exc


def read_failure(what: str, exc: lmdb.Error) -> StorageError:
    if isinstance(exc, _DAMAGE):
        return EnvironmentDamaged(f"{what} is damaged: {exc}")
    return StorageFailed(f"{what} cannot be read: {exc}")


def open_failure(folder: Path, exc: OSError | lmdb.Error) -> StorageError:
    """Return the StorageError that explains why the data in `folder` cannot be opened."""
    code = exc.errno if isinstance(exc, OSError) else exc.code
    if isinstance(exc, lmdb.Error) and isinstance(exc, _DAMAGE):
        is_raftq = any(folder.glob("log.*")) and not isinstance(exc, lmdb.VersionMismatchError)
        kind = EnvironmentDamaged if is_raftq else UnknownFormat
        return kind(f"{folder}: the data is damaged, or was not written by raftq: {exc}")
    if code in (errno.EACCES, errno.EPERM) and not folder.exists():
        make = f"as root, run `install -d -o {os.geteuid()} {shlex.quote(str(folder))}`"
        return EnvironmentUnusable(f"{folder}: no permission to create this folder: {make}")
    if code in (errno.EACCES, errno.EPERM):
        return EnvironmentUnusable(f"{folder}: no permission to read and write the data here (user id {os.geteuid()})")
    if code == errno.ENOMEM:
        return EnvironmentUnusable(f"{folder}: the system refuses the address space for the map; raise `ulimit -v`")
    if code == errno.EROFS:
        return EnvironmentUnusable(str(disk_errors.explain_errno(code, folder)))
    if code == errno.EIO or disk_errors.explain_errno(code, folder) is not None:
        return _write_failure(folder, exc, code, "opening the data")
    return EnvironmentUnusable(f"{folder}: cannot be used for data, try a local file system: {exc}")


def commit_failure(folder: Path, exc: BaseException, what: str = "commit") -> StorageError:
    """Return the StorageError that explains why a write to the data in `folder` failed."""
    if isinstance(exc, StorageError):
        return exc
    if isinstance(exc, _DAMAGE):
        return EnvironmentDamaged(f"{folder}: the data is damaged, as a commit found: {exc}")
    if isinstance(exc, lmdb.MapFullError):
        return StorageFailed(f"{folder}: {what} failed: the map is full")
    code = None
    if isinstance(exc, lmdb.Error):
        code = exc.code
    elif isinstance(exc, OSError):
        code = exc.errno
    failure = _write_failure(folder, exc, code, what)
    failure.__cause__ = exc  # the cause, such as MemoryError, decides the exit code
    return failure


def _write_failure(folder: Path, exc: BaseException, code: int | None, what: str) -> StorageFailed:
    if code == errno.EIO:
        if _free_bytes(folder) >= _FREE_BYTES_MIN:
            why = "input/output error. Look at the disk, and at `ulimit -f`"
            return StorageFailed(f"{folder}: {what} failed: {why}")
        code = errno.ENOSPC
    kind = StorageFull if code in disk_errors.DISK_FULL_ERRNOS else StorageFailed
    return kind(f"{what} failed: {disk_errors.explain_errno(code, folder) or f'{folder}: {exc!r}'}")


def _free_bytes(folder: Path) -> int:
    """Return the free bytes of the file system for this user. `folder` may not exist yet."""
    stat = os.statvfs(next(path for path in (folder, *folder.absolute().parents) if path.exists()))
    return stat.f_bavail * stat.f_frsize
