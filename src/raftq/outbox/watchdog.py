"""`Watchdog`: ends a database call that gets no response, by shutting down the socket on which it waits.

Drivers have no timeout of their own for this. TCP keepalives do not help either if a proxy or a frozen server still
acknowledges them.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress

#: The initial and the maximum timeout. Each expiry doubles it, so that a query that is merely slow finishes at last.
TIMEOUT_SECONDS = (10.0, 160.0)
#: The timeout returns to its initial value after this long without an expiry.
CALM_SECONDS = 600.0


class Watchdog:
    """Watches the calls of one connection, which only one thread uses.

    fileno: returns the connection's socket. It may raise if there is none.
    """

    def __init__(self, database: str, fileno: Callable[[], int]) -> None:
        self._database = database
        self._fileno = fileno
        self._changed = threading.Condition()
        self._deadline: float | None = None
        self._has_thread = self._has_expired = False
        self._raised_seconds = self._raised_until = 0.0

    @property
    def timeout_seconds(self) -> float:
        return self._raised_seconds if time.monotonic() < self._raised_until else TIMEOUT_SECONDS[0]

    @contextmanager
    def watching(self, *, is_query: bool = True) -> Iterator[None]:
        """Raise TimeoutError if the block waits for too long. The connection is then unusable."""
        if self._deadline is not None:  # an outer block has a deadline
            yield
            return
        seconds = self.timeout_seconds
        began = time.monotonic()
        with self._changed:
            if not self._has_thread:
                threading.Thread(target=self._watch, name="raftq-outbox-watchdog", daemon=True).start()
            self._deadline = began + seconds
            self._has_expired = False
            self._has_thread = True
        try:
            yield
        except Exception as error:
            if self._has_expired or time.monotonic() >= began + seconds:  # the driver may have the same timeout
                if is_query:
                    self._raised_seconds = min(2 * seconds, TIMEOUT_SECONDS[1])
                    self._raised_until = time.monotonic() + CALM_SECONDS
                raise TimeoutError(f"{self._database} has not responded for {seconds:g} s") from error
            raise
        finally:
            with self._changed:
                self._deadline = None

    @contextmanager
    def watching_ends(self, transaction: AbstractContextManager[object]) -> Iterator[None]:
        """Enter the transaction, and watch its BEGIN and its COMMIT or ROLLBACK."""
        with ExitStack() as ending, ExitStack() as stack:
            with self.watching():
                stack.enter_context(transaction)
            try:
                yield
            finally:
                ending.enter_context(self.watching())

    def close(self) -> None:
        """Let the thread exit. The next call starts another."""
        with self._changed:
            self._changed.notify()

    def _watch(self) -> None:
        with self._changed:
            self._changed.wait(TIMEOUT_SECONDS[0])
            while self._deadline is not None:
                if (left := self._deadline - time.monotonic()) <= 0:
                    self._shut_down()
                # Without a socket, the call is still connecting, and may hang later.
                self._changed.wait(min(left, TIMEOUT_SECONDS[0]) if left > 0 else 1.0)
            self._has_thread = False

    def _shut_down(self) -> None:
        with suppress(Exception):
            number = self._fileno()
            with socket.socket(fileno=socket.dup(number)) as duplicate:
                if self._fileno() == number:  # otherwise the driver has closed it, and the number may be in other use
                    self._has_expired = True
                    duplicate.shutdown(socket.SHUT_RDWR)
