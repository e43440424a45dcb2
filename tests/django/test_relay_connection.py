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


def test_a_database_that_cannot_be_reached_does_not_count_as_one_without_an_outbox(tmp_path, monkeypatch):
    (tmp_path / "closed").symlink_to(tmp_path / "closed")  # root may enter every real folder
    with closing(RelayConnection("default")) as relay:
        monkeypatch.setitem(relay.wrapper.settings_dict, "NAME", tmp_path / "missing.db")
        assert not relay.may_have_outbox()

        monkeypatch.setitem(relay.wrapper.settings_dict, "NAME", tmp_path / "closed" / "shop.db")
        with pytest.raises(OSError, match="symbolic links"):
            relay.may_have_outbox()
