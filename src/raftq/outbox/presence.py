"""How Django's worker learns that a separate relay is running on a PostgreSQL database.

A relay is recognized by its `application_name`. That fails behind a pooler such as PgBouncer, where clients take turns
on a server connection: one without a name inherits the relay's, and one with a name erases it. So there the relay also
leaves a heartbeat on each server connection that it uses: a shared advisory lock whose key contains the time. The lock
outlives the transaction, blocks nobody, and is visible to every role. On such a connection, only a new heartbeat
counts.
"""

import math
import time
from collections.abc import Callable
from typing import Any

RELAY_NAME = "raftq outbox"
#: How often a relay renews its heartbeat on a server connection that it keeps using.
HEARTBEAT_SECONDS = 3.0
#: A worker leaves the outbox messages to a separate relay for this long after its last sign, so that the relay can
#: restart. It may have a codec or a namespace that the worker does not know.
TAKEOVER_SECONDS = 60.0

#: The upper half of a heartbeat's key. The lower half, `objid` in `pg_locks`, is the Unix time of the database.
_KEY_CLASS = int.from_bytes(b"rftq")


def heartbeats_query(key_class: int) -> str:
    """Return a query for the heartbeats in this database: the `pid` of a server connection, and its time `beat`."""
    return (
        "SELECT pid, objid::bigint AS beat FROM pg_locks "
        f"WHERE locktype = 'advisory' AND classid = {key_class} AND objsubid = 1 AND mode = 'ShareLock' "
        "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    )


def renewal_statement(key_class: int) -> str:
    """Return a statement that replaces the heartbeat of its server connection, so that it never has more than one."""
    return f"""
SELECT released, pg_try_advisory_lock_shared({key_class << 32} + extract(epoch FROM clock_timestamp())::bigint) FROM (
    SELECT count(pg_advisory_unlock_shared({key_class << 32} + beat)) AS released
    FROM ({heartbeats_query(key_class)}) AS beats WHERE pid = pg_backend_pid()
) AS old"""


_RENEW = renewal_statement(_KEY_CLASS)
#: Each sign of a relay: its heartbeat, and whether it counts although it is not new. That is so for a name without a
#: heartbeat, and while a transaction lasts that began with the heartbeat.
_SIGNS = f"""
SELECT beat, beat IS NULL OR pid <> pg_backend_pid() AND extract(epoch FROM xact_start) < beat + {2 * HEARTBEAT_SECONDS}
FROM pg_stat_activity LEFT JOIN ({heartbeats_query(_KEY_CLASS)}) AS beats USING (pid)
WHERE datname = current_database() AND (application_name = '{RELAY_NAME}' OR beat IS NOT NULL)"""


class Heartbeat:
    """The heartbeat of one psycopg connection of a separate relay."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        #: False once the connection is known to be direct.
        self.is_needed = True
        self._renewed_pids: set[int] = set()
        self._next_renewal = 0.0

    def renew(self) -> None:
        """Call this at the start of each transaction, which may be on another server connection."""
        from psycopg import NotSupportedError, ProgrammingError

        [(pid,)] = self._connection.execute("SELECT pg_backend_pid()")
        self.is_needed = pid != self._connection.info.backend_pid  # a pooler makes that one up
        if time.monotonic() >= self._next_renewal:
            self._renewed_pids = set()
            self._next_renewal = time.monotonic() + HEARTBEAT_SECONDS
        if self.is_needed and pid not in self._renewed_pids:
            try:
                with self._connection.transaction():
                    self._connection.execute(_RENEW)
            except NotSupportedError, ProgrammingError:  # a role without the privilege still sends, under its name
                self.is_needed = False
            self._renewed_pids.add(pid)


class SeparateRelays:
    """What a worker knows about the separate relays of one database."""

    def __init__(self) -> None:
        self._beats: set[int] = set()
        self._looked_at = self._seen_at = -math.inf

    def may_be_running(self) -> bool:
        return time.monotonic() < self._seen_at + TAKEOVER_SECONDS

    def look(self, execute: Callable[[str], list[Any]]) -> None:
        signs = execute(_SIGNS)
        now = time.monotonic()
        if now - self._looked_at > TAKEOVER_SECONDS / 2:  # what has kept this worker away may have kept the relay too
            self._beats = set()
        if any(is_current or beat not in self._beats for beat, is_current in signs):
            self._seen_at = now
        self._beats = {beat for beat, _ in signs}
        self._looked_at = now
