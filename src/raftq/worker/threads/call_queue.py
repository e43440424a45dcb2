"""`CallQueue`: hands calls to threads with few thread switches, and to as few threads as the load needs.

A thread that has finished a short call takes the next one itself. Otherwise the thread that became idle last is woken,
so under a light load one thread runs all calls, and only its database connections are in use.

Invariant: while a call is waiting, some thread is on its way to take it. That needs a thread for each unfinished call.
"""

import threading
from collections import deque
from queue import SimpleQueue


class CallQueue[T]:
    """Each thread has a *bell*, on which it waits while it is idle."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: deque[T] = deque()
        self._idle: list[SimpleQueue[None]] = []
        #: The threads that were woken, and have not looked for a call yet.
        self._waking_count = 0
        #: The woken threads that have found a call since the queue was last empty.
        self._needed_count = 0
        self._is_closed = False

    def put(self, call: T) -> None:
        with self._lock:
            self._calls.append(call)
            self._wake()

    def take_or_rest(self, bell: SimpleQueue[None]) -> T | None:
        """Return a waiting call. If there is none, the thread counts as idle, and must call `wait`."""
        with self._lock:
            return self._take_or_rest(bell)

    def wait(self, bell: SimpleQueue[None]) -> T | None:
        """Return the thread's next call, or None if the queue is closed."""
        while not self._is_closed:
            bell.get()
            with self._lock:
                self._waking_count -= 1
                self._needed_count += bool(self._calls)
                if (call := self._take_or_rest(bell)) is not None:
                    return call
        return self.take_or_rest(bell)

    def close(self) -> None:
        """End the waits of the idle threads now, and those of the others when no call is left."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _take_or_rest(self, bell: SimpleQueue[None]) -> T | None:
        if not self._calls:
            self._idle.append(bell)
            return None

        call = self._calls.popleft()
        if not self._calls:
            self._needed_count = 0
        self._wake()  # this call may block
        return call

    def _wake(self) -> None:
        """One thread runs many short calls. If a second finds work, the calls block, and each needs its own thread."""
        wanted = len(self._calls) if self._needed_count >= 2 else min(len(self._calls), 1)
        while self._idle and self._waking_count < wanted:
            self._waking_count += 1
            self._idle.pop().put(None)
