"""Punches holes in files, to return disk space to the file system.

A hole reads as zeros, and the file keeps its size.
"""

import ctypes
import errno
import os
import sys
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

_KEEP_SIZE: Final = 0x01
_PUNCH_HOLE: Final = 0x02


def punch(file: int, offset: int, size: int) -> None:
    """Deallocate `size` bytes at `offset` of the open file.

    Raises OSError, also if the system or the file system does not support holes.
    """
    if sys.platform != "linux":
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    if fallocate(file, _PUNCH_HOLE | _KEEP_SIZE, ctypes.c_int64(offset), ctypes.c_int64(size)):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def can_punch(folder: Path) -> bool:
    """Return whether the file system of this directory supports punching holes."""
    try:
        with TemporaryFile(dir=folder, buffering=0) as file:
            file.write(bytes(1 << 16))
            punch(file.fileno(), 0, 1 << 16)
    except OSError:
        return False
    return True


def next_data(file: int, offset: int) -> int:
    """Return the first offset from `offset` on that is not in a hole, or the end of the file."""
    try:
        return os.lseek(file, offset, os.SEEK_DATA)
    except OSError as exc:
        if exc.errno != errno.ENXIO:
            raise
        return os.fstat(file).st_size
