"""Helpers that sync files, directories and preallocated space to disk, on Linux and macOS."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from pathlib import Path
from typing import Final

#: Error codes of F_FULLFSYNC on file systems that do not support it, such as network shares.
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_data(file: int) -> None:
    """Sync the content of the open file to disk, as LMDB's commits do. The file's timestamps may not be synced."""
    if sys.platform == "darwin":
        sync_file(file)
    else:
        os.fdatasync(file)


def sync_file(file: int) -> None:
    """Sync an open file or directory to disk: a file's content and size, or a directory's entries."""
    if sys.platform == "darwin":  # on macOS, fsync leaves the data in the disk's write cache
        try:
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
        except OSError as exc:
            if exc.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(file)


def sync_folder(folder: Path) -> None:
    """Sync the directory's entries to disk."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def create_folder(folder: Path, mode: int = 0o700) -> None:
    """Create the directory and its missing parents, and sync each parent."""
    if folder.is_dir():
        return
    create_folder(folder.parent, mode=0o777)
    folder.mkdir(mode=mode, exist_ok=True)
    sync_folder(folder.parent)


def replace_file(path: Path, content: bytes) -> None:
    """Write a small file durably. A crash leaves the old content or the new."""
    temporary = path.with_name(f"{path.name}.part")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:  # noqa: PTH123
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    temporary.replace(path)
    sync_folder(path.parent)


def allocate(file: int, size: int) -> None:
    """Preallocate `size` bytes of zeros for a new file, durably. Later writes in that range need no more disk space."""
    if sys.platform == "darwin":
        os.pwrite(file, bytes(size), 0)
    else:
        os.posix_fallocate(file, 0, size)
    sync_file(file)
