"""The lock that lets one relay at a time send the rows of an SQLite database that name no namespace.

Relays of two namespaces would otherwise both send such a row, and no dedup id spans namespaces. A lock on the database
itself would block the application, so the lock is on an empty database next to it, and ends with its process.
"""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from raftq.client.log import Log

#: A relay that holds the lock for this long without sending a row counts as frozen, as in PostgreSQL.
FROZEN_SECONDS = 30.0

_log = Log("raftq.worker")


class SqliteLock:
    def __init__(self) -> None:
        #: Queue -> (id of its oldest row, monotonic time at which that row was first found locked).
        self._waiting: dict[str, tuple[str, float]] = {}
        self._is_holder_frozen = False

    @contextmanager
    def attempt(self, database: str, queue: str, oldest_row: str) -> Iterator[bool]:
        """Yield whether this relay may send the rows. `database` is the file, or "" for a database in memory."""
        file = f"{database}-raftq-lock" if database else ":memory:"
        with ExitStack() as stack:
            may_send = True
            try:
                lock = stack.enter_context(closing(sqlite3.connect(file, timeout=0, isolation_level=None)))
                lock.execute("PRAGMA journal_mode = OFF")
                lock.execute("BEGIN EXCLUSIVE")
                self._waiting.clear()
                self._is_holder_frozen = False
            except sqlite3.OperationalError as error:
                may_send = error.sqlite_errorcode != sqlite3.SQLITE_BUSY or self._has_timed_out(queue, oldest_row)
                if may_send:
                    _log.warning_once(
                        f"sending without the lock {file} ({error}), so a relay of another namespace may send the same "
                        "rows: let every relay write that file, and stop a relay that is frozen"
                    )
            yield may_send

    def _has_timed_out(self, queue: str, oldest_row: str) -> bool:
        now = time.monotonic()
        if queue not in self._waiting or self._waiting[queue][0] != oldest_row:
            self._waiting[queue] = oldest_row, now
        self._is_holder_frozen |= now - self._waiting[queue][1] >= FROZEN_SECONDS
        return self._is_holder_frozen
