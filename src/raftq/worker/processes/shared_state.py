"""`SharedState`: a few values in memory that a worker shares with one handler process.

Unlike a message in the pipe, a value can be read while the handler is busy, and after its process has died.
"""

import mmap
import os
from multiprocessing import reduction
from struct import Struct
from time import monotonic
from typing import Any

_IS_STOPPING = 0
_HAS_JOB = 1
_WANTS_STACK = 2
_IS_INTERRUPTED = 3
_HAS_BROKEN_CONNECTION = 4
_IS_CANCELLED = 5
_MEMORY_BYTES = 8
_STACK = 16
_NUMBER = Struct("Q")
_STACK_BYTES = 16_000
_HEARTBEAT_AT = _STACK + _STACK_BYTES
_TIME = Struct("d")
SIZE_BYTES = _HEARTBEAT_AT + _TIME.size


class SharedState:
    """Maps the file `fd`, which must stay open until this object has been passed to a starting process."""

    def __init__(self, fd: int) -> None:
        # Map the whole file, which is shorter if raftq was upgraded after the worker had started.
        self._fd = fd
        self._memory = mmap.mmap(fd, 0)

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
    def is_interrupted(self) -> bool:
        """Set by the worker before the SIGTERM that interrupts the job. The child ignores any other SIGTERM."""
        return bool(self._memory[_IS_INTERRUPTED])

    @is_interrupted.setter
    def is_interrupted(self, value: bool) -> None:
        self._memory[_IS_INTERRUPTED] = value

    @property
    def is_cancelled(self) -> bool:
        """Set by the worker before the signal that ends the process of a job that was cancelled or has stalled."""
        return bool(self._memory[_IS_CANCELLED])

    @is_cancelled.setter
    def is_cancelled(self, value: bool) -> None:
        self._memory[_IS_CANCELLED] = value

    @property
    def has_broken_connection(self) -> bool:
        """Set by the child when a timeout has left a database connection in a state that would fail later jobs."""
        return bool(self._memory[_HAS_BROKEN_CONNECTION])

    @has_broken_connection.setter
    def has_broken_connection(self, value: bool) -> None:
        self._memory[_HAS_BROKEN_CONNECTION] = value

    @property
    def has_job(self) -> bool:
        """Cleared by the worker before it sends a job, and set by the child when the job begins to arrive."""
        return bool(self._memory[_HAS_JOB])

    @has_job.setter
    def has_job(self, value: bool) -> None:
        self._memory[_HAS_JOB] = value

    @property
    def wants_stack(self) -> bool:
        """Set by the worker if a job seems to hang, and cleared by the child after it has set `stack`."""
        return bool(self._memory[_WANTS_STACK])

    @wants_stack.setter
    def wants_stack(self, value: bool) -> None:
        self._memory[_WANTS_STACK] = value

    @property
    def stack(self) -> str:
        return self._memory[_STACK:_HEARTBEAT_AT].rstrip(b"\0").decode(errors="ignore")

    @stack.setter
    def stack(self, text: str) -> None:
        self._memory[_STACK:_HEARTBEAT_AT] = text.encode(errors="replace")[-_STACK_BYTES:].ljust(_STACK_BYTES, b"\0")

    def heartbeat(self) -> None:
        """Called in any thread of the child. Both processes have the same monotonic clock."""
        if len(self._memory) >= SIZE_BYTES:
            # `pack_into` would clear the field first, and the worker could read that.
            self._memory[_HEARTBEAT_AT:SIZE_BYTES] = _TIME.pack(monotonic())

    def heartbeat_age_seconds(self) -> float:
        return monotonic() - float(_TIME.unpack(self._memory[_HEARTBEAT_AT:SIZE_BYTES])[0])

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
