"""Chooses the connection and the table into which a SQLAlchemy session inserts an outbox row.

A session commits its databases one after the other, unless it has `twophase=True`. A message is atomic only with the
rows of its own database, so a transaction that also writes to another database is refused.
"""

from typing import Any
from weakref import WeakKeyDictionary

from raftq.common.url_secrets import without_secrets
from raftq.outbox.schema import TABLE, added_tables, qualified_name

_ADVICE = (
    "pass the connection of the rows that the message belongs to, such as "
    'session.connection(bind_arguments={"mapper": Order}), and run a relay for that database'
)

#: Outermost transaction of a session -> the engine in which it stored outbox messages.
_engines: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


def outbox_connection(session: Any) -> Any:
    """Return the connection to which the session routes an INSERT into the outbox. Raises ValueError if the session
    writes to another database. If it does so later in this transaction, its flush or commit raises the error."""
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    connection = session.connection(bind_arguments={"bind": _bind(session)})
    if not session.twophase:
        _check_atomic(session, connection.engine)
        _engines[session.get_transaction()] = connection.engine
        for name in ("after_flush_postexec", "before_commit"):
            if not event.contains(Session, name, _check_again):
                event.listen(Session, name, _check_again)
    return connection


def _bind(session: Any) -> Any:
    from sqlalchemy import insert, table

    tables = list(added_tables)
    binds = getattr(session, "binds", {})
    tables = [each for each in tables if each in binds] or tables
    try:
        return session.get_bind(mapper=None, clause=insert(tables[0] if len(tables) == 1 else table(TABLE)))
    except Exception as error:  # `get_bind` of a subclass, such as ShardedSession, may need a mapper
        candidates = set(binds.values())
        if len(candidates) != 1:
            candidates = {each for each in _connections(session) if _has_written(each) is not False}
        if len(candidates) != 1:
            raise ValueError(f"the session has no database for the table {TABLE}: {_ADVICE}") from error
        return candidates.pop()


def _connections(session: Any) -> set[Any]:
    """Return the connections of the session's transaction."""
    transaction = session.get_transaction()
    if transaction is None:
        return set()
    if hasattr(transaction, "connections"):
        return set(transaction.connections)

    # Before 2.1.7, SQLAlchemy has only a private attribute. A default for it would turn `_check_atomic` off in silence.
    entries = getattr(transaction, "_connections")  # noqa: B009 - in this form, `make check` lists the private name
    return {entry[0] for entry in entries.values()}


def _has_written(connection: Any) -> bool | None:
    """Return whether the connection's transaction has written anything, or None if this kind of database
    cannot tell.
    """
    if connection.dialect.name == "postgresql":
        return bool(connection.exec_driver_sql("SELECT txid_current_if_assigned() IS NOT NULL").scalar())
    if connection.dialect.name == "sqlite":
        return bool(connection.connection.driver_connection.in_transaction)
    return None


def _check_atomic(session: Any, engine: Any) -> None:
    connections = _connections(session)
    for other in connections:
        if other.engine is engine:
            continue
        has_written = _has_written(other)
        # This kind of database cannot tell whether the transaction has written to it. Assume that it has, unless the
        # session has written to the outbox's own database.
        if has_written is None:
            has_written = not any(_has_written(each) for each in connections if each.engine is engine)
        if has_written:
            # The repr of a URL hides its password, but not the parameter `password`.
            databases = without_secrets(f"writes to {other.engine.url!r} and has the outbox in {engine.url!r}")
            raise ValueError(
                f"the session {databases}, so one commit could fail after the other has succeeded: {_ADVICE}"
            )


def _check_again(session: Any, *_: object) -> None:
    transaction = session.get_transaction()
    if transaction is not None and (engine := _engines.get(transaction)) is not None:
        _check_atomic(session, engine)


def outbox_table_name(connection: Any) -> str:
    """Return the name of the outbox table for SQL: the table that `search_path` finds, or else the one that `add_table`
    has defined in a schema. Raises ValueError if several such schemas have the table.
    """
    translated = connection.get_execution_options().get("schema_translate_map") or {}
    schemas = {translated.get(schema, schema) for schema in {each.schema for each in added_tables} or {None}}
    names = tuple(sorted(qualified_name(schema, TABLE) for schema in schemas if schema))
    if not names or connection.dialect.name != "postgresql":
        return TABLE
    # The result is cached only if the program defines the table in one schema.
    cache: dict[tuple[str, ...], str] = connection.info.setdefault(TABLE, {}) if len(schemas) == 1 else {}
    if names not in cache:
        existing = [TABLE] if _exists(connection, TABLE) else [name for name in names if _exists(connection, name)]
        if len(existing) > 1:
            raise ValueError(f"the outbox could be {' or '.join(existing)}: choose one with search_path")
        if not existing:
            return TABLE  # the INSERT will report that the table is missing
        cache[names] = existing[0]
    return cache[names]


def _exists(connection: Any, table: str) -> bool:
    from sqlalchemy import text

    return bool(connection.scalar(text("SELECT to_regclass(CAST(:name AS text)) IS NOT NULL"), {"name": table}))
