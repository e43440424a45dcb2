"""Keeps the relay of `raftq dev` away from a database that a real deployment relays.

The database's address does not show that, since it may be a tunnel. So every other relay leaves a heartbeat in the
database server, as a lock that blocks nobody. Such a lock needs no table, and a copy of the database does not have it.
"""

import time
from typing import NamedTuple

from raftq.outbox import presence
from raftq.outbox.connections import Connection

#: How often a relay renews its heartbeat.
RENEWAL_SECONDS = 10.0
#: Behind a pooler, the lock outlives its relay. So on PostgreSQL, a heartbeat counts only for this long.
VALID_SECONDS = 60

_KEY_CLASS = int.from_bytes(b"rftd")
#: The name of a lock applies to the whole server, and has at most 64 characters.
_MYSQL_LOCK = "CONCAT('raftq relay ', CRC32(DATABASE()))"
#: The classes of DB-API for a missing privilege or function. Each driver, and Django, has its own.
_UNAVAILABLE = {"ProgrammingError", "NotSupportedError"}


class _Statements(NamedTuple):
    renew: str
    #: Yields a row if there is a heartbeat.
    find: str


_STATEMENTS = {
    "postgresql": _Statements(
        renew=presence.renewal_statement(_KEY_CLASS),
        find=(
            f"SELECT 1 FROM ({presence.heartbeats_query(_KEY_CLASS)}) AS beats "
            f"WHERE beat > extract(epoch FROM clock_timestamp()) - {VALID_SECONDS}"
        ),
    ),
    # MySQL has no shared locks of this kind: one relay holds the lock, and another takes it when that one stops.
    "mysql": _Statements(
        renew=f"SELECT IF(IS_FREE_LOCK({_MYSQL_LOCK}), GET_LOCK({_MYSQL_LOCK}, 0), 0)",
        find=f"SELECT 1 FROM DUAL WHERE IS_USED_LOCK({_MYSQL_LOCK}) IS NOT NULL",
    ),
}


class DeploymentHeartbeat:
    """Leaves or finds the heartbeat, through a relay's connection. Both may raise the errors of the database."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._is_available = True
        self._is_held = False
        self._next_renewal = 0.0

    def exists(self) -> bool:
        statements = _STATEMENTS.get(self._connection.dialect)
        return statements is not None and bool(self._connection.execute(statements.find))

    def renew_if_due(self) -> None:
        statements = _STATEMENTS.get(self._connection.dialect)
        if statements is None or not self._is_available or time.monotonic() < self._next_renewal:
            return

        self._is_held = False
        self._next_renewal = time.monotonic() + RENEWAL_SECONDS  # also after an error, which must not fail every poll
        try:
            self._connection.execute(statements.renew)
        except Exception as error:
            if _UNAVAILABLE.isdisjoint(each.__name__ for each in type(error).__mro__):
                raise
            self._is_available = False
        else:
            self._is_held = True

    def on_disconnect(self) -> None:
        """The lock has ended with its connection."""
        if self._is_held:
            self._next_renewal = 0.0
