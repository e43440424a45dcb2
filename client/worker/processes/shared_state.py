"""`SharedState`: a few values in memory that a worker shares with one handler process.

Unlike a message in the pipe, a value can be read while the handler is busy, and after its process has died.
"""

from __future__ import annotations

import mmap
import os
from multiprocessing import reduction
from struct import Struct
from typing import Any

_IS_STOPPING, _HAS_JOB, _MEMORY_BYTES = 0, 1, 8
_NUMBER = Struct("Q")
SIZE_BYTES = _MEMORY_BYTES + _NUMBER.size


class SharedState:
    """Maps the file `fd`, which must stay open until this object has been passed to a starting process."""

    def __init__(self, fd: int) -> None:
        self._fd, self._memory = fd, mmap.mmap(fd, SIZE_BYTES)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (reduction.DupFd(self._fd),)

    @property
    def is_stopping(self) -> bool:
        """Set by the worker when it begins to shut down."""
        return bool(self._memory[_IS_STOPPING])

    @is_stopping.setter
    def is_stopping(self, value: bool) -> None:
        self._memory[_IS_STOPPING] = value

    @property
    def has_job(self) -> bool:
        """Cleared by the worker before it sends a job, and set by the child when the job begins to arrive."""
        return bool(self._memory[_HAS_JOB])

    @has_job.setter
    def has_job(self, value: bool) -> None:
        self._memory[_HAS_JOB] = value

    @property
    def memory_bytes(self) -> int:
        """Set by the child after its start and after each job, if its memory is limited."""
        return int(_NUMBER.unpack_from(self._memory, _MEMORY_BYTES)[0])

    @memory_bytes.setter
    def memory_bytes(self, value: int) -> None:
        _NUMBER.pack_into(self._memory, _MEMORY_BYTES, value)


def _rebuild(duplicate: Any) -> SharedState:
    fd = duplicate.detach()
    try:
        return SharedState(fd)
    finally:
        os.close(fd)
