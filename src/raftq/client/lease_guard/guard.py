"""The lease guard: a helper process that extends leases while the client's own process is blocked and would lose them.

A function that holds the GIL, such as `sum` or a slow regular expression, also stops the event loop that extends
leases. So does blocking code in a coroutine. The guard acts only in those cases, and exits with this process. After
some time it gives up on a process that hangs, so that other workers get its messages.

This module is the client's side. It runs `process.py` in a bare interpreter, which needs about 5 MB. The token is
passed through a pipe, so that it never appears in a process list.
"""

import inspect
import json
import logging
import math
import mmap
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from pathlib import Path
from struct import Struct
from time import monotonic
from typing import IO, Any, NamedTuple

from raftq.client.integrations import imported
from raftq.client.lease_guard import process
from raftq.client.lease_guard.process import EXTENDED, EXTENDED_AT, HEADER, HELD, MEMORY_BYTES, RECORD_BYTES, TEXT_BYTES
from raftq.client.log import Log

#: Formats and byte offsets for updating a single field of a lease's record in shared memory (`HELD`): the lease number,
#: the expiry time, and the time after which the lease is no longer extended.
_NUMBER = Struct("<Q")
_TIME = Struct("<d")
_UNTIL_AT = 8
_LIMIT_AT = 16


class GuardSlot(NamedTuple):
    """A lease's record in the memory shared with the lease guard: its byte offset, and the unique number of the lease
    that occupies it.
    """

    offset: int
    number: int


class SharedLeases:
    """The shared memory in which the client lists its leases for the lease guard.

    Adding a delivery needs no system call. Each process writes only its own fields, which `process.py` defines.

    file: a file returned by `shared_file`. It grows with the number of leases.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        self._memory = mmap.mmap(self._descriptor, MEMORY_BYTES)
        self._free = list(range(MEMORY_BYTES - RECORD_BYTES, 0, -RECORD_BYTES))
        self._end = self._number = 0
        self._heartbeat_at = monotonic()

    def add(self, text: str, lease_seconds: float, until: float, limit: float) -> GuardSlot | None:
        """Store a lease in a free record of the shared memory. Return None if there is no room, or `text` is too long.

        text: the queue name, a space and the receipt. For a pending lease request, the request's JSON replaces the
        receipt.
        until: the monotonic time at which the lease expires.
        limit: the monotonic time after which the guard stops extending the lease, or 0 for no limit.
        """
        encoded = text.encode()
        if not self._free:
            self._grow()
        if not self._free or len(encoded) > TEXT_BYTES:
            return None

        self._number += 1
        slot = GuardSlot(self._free.pop(), self._number)
        text_at = slot.offset + HELD.size
        self._memory[text_at : text_at + len(encoded)] = encoded
        HELD.pack_into(self._memory, slot.offset, slot.number, until, limit, lease_seconds, len(encoded))
        if slot.offset >= self._end:
            self._end = slot.offset + RECORD_BYTES
            self.heartbeat()
        return slot

    def _grow(self) -> None:
        """Both mappings show the same file, so another thread may still write to the old one."""
        size = len(self._memory)
        with suppress(OSError):  # such as a full disk. The further leases are then not guarded
            if os.pwrite(self._descriptor, bytes(MEMORY_BYTES), size) == MEMORY_BYTES:
                self._memory = mmap.mmap(self._descriptor, size + MEMORY_BYTES)
                self._free += range(len(self._memory) - RECORD_BYTES, size - 1, -RECORD_BYTES)

    def extend(self, slot: GuardSlot, until: float) -> None:
        _TIME.pack_into(self._memory, slot.offset + _UNTIL_AT, until)

    def set_limit(self, slot: GuardSlot, limit: float) -> None:
        """Set the monotonic time after which the guard stops extending the lease."""
        _TIME.pack_into(self._memory, slot.offset + _LIMIT_AT, limit)

    def extended_until(self, slot: GuardSlot) -> float:
        """Return the monotonic time until which the guard has extended the lease, or 0 if it has not."""
        number, until = EXTENDED.unpack_from(self._memory, slot.offset + EXTENDED_AT)
        return float(until) if number == slot.number else 0.0

    def remove(self, slot: GuardSlot) -> None:
        _NUMBER.pack_into(self._memory, slot.offset, 0)
        self._free.append(slot.offset)

    def heartbeat(self) -> None:
        """Record in shared memory that this process is not blocked."""
        self._heartbeat_at = monotonic()
        HEADER.pack_into(self._memory, 0, self._heartbeat_at, self._end)

    @property
    def silent_seconds(self) -> float:
        """Seconds since the last heartbeat."""
        return monotonic() - self._heartbeat_at


def shared_file(size_bytes: int = MEMORY_BYTES) -> IO[bytes]:
    """Return an anonymous file for the shared memory.

    It is in RAM where possible, since the disk may be read-only. Raises OSError.
    """
    if hasattr(os, "memfd_create"):  # missing on macOS, and in Python builds for old Linux versions
        file: IO[bytes] = os.fdopen(os.memfd_create("raftq"), "w+b")
    else:
        import tempfile  # slow to import

        file = tempfile.TemporaryFile()  # noqa: SIM115
    file.write(bytes(size_bytes))  # allocate now, so that a full disk fails here and not on a later memory access
    file.flush()
    return file


_log = Log("raftq.client")
#: The lease guard cannot call the log handlers of a blocked program, so it writes its warning to stderr. These are
#: the formats of that line for `strftime`, in UTC.
_WARNING_FORMATS = {
    "text": "%Y-%m-%d %H:%M:%S.000 UTC WARNING raftq.client: MESSAGE",
    "json": '{"time": "%Y-%m-%dT%H:%M:%S.000Z", "level": "warning", "logger": "raftq.client", "event": "MESSAGE"}',
}
#: `raftq worker` sets this to its `--log-format`.
log_format = "text"


class ClusterAccess(NamedTuple):
    """What the lease guard needs to send requests to the cluster."""

    #: Node URLs, in the order in which to try them.
    nodes: list[str]
    headers: dict[str, str]
    ca_file: str | None


class LeaseGuard:
    """Starts and controls the lease guard's process. Raises OSError if that process cannot start.

    access: returns the current node URLs, headers and CA file.
    """

    def __init__(self, access: Callable[[], ClusterAccess]) -> None:
        self._access = access
        self._shortest_seconds = math.inf
        #: The last line of JSON configuration that was sent to the guard.
        self._last_config = b""
        from raftq.common.systemd_journal import as_warning  # imported lazily: producers have no guard

        self._warning_format = as_warning(_WARNING_FORMATS[log_format])
        with shared_file() as file:
            self.leases = SharedLeases(file)
            self._process = _spawn(file.fileno())
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        #: Kills the guard. Also runs when this object is garbage collected or the program exits.
        self.close = weakref.finalize(self, _kill, self._process, os.getpid())

    def add(self, text: str, lease_seconds: float, until: float, limit: float) -> GuardSlot | None:
        """Have the guard extend a lease while this process is blocked. Return None if there is no room.

        text: the queue name, a space and the receipt; or the JSON of a pending lease request instead of the receipt.
        until: the monotonic time at which the lease expires.
        limit: the monotonic time after which the lease is no longer extended, or 0 for no limit.
        """
        if lease_seconds < self._shortest_seconds:
            self._shortest_seconds = lease_seconds
            self.heartbeat()
        return self.leases.add(text, lease_seconds, until, limit)

    def heartbeat(self) -> None:
        """Record that this process is not blocked, and send the guard its configuration if that changed."""
        self.leases.heartbeat()
        config = {"process": os.getpid(), "lease_seconds": self._shortest_seconds, **self._access()._asdict()}
        # If the program was started without stderr, that file descriptor may belong to one of its own files.
        may_warn = sys.__stderr__ is not None and _log.isEnabledFor(logging.WARNING)
        config["warning_format"] = self._warning_format if may_warn else None
        line = json.dumps(config).encode() + b"\n"
        if self.close.alive and (line != self._last_config or self._process.poll() is not None):
            self._last_config = line
            assert self._process.stdin is not None
            with suppress(OSError):
                if self._process.stdin.write(line) == len(line):
                    return
            _log.warning("the process that extends leases while this one is blocked has exited, or does not respond")
            self.close()


def start(access: Callable[[], ClusterAccess]) -> LeaseGuard | None:
    """Start the lease guard.

    Return None if this platform cannot start it. Leases then expire while the program is blocked.
    """
    if not _can_start_processes():
        return None
    try:
        return LeaseGuard(access)
    except OSError as error:
        _log.debug("no lease guard: %s", error)
        return None


def _can_start_processes() -> bool:
    return hasattr(signal, "pthread_sigmask")  # missing on Windows


def _spawn(file: int) -> subprocess.Popen[bytes] | _NativeProcess:
    is_file = Path(process.__file__).is_file()  # false if raftq is imported from a zip file
    command = [_interpreter(), "-I", "-S", *([process.__file__] if is_file else ["-c", inspect.getsource(process)])]
    monkey = imported("gevent.monkey")
    # These signals may be sent to all processes of a terminal or service while the program is still finishing its work,
    # and the lease guard must survive them. A child process inherits the signal mask of the thread that starts it.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
    try:
        if monkey is not None and monkey.is_module_patched("subprocess"):
            return _NativeProcess(command, file, monkey)
        return subprocess.Popen(  # noqa: S603 - our own program
            [*command, str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[file],
            bufsize=0,
            cwd="/",
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


class _NativeProcess:
    """The part of `Popen` that the guard uses. gevent's `Popen` works only in the main thread."""

    def __init__(self, command: list[str], file: int, monkey: Any) -> None:
        spawn, self._waitpid = monkey.get_original("os", ["posix_spawn", "waitpid"])
        reader, writer = os.pipe()
        self.stdin = FileIO(writer, "w")
        self._has_exited = False
        inherited = max(reader, file, 2) + 1
        actions = [
            (os.POSIX_SPAWN_DUP2, file, inherited),
            (os.POSIX_SPAWN_DUP2, reader, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        ]
        with FileIO(reader):
            self.pid = spawn(command[0], [*command, str(inherited)], os.environ, file_actions=actions)

    def poll(self, options: int = getattr(os, "WNOHANG", 0)) -> int | None:
        try:
            self._has_exited = self._has_exited or self._waitpid(self.pid, options)[0] != 0
        except ChildProcessError:  # gevent's main loop reaps all children
            self._has_exited = True
        return 0 if self._has_exited else None

    def kill(self) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def communicate(self) -> None:
        self.stdin.close()
        self.poll(0)


def _interpreter() -> str:
    """Return the path of the Python interpreter.

    Raises FileNotFoundError in a frozen or embedding program that has none.
    """
    here = Path(sys.executable or "")
    for found in (here, Path(sys.exec_prefix, "bin", "python3")):
        if found.name.startswith(("python", "pypy")) and found.exists() and not getattr(sys, "frozen", False):
            return str(found)
    raise FileNotFoundError("there is no Python interpreter")


def _kill(guard: subprocess.Popen[bytes] | _NativeProcess, owner: int) -> None:
    if owner == os.getpid():  # a forked child must not kill the guard, which belongs to its parent
        guard.kill()
        guard.communicate()
