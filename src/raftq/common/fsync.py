"""Syncs a file or a folder to disk, for nodes and clients. This module also imports on Windows."""

import errno
import os
import sys
from pathlib import Path
from typing import Final

#: Error codes of F_FULLFSYNC on file systems that do not support it, such as network shares.
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_file(file: int) -> None:
    """Sync an open file or directory to disk: a file's content and size, or a directory's entries."""
    if sys.platform == "darwin":  # on macOS, fsync leaves the data in the disk's write cache
        import fcntl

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
