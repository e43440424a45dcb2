"""Finds the outbox tables in a database, and decides which of them a relay serves."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raftq.client.connection import environment
from raftq.outbox import urls
from raftq.outbox.connections import Connection, PostgresConnection, SqliteConnection
from raftq.outbox.message_table import MessageTable
from raftq.outbox.relay_thread import LIST_SECONDS, Outbox, Table, TableMissing
from raftq.outbox.schema import TABLE, TABLE_MISSING_TEXT, is_table_missing
from raftq.outbox.task_rows import TASK_TABLE, Destination
from raftq.outbox.task_table import TaskTable

_CATALOG = {
    "postgresql": (
        "SELECT nspname::text, relname::text, pg_table_is_visible(c.oid), "
        "has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') "
        "FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace "
        "WHERE relname IN (%s, %s) AND relkind IN ('r', 'p', 'v', 'f') AND relpersistence <> 't' ORDER BY 1, 2"
    ),
    "sqlite": "SELECT NULL, name, 1, 1 FROM sqlite_master WHERE name IN (%s, %s) ORDER BY 2",
}


class CatalogEntry(NamedTuple):
    schema: str | None
    name: str
    #: Whether `search_path` finds the table.
    is_visible: bool
    is_readable: bool


def read_catalog(connection: Connection) -> list[CatalogEntry]:
    """Return the outbox tables in all schemas."""
    return [CatalogEntry(*row) for row in connection.execute(_CATALOG[connection.dialect], TABLE, TASK_TABLE)]


def open_outbox(url: Any) -> SqlOutbox:
    """Return the outbox in the database of this URL. Does not connect. Raises ValueError, and ImportError if the driver
    is missing."""
    parsed = urls.parse(url)
    if isinstance(parsed, Path):
        return SqlOutbox(SqliteConnection(parsed), ())
    return SqlOutbox(PostgresConnection(parsed.parameters), parsed.schemas)


class SqlOutbox(Outbox):
    """The outbox of a database that is accessed with plain SQL.

    schemas: the PostgreSQL schemas whose outbox tables the relay sends from, or `*` for all. Empty: the tables that
    `search_path` finds.
    """

    def __init__(self, connection: Connection, schemas: Sequence[str]) -> None:
        self.name = connection.name
        #: The cluster and namespace to which the relay sends. Django tasks for another destination are not served.
        self.destination = Destination.from_access({"urls": environment.urls(), **environment.access()._asdict()})
        self._connection, self._schemas = connection, schemas
        self._tables: dict[CatalogEntry, MessageTable | TaskTable] = {}
        self._next_listing = 0.0

    def tables(self) -> list[Table]:
        if time.monotonic() >= self._next_listing:
            self._tables = {each: self._tables.get(each) or self._open(each) for each in read_catalog(self._connection)}
            self._next_listing = time.monotonic() + LIST_SECONDS
        served: list[Table] = [table for entry, table in self._tables.items() if self._serves(entry)]
        if served:
            return served
        if elsewhere := sorted({entry.schema for entry in self._tables if entry.schema and entry.name == TABLE}):
            raise TableMissing(
                f"the table {TABLE} is only in other schemas: add schema={','.join(elsewhere[:3])} to the parameters "
                "of the URL, or schema=* for all"
            )
        raise TableMissing(TABLE_MISSING_TEXT)

    def _open(self, entry: CatalogEntry) -> MessageTable | TaskTable:
        if entry.name == TABLE:
            return MessageTable(self._connection, entry.schema, self.sender)
        return TaskTable(self._connection, entry.schema, self.destination)

    def _serves(self, entry: CatalogEntry) -> bool:
        # Skip an unreadable table of Django tasks, since the relay's database user may have access only to the message
        # table.
        if entry.name == TASK_TABLE and not entry.is_readable:
            return False
        if not self._schemas:
            return entry.is_visible
        return "*" in self._schemas or entry.schema in self._schemas

    def unserved(self) -> dict[str, int]:
        found = {}
        for entry, table in self._tables.items():
            if not entry.is_readable:
                continue
            if not self._serves(entry):
                if first := table.first_waiting():
                    found[other_schema_warning(entry)] = first
            else:
                found |= table.left_to_other_relays()
        return found

    def handle_error(self, error: Exception) -> str | None:
        self.close()
        return TABLE_MISSING_TEXT if is_table_missing(error) else None

    def close(self) -> None:
        self._next_listing = 0.0
        self._connection.close()


def other_schema_warning(entry: CatalogEntry) -> str:
    """Return the warning for rows in a schema that the relay does not serve."""
    return (
        f"rows wait in {entry.schema}.{entry.name}, which this relay does not serve: run `raftq outbox relay` with "
        f"schema={entry.schema} among the parameters of its URL, or schema=* for all"
    )
