"""A relay's connection to the project's SQLite database."""

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftq.django.relay_connection import RelayConnection
from raftq.outbox import connections
from tests.django import settings as project


def test_a_write_that_found_the_database_locked_leaves_no_open_cursor_to_the_garbage_collector(monkeypatch):
    """A thread that collects such a cursor waits for its connection, which may be waiting for that thread's lock."""
    cursors = []

    def record_cursor(execute, sql, parameters, many, context):
        cursors.append(context["cursor"].cursor)
        return execute(sql, parameters, many, context)

    with closing(sqlite3.connect(project.DATABASE)) as application, closing(RelayConnection("default")) as relay:
        relay.connect()
        application.execute("BEGIN IMMEDIATE")
        clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _seconds: application.rollback())
        monkeypatch.setattr(connections, "time", clock)

        with relay.wrapper.execute_wrapper(record_cursor), relay.write_transaction():
            assert relay.wrapper.connection.in_transaction

        refused, _successful = cursors
        with pytest.raises(sqlite3.ProgrammingError, match="closed cursor"):
            refused.fetchone()
