"""`LeaseGuard`: a second process that extends leases while this one is blocked, and would lose them.

A function that keeps the interpreter to itself, such as `sum` or a slow regular expression, also stops the event loop
that extends leases. So does blocking code in a coroutine. The guard acts only then. It ends with this process. After
some time it gives up on a process that hangs, so that other programs get its messages.

It runs `process.py` in a bare interpreter, which needs about 5 MB. The token goes through a pipe, so that no list of
processes shows it.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import signal
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from struct import Struct
from time import monotonic
from typing import IO, Any, NamedTuple

from raftq.client.lease_guard import process
from raftq.client.lease_guard.process import EXTENDED, EXTENDED_AT, HEADER, HELD, MEMORY_BYTES, RECORD_BYTES, TEXT_BYTES
from raftq.client.log import Log

#: The first fields of `HELD`.
_NUMBER, _TIME = Struct("<Q"), Struct("<d")
_UNTIL_AT, _LIMIT_AT = 8, 16


class GuardSlot(NamedTuple):
    """A record of the memory, and the number of the delivery for which it is used."""

    offset: int
    number: int


class SharedLeases:
    """The memory through which a program tells its lease guard what it works on.

    A new delivery costs no system call. Each process writes only its own fields, which `process.py` defines.

    file: a result of `shared_file`.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._memory = mmap.mmap(file.fileno(), MEMORY_BYTES)
        self._free = list(range(MEMORY_BYTES - RECORD_BYTES, 0, -RECORD_BYTES))
        self._end = self._number = 0
        self._heartbeat_at = monotonic()

    def add(self, text: str, lease_seconds: float, until: float, limit: float) -> GuardSlot | None:
        """Return None if there is no room. The arguments are the fields of `HELD`."""
        encoded = text.encode()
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

    def extend(self, slot: GuardSlot, until: float) -> None:
        _TIME.pack_into(self._memory, slot.offset + _UNTIL_AT, until)

    def set_limit(self, slot: GuardSlot, limit: float) -> None:
        """Change until when the guard may extend the lease."""
        _TIME.pack_into(self._memory, slot.offset + _LIMIT_AT, limit)

    def extended_until(self, slot: GuardSlot) -> float:
        """Return the monotonic time until which the guard has extended the lease, or 0."""
        number, until = EXTENDED.unpack_from(self._memory, slot.offset + EXTENDED_AT)
        return float(until) if number == slot.number else 0.0

    def remove(self, slot: GuardSlot) -> None:
        _NUMBER.pack_into(self._memory, slot.offset, 0)
        self._free.append(slot.offset)

    def heartbeat(self) -> None:
        """Note that this process is not blocked."""
        self._heartbeat_at = monotonic()
        HEADER.pack_into(self._memory, 0, self._heartbeat_at, self._end)

    @property
    def silent_seconds(self) -> float:
        """Time since the last `seen`."""
        return monotonic() - self._heartbeat_at


def shared_file() -> IO[bytes]:
    """Return a file without a name, in memory if the system can do that: the disk may be read-only. Raises OSError."""
    in_memory = hasattr(os, "memfd_create")  # not on macOS, nor in a Python made for old versions of Linux
    file = os.fdopen(os.memfd_create("raftq-leases"), "w+b") if in_memory else tempfile.TemporaryFile()  # noqa: SIM115
    file.write(bytes(MEMORY_BYTES))  # a full disk fails here, and not at a later access
    file.flush()
    return file


_log = Log("raftq.client")


class ClusterAccess(NamedTuple):
    """How to reach the cluster."""

    #: The first one is asked first.
    nodes: list[str]
    headers: dict[str, str]
    ca_file: str | None


class LeaseGuard:
    """access: returns how to reach the cluster at the moment. Raises OSError if the process cannot start."""

    def __init__(self, access: Callable[[], ClusterAccess]) -> None:
        self._access = access
        self._shortest_seconds = math.inf
        #: The last line that was sent.
        self._last_config = b""
        with shared_file() as file:
            self.leases = SharedLeases(file)
            self._process = _spawn(file.fileno())
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        #: Ends the process, also when this object is dropped or the program ends.
        self.close = weakref.finalize(self, _kill, self._process, os.getpid())

    def add(self, text: str, lease_seconds: float, until: float, limit: float) -> GuardSlot | None:
        """Guard a lease: see `SharedLeases.add`."""
        if lease_seconds < self._shortest_seconds:
            self._shortest_seconds = lease_seconds
            self.heartbeat()
        return self.leases.add(text, lease_seconds, until, limit)

    def heartbeat(self) -> None:
        """Note that this process is not blocked, and tell the guard how to reach the cluster if that has changed."""
        self.leases.heartbeat()
        config = {"process": os.getpid(), "lease_seconds": self._shortest_seconds, **self._access()._asdict()}
        line = json.dumps(config).encode() + b"\n"
        if self.close.alive and (line != self._last_config or self._process.poll() is not None):
            self._last_config = line
            assert self._process.stdin is not None
            with suppress(OSError):
                if self._process.stdin.write(line) == len(line):
                    return
            _log.warning("the process that extends leases while this one is blocked has ended, or does not answer")
            self.close()


def start(access: Callable[[], ClusterAccess]) -> LeaseGuard | None:
    """Return None if this system cannot start it. Then leases expire while the program is blocked."""
    if not hasattr(signal, "pthread_sigmask") or not _can_start_processes():  # Windows, gevent
        return None
    try:
        return LeaseGuard(access)
    except OSError as error:
        _log.debug("no lease guard: %s", error)
        return None


def _can_start_processes() -> bool:
    """Return False in a thread in which gevent cannot start processes: in all but the main thread."""
    monkey: Any = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("subprocess"):
        return True
    return bool(sys.modules["gevent"].get_hub().loop.default)


def _spawn(file: int) -> subprocess.Popen[bytes]:
    # These may go to all processes of a terminal or service, while the program still finishes its work. A new process
    # begins with the blocked signals of this thread.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
    try:
        return subprocess.Popen(  # noqa: S603 - our own program
            [_interpreter(), "-I", "-S", process.__file__, str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[file],
            bufsize=0,
            cwd="/",
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _interpreter() -> str:
    """Return the path of Python. Raises FileNotFoundError in a program that only contains it."""
    here = Path(sys.executable or "")
    for found in (here, Path(sys.exec_prefix, "bin", "python3")):
        if found.name.startswith(("python", "pypy")) and found.exists() and not getattr(sys, "frozen", False):
            return str(found)
    raise FileNotFoundError("there is no Python interpreter")


def _kill(guard: subprocess.Popen[bytes], owner: int) -> None:
    if owner == os.getpid():  # not in a fork
        guard.kill()
        guard.communicate()
