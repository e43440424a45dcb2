"""Django knows the outbox's table of messages, but its ORM never reads it."""

import io
from contextlib import closing
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.mysql.features import DatabaseFeatures as MysqlFeatures
from django.test import override_settings

from raftq import outbox
from tests.django import tasks


def row_count():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT count(*) FROM raftq_outbox_messages").fetchone()[0]


def test_rows_survive_migrate_stay_out_of_dumps_and_are_flushed():
    outbox.enqueue(connection, "mails", "hello")
    call_command("migrate", verbosity=0)
    with override_settings(MIGRATION_MODULES={"raftq": None}):
        call_command("migrate", run_syncdb=True, verbosity=0)
    assert row_count() == 1

    for options in [], ["--all"]:
        call_command("dumpdata", *options, stdout=(dump := io.StringIO()))
        assert dump.getvalue().strip() == "[]"

    call_command("flush", interactive=False, inhibit_post_migrate=True, verbosity=0)
    assert row_count() == 0


def test_the_migrations_match_the_models():
    call_command("makemigrations", "raftq", "--check", "--dry-run", verbosity=0)


def test_without_migrations_the_table_has_the_same_sql(tmp_path, monkeypatch):
    def definitions(connection):
        with connection.cursor() as cursor:
            query = "SELECT sql FROM sqlite_master WHERE tbl_name = 'raftq_outbox_messages' ORDER BY name"
            return cursor.execute(query).fetchall()

    previous = connections["stock"]
    with closing(previous.copy()) as new, override_settings(MIGRATION_MODULES={"raftq": None}):
        new.settings_dict["NAME"] = tmp_path / "new.sqlite3"
        connections["stock"] = new
        try:
            call_command("migrate", database="stock", run_syncdb=True, verbosity=0)
        finally:
            connections["stock"] = previous
        assert definitions(new) == definitions(connection) != []


def test_mysql_gets_no_table():
    mysql = SimpleNamespace(vendor="mysql", features=MysqlFeatures(None))
    assert not apps.get_model("raftq", "OutboxMessage")._meta.can_migrate(mysql)


@pytest.mark.parametrize("table", ["raftq_outbox_messages", "raftq_outboxtask"])
def test_the_error_for_a_missing_table_names_the_dependency_of_a_migration(shop, table):
    task = shop.note if table == "raftq_outbox_messages" else tasks.note
    refused = pytest.raises((RuntimeError, OperationalError), match=r'"raftq", "0002_outbox_messages".*dependencies')
    with refused, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {table}")
        task.enqueue("too early")
