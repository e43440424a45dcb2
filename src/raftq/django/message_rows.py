"""Inserts the messages of one call into the outbox: all of them, or none."""

from collections.abc import Sequence
from contextlib import closing, nullcontext
from typing import Any

from django.db import InterfaceError, OperationalError, transaction

from raftq import outbox
from raftq.client.models import NextMessage


def insert(connection: Any, messages: Sequence[NextMessage]) -> None:
    """The rows are part of the connection's transaction, if it has one."""
    with transaction.atomic(connection.alias) if len(messages) > 1 else nullcontext():
        for message in messages:
            outbox.enqueue(connection, message)


def insert_and_commit(connection: Any, messages: Sequence[NextMessage], *, is_in_loop: bool) -> None:
    """For a caller without a transaction.

    connection: this thread's connection to the outbox's database.
    is_in_loop: the thread runs an event loop, so nobody would close or renew a connection that is opened here.
    """
    if not _commits_at_once(connection) or (is_in_loop and connection.connection is None):
        _insert_separately(connection, messages)
        return

    try:
        insert(connection, messages)
    except InterfaceError, OperationalError:
        # Django renews connections only around requests, and the program may make no other query.
        if connection.connection is not None and not connection.is_usable():
            connection.close()
        raise


def _commits_at_once(connection: Any) -> bool:
    """An open transaction belongs to another async job, whose rollback must not drop the call."""
    if connection.in_atomic_block:
        return False
    return bool(connection.settings_dict["AUTOCOMMIT"] if connection.connection is None else connection.autocommit)


def _insert_separately(shared: Any, messages: Sequence[NextMessage]) -> None:
    with closing(shared.copy()) as connection:
        connection.is_of_raftq = True  # no job uses it
        connection.set_autocommit(False)
        for message in messages:
            outbox.enqueue(connection, message)
        connection.commit()
