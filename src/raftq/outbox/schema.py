"""Defines the outbox table `raftq_outbox_messages`, for PostgreSQL and SQLite.

A row is pending until it is sent and deleted, or until the cluster refuses it. `message` is JSON, as in the HTTP API,
so that people can read it. `row_ids.py` describes `id`.
"""

from collections.abc import Sized
from functools import lru_cache
from typing import TYPE_CHECKING
from weakref import WeakSet

if TYPE_CHECKING:
    from sqlalchemy import MetaData, Table

#: The table cannot simply be called `raftq_outbox`. An index of the Django task table has that name, and tables and
#: indexes share a namespace in PostgreSQL.
TABLE = "raftq_outbox_messages"
INDEX = f"{TABLE}_waiting"
TABLE_MISSING_TEXT = f"the table {TABLE} is missing: create it with a migration. `raftq outbox sql` prints the SQL"
DJANGO_TABLE_ADVICE = (
    'run `python manage.py migrate`, with "raftq.django" in INSTALLED_APPS. A migration that enqueues needs '
    '("raftq", "0002_outbox_messages") in its dependencies'
)

#: Types of the columns `number` and `enqueued_at`, by dialect.
_TYPES = {
    "postgresql": ("bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY", "timestamp with time zone"),
    "sqlite": ("integer PRIMARY KEY AUTOINCREMENT", "datetime"),
}
DIALECTS = tuple(_TYPES)
_CREATE = f"""
CREATE TABLE IF NOT EXISTS {TABLE} (
    number %s,
    id text NOT NULL,
    queue text NOT NULL,
    message text NOT NULL,
    enqueued_at %s NOT NULL,
    refusal text
)"""
_CREATE_INDEX = f"CREATE INDEX IF NOT EXISTS {INDEX} ON {TABLE} (queue, number) WHERE refusal IS NULL"

#: Dialect -> SQL expression for the current time.
_NOW = {"postgresql": "clock_timestamp()", "sqlite": "strftime('%Y-%m-%d %H:%M:%f', 'now')"}

#: The tables that `add_table` has defined.
added_tables: WeakSet[Table] = WeakSet()


def statements(dialect: str = "postgresql") -> list[str]:
    """Return the SQL that creates the table, for a migration.

    Args:
        dialect: "postgresql" or "sqlite".
    """
    _check(dialect)
    return [_CREATE.strip() % _TYPES[dialect], _CREATE_INDEX]


def add_table(metadata: "MetaData") -> None:  # noqa: UP037 - for `inspect.signature`
    """Add the table to the metadata of SQLAlchemy. Then `create_all` and the migrations of Alembic's
    `--autogenerate` create it. Alembic would drop a table that the metadata does not have.

    Args:
        metadata: The `MetaData` of your models, such as `Base.metadata`.
    """
    from sqlalchemy import BigInteger, Column, DateTime, Identity, Index, Integer, Table, Text, text

    table = Table(
        TABLE,
        metadata,
        Column("number", BigInteger().with_variant(Integer, "sqlite"), Identity(always=True), primary_key=True),
        Column("id", Text, nullable=False),
        Column("queue", Text, nullable=False),
        Column("message", Text, nullable=False),
        Column("enqueued_at", DateTime(timezone=True), nullable=False),
        Column("refusal", Text),
        sqlite_autoincrement=True,
    )
    waiting = text("refusal IS NULL")
    Index(INDEX, table.c.queue, table.c.number, postgresql_where=waiting, sqlite_where=waiting)
    added_tables.add(table)


@lru_cache
def insert_statement(dialect: str, *markers: str, table: str = TABLE) -> str:
    """Return the INSERT statement for a row. `markers` are the driver's parameter markers for id, queue and
    message.

    The statement deliberately has no NOTIFY to wake the relay, which polls instead. In PostgreSQL, a transaction with
    NOTIFY holds a server-wide lock until it is durable, so commits would wait for each other. Such a transaction also
    cannot be prepared for a two-phase commit.
    """
    _check(dialect)
    return f"INSERT INTO {table} (id, queue, message, enqueued_at) VALUES ({', '.join(markers)}, {_NOW[dialect]})"


def qualified_name(schema: str | None, table: str) -> str:
    """Return the table's name for SQL, prefixed with the quoted schema if there is one."""
    return table if schema is None else '"{}".{}'.format(schema.replace('"', '""'), table)


def number_in(dialect: str, query: str) -> str:
    """Return an SQL condition for the few rows whose numbers the query returns.

    With IN, PostgreSQL may scan the whole table instead of looking up each number.
    """
    return f"number = ANY(ARRAY({query}))" if dialect == "postgresql" else f"number IN ({query})"


def age_seconds(dialect: str, time: str = "enqueued_at") -> str:
    """Return an SQL expression for the age of a row."""
    if dialect == "postgresql":
        return f"CASE WHEN isfinite({time}) THEN extract(epoch FROM clock_timestamp() - {time}) ELSE 0 END"
    return f"(julianday('now') - julianday({time})) * 86400"


def placeholders(values: Sized) -> str:
    return ", ".join(["%s"] * len(values))


def is_table_missing(error: BaseException, table: str = TABLE) -> bool:
    """Return whether the error means that the outbox table is missing.

    It may come from any driver, also wrapped by SQLAlchemy.
    """
    causes = [error, getattr(error, "orig", None), error.__cause__]
    if any("42P01" in (getattr(each, "sqlstate", None), getattr(each, "pgcode", None)) for each in causes):
        return table in str(error)
    return f"no such table: {table}" in str(error)


def _check(dialect: str) -> None:
    if dialect not in DIALECTS:
        raise ValueError(f"the outbox works with PostgreSQL and SQLite, not with {dialect}")
