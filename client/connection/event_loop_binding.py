"""Binds a client to one event loop, and detects its use from another loop or after a fork.

Connections, tasks and futures belong to the loop that created them. In another loop they would wait forever. So every
operation of a client calls `EventLoopBinding.enter` first.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

CLOSED = "the client is closed: create another one"
FORKED = "the client was used before this process was forked: create one in each process"

#: A fork waits at most this long, since its thread may hold a lock that the other thread needs.
_FORK_DELAY_SECONDS_MAX = 10.0
_threads_in_set_up: list[int] = []


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Make other threads wait with a fork. A client's first call imports modules and fills cached properties, and a
    child that inherited their locks could never make a call.
    """
    thread = threading.get_native_id()
    _threads_in_set_up.append(thread)
    try:
        yield
    finally:
        _threads_in_set_up.remove(thread)


def _wait_for_set_ups() -> None:
    deadline = time.monotonic() + _FORK_DELAY_SECONDS_MAX
    while set(_threads_in_set_up) - {threading.get_native_id()} and time.monotonic() < deadline:
        time.sleep(0.005)


if hasattr(os, "register_at_fork"):  # missing on Windows, which has no fork
    os.register_at_fork(before=_wait_for_set_ups)


def running_loop() -> asyncio.AbstractEventLoop:
    """Like `asyncio.get_running_loop`, but the RuntimeError has advice for a program that uses trio."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        if "trio" not in sys.modules:
            raise
    raise RuntimeError(
        "raftq needs asyncio, and no asyncio event loop is running. Under trio, use the blocking API, such as "
        "raftq.Client, through `trio.to_thread.run_sync`, and run workers with `raftq worker`"
    )


class EventLoopBinding:
    def __init__(self, on_new_loop: Callable[[], None]) -> None:
        """`on_new_loop` is called whenever the client is first used in an event loop.

        That callback must replace all state that belongs to the previous loop.
        """
        self._on_new_loop = on_new_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self.is_closed = False

    def enter(self) -> None:
        """Bind the client to the running loop.

        Raises RuntimeError if the client is closed, was used before a fork, or is bound to another open loop.
        """
        if self.is_closed:
            raise RuntimeError(CLOSED)
        loop = running_loop()
        if loop is self._loop:
            return
        if self._loop is not None:
            if self._pid != os.getpid():
                raise RuntimeError(FORKED)
            if not self._loop.is_closed():
                raise RuntimeError(
                    "this client works in another event loop, which is still open: create an AsyncClient in each event "
                    "loop, or share one raftq.Client between threads"
                )
        self._loop, self._pid = loop, os.getpid()
        with delaying_forks():
            self._on_new_loop()

    def has_ended(self) -> bool:
        """Return whether the bound loop is closed or the client was never used, so that there is nothing
        to clean up.
        """
        return self._loop is None or self._loop.is_closed()
