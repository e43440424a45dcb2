"""Makes files, their space and their names durable, on Linux and macOS."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from pathlib import Path
from typing import Final

#: Errors of F_FULLFSYNC on file systems that do not have it, such as network shares.
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_data(file: int) -> None:
    """Return when the content of the open file is on disk, like LMDB's commits. Times of the file may not be."""
    if sys.platform == "darwin":
        sync_file(file)
    else:
        os.fdatasync(file)


def sync_file(file: int) -> None:
    """Return when the open file or folder is on disk: the content and size of a file, the names in a folder."""
    if sys.platform == "darwin":  # fsync leaves them in the cache of the disk there
        try:
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
        except OSError as exc:
            if exc.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(file)


def sync_folder(folder: Path) -> None:
    """Return when the names in the folder are on disk."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def create_folder(folder: Path, mode: int = 0o700) -> None:
    """Create the folder and its missing parents, and sync each parent."""
    if folder.is_dir():
        return
    create_folder(folder.parent, mode=0o777)
    folder.mkdir(mode=mode, exist_ok=True)
    sync_folder(folder.parent)


def allocate(file: int, size: int) -> None:
    """Give the new file `size` bytes of disk that read as zeros, durably. Later writes there need no more space."""
    if sys.platform == "darwin":
        os.pwrite(file, bytes(size), 0)
    else:
        os.posix_fallocate(file, 0, size)
    sync_file(file)
