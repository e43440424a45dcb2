"""Tasks that are enqueued in a transaction of the database."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.db.backends.signals import connection_created
from django.test import override_settings
from django.utils import timezone

from raftq import Client, NotFound, Patience, Worker, outbox
from raftq.django.models import OutboxTask
from raftq.django.relay import DEFINITION_SECONDS, ProjectOutbox, WorkerScope
from raftq.outbox import connections, relay_thread, table_discovery
from raftq.outbox.relay_thread import Relay
from raftq.testing import Server
from tests.django.conftest import Run
from tests.django.tasks import done, fail, note, send


@pytest.fixture(autouse=True)
def _clean() -> Iterator[None]:
    done.clear()
    yield
    OutboxTask.objects.all().delete()


@pytest.fixture
def relay(client: Client) -> Relay:
    return Relay(ProjectOutbox("default", 0), client)


def bodies(client: Client) -> list[object]:
    return [message.body["args"][0] for message in client.queue("default").peek(limit=500).messages]


def test_a_task_is_sent_if_and_only_if_its_transaction_commits(client: Client, run: Run) -> None:
    with transaction.atomic():
        note.enqueue("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        result = fail.enqueue(0)
        assert client.queues() == []
    run()
    assert done == [(1, result.id)]


@pytest.mark.parametrize("outer", ["default", "orders"])
@pytest.mark.parametrize("inner", ["default", "orders"])
def test_a_task_is_sent_only_if_the_transactions_of_all_databases_commit(
    client: Client, relay: Relay, outer: str, inner: str
) -> None:
    for undone in ("inner", "outer", "none"):
        with transaction.atomic(outer):
            with transaction.atomic(inner):
                note.enqueue(f"undone: {undone}")
                transaction.set_rollback(undone == "inner", inner)
            transaction.set_rollback(undone == "outer", outer)
    relay.send_waiting()
    assert bodies(client) == ["undone: none"]


def test_a_task_waits_for_the_transaction_of_another_database(client: Client, relay: Relay) -> None:
    with transaction.atomic("orders"):
        note.enqueue("order")
        relay.send_waiting()
        assert client.queues() == []
    relay.send_waiting()
    assert bodies(client) == ["order"]


def test_the_log_names_a_task_that_was_not_sent_since_another_database_did_not_commit(
    client: Client, relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    with transaction.atomic("orders"):
        task = note.enqueue("order")
        transaction.set_rollback(True, "orders")
    OutboxTask.objects.update(expires_at=timezone.now())
    relay.send_waiting()
    relay.send_waiting()
    [line] = caplog.messages
    assert line.startswith(f"the task tests.django.tasks.note {task.id} was not sent: ")
    assert client.queues() == []


def test_a_task_of_an_async_function_belongs_to_the_transaction_around_it(client: Client, relay: Relay) -> None:
    for undone in (True, False):
        with transaction.atomic():
            async_to_sync(note.aenqueue)(f"undone: {undone}")
            transaction.set_rollback(undone)
    relay.send_waiting()
    assert bodies(client) == ["undone: False"]


def test_a_transaction_without_autocommit_decides_about_its_tasks(client: Client, relay: Relay) -> None:
    transaction.set_autocommit(False)
    try:
        note.enqueue("rolled back")
        transaction.rollback()
        note.enqueue("committed")
        transaction.commit()
    finally:
        transaction.set_autocommit(True)
    relay.send_waiting()
    assert bodies(client) == ["committed"]


def test_a_database_without_autocommit_has_an_outbox(client: Client, relay: Relay) -> None:
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False
    try:
        note.enqueue("rolled back")
        transaction.rollback()
        note.enqueue("committed")
        transaction.commit()
        relay.send_waiting()
        connection.close()
        assert OutboxTask.objects.get().message_id
    finally:
        connection.settings_dict["AUTOCOMMIT"] = True
        connection.close()
    assert bodies(client) == ["committed"]


def test_a_task_is_refused_if_the_end_of_its_transaction_cannot_be_learned(client: Client) -> None:
    transaction.set_autocommit(False, "orders")
    try:
        with pytest.raises(transaction.TransactionManagementError, match=r"after transaction.commit\(using='orders'\)"):
            note.enqueue("in an order")
    finally:
        transaction.set_autocommit(True, "orders")
    note.enqueue("after it")
    assert bodies(client) == ["after it"]


def test_a_task_outside_of_transactions_is_sent_at_once(client: Client) -> None:
    note.enqueue("now")
    assert bodies(client) == ["now"]


@pytest.mark.filterwarnings("ignore:the task is sent before")  # django-tasks 0.9
def test_without_the_application_a_task_is_sent_at_once(client: Client) -> None:
    with override_settings(INSTALLED_APPS=[]), transaction.atomic():
        note.enqueue("now")
        assert bodies(client) == ["now"]


def test_tasks_are_sent_in_their_order(client: Client, relay: Relay) -> None:
    with transaction.atomic():
        for number in range(250):
            note.enqueue(number)
    relay.send_waiting()
    assert bodies(client) == list(range(250))


def test_a_task_is_enqueued_once_though_its_relay_was_killed(
    client: Client, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    with transaction.atomic():
        note.enqueue("once")

    def killed(*_: object) -> None:
        raise DatabaseError("the process was killed")

    with monkeypatch.context() as patched:
        patched.setattr(type(OutboxTask.objects.all()), "bulk_update", killed)
        Relay(ProjectOutbox("default", 0), client).send_waiting()
    assert bodies(client) == ["once"]
    relay.send_waiting()
    assert bodies(client) == ["once"]
    assert client.queue("default").stats()["totals"]["duplicates"] == 1


def test_before_the_first_migration_the_log_says_once_what_helps(
    relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    call_command("migrate", "raftq", "zero", verbosity=0)
    try:
        relay.send_waiting()
        relay.send_waiting()
    finally:
        call_command("migrate", verbosity=0)
    [line] = caplog.messages
    assert line.endswith("the table raftq_outboxtask is missing: run `python manage.py migrate`")
    relay.send_waiting()
    assert caplog.messages == [line]


def test_a_task_that_the_cluster_refuses_delays_no_other(client: Client, relay: Relay) -> None:
    with transaction.atomic():
        note.enqueue("first")
        large = note.enqueue("x" * (2 << 20))
        note.enqueue("last")
    relay.send_waiting()
    assert bodies(client) == ["first", "last"]
    assert "at most 1,048,576 bytes" in OutboxTask.objects.get(result_id=large.id).refusal


def test_a_full_queue_takes_what_fits_and_delays_no_other(raftq_server: Server, client: Client) -> None:
    client.queue("default").define(max_messages=2)
    with transaction.atomic():
        for number in range(5):
            note.enqueue(number)
        send.enqueue("ada")
    with Client(raftq_server.url, patience=Patience(timeout_seconds=0, attempt_seconds=60)) as hasty:
        relay = Relay(ProjectOutbox("default", 0), hasty)
        for _ in range(5):
            relay.send_waiting()
        assert bodies(client) == [0, 1]
        assert client.queue("mails").stats()["ready"] == 1
        client.queue("default").change(max_messages=None)
        relay.send_waiting()
    assert bodies(client) == [0, 1, 2, 3, 4]
    assert client.queue("default").stats()["totals"]["duplicates"] == 0


def test_a_message_for_a_handler_commits_with_the_rows_of_the_project(client: Client) -> None:
    with transaction.atomic():
        outbox.enqueue(connection, "others", "committed 100%")
    with transaction.atomic():
        outbox.enqueue(connection, "others", "rolled back")
        transaction.set_rollback(True)
    table = table_discovery.open_outbox(f"sqlite:///{connection.settings_dict['NAME']}")
    Relay(table, client).send_waiting()
    table.close()
    assert [message.body for message in client.queue("others").peek().messages] == ["committed 100%"]


def test_the_worker_of_the_project_sends_messages_too(client: Client, run: Run) -> None:
    client.queue("others").define()
    with transaction.atomic():
        outbox.enqueue(connection, "others", "message")
    run()
    assert [message.body for message in client.queue("others").peek().messages] == ["message"]


def test_a_worker_of_the_project_lets_another_define_a_new_queue_first(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 1.0)
    monkeypatch.setattr(relay_thread, "time", clock)
    with transaction.atomic():
        for queue in ("defined", "undefined"):
            outbox.enqueue(connection, queue, "message")
    relay = Relay(ProjectOutbox("default", 0, sends_messages=True), client)
    relay.send_waiting()
    assert "the queue defined does not exist" in caplog.text
    client.queue("defined").define(max_leased_per_group=1)
    relay.send_waiting()
    assert client.queue("defined").stats()["ready"] == 1
    with pytest.raises(NotFound):
        client.queue("undefined").stats()
    clock.monotonic = lambda: 1.0 + DEFINITION_SECONDS
    relay.send_waiting()
    assert client.queue("undefined").stats()["ready"] == 1


@pytest.fixture
def standalone(client: Client) -> Iterator[Relay]:
    """A relay that does not use Django."""
    with closing(table_discovery.open_outbox(f"sqlite:///{connection.settings_dict['NAME']}")) as tables:
        yield Relay(tables, client)


def test_a_relay_without_django_sends_the_same_tasks(client: Client, relay: Relay, standalone: Relay) -> None:
    later = note.using(priority=50, run_after=timezone.now() + timedelta(hours=1))
    for each in (relay, standalone):
        with transaction.atomic():
            result = later.enqueue({"b": "\0", "a": 1e16})
        each.send_waiting()
        result.refresh()
    first, second = client.queue("default").peek(state="delayed").messages
    assert second.body == first.body | {"result_id": result.id}
    assert second.priority == first.priority
    assert second.due_ms == pytest.approx(first.due_ms, abs=600_000)
    rows = OutboxTask.objects.order_by("number")
    assert [row.message_id for row in rows] == [first.id, second.id]
    assert rows[1].expires_at == later.run_after + timedelta(days=2)


def test_a_relay_without_django_reports_tasks_of_another_namespace(
    client: Client, standalone: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    with transaction.atomic():
        note.using(backend="reports", queue_name="reports").enqueue("office")
        note.enqueue("here")
    standalone.send_waiting()
    assert bodies(client) == ["here"]
    assert OutboxTask.objects.get(expires_at=None).backend == "reports"
    standalone.survey()
    assert caplog.messages == []  # their own relay may be about to send them
    standalone.survey()
    standalone.survey()
    [line] = caplog.messages
    assert line.endswith("run `manage.py raftq_worker --backend reports`")


@pytest.mark.parametrize("kind", ["relay", "standalone"])
def test_tenants_that_share_a_backend_get_only_their_own_tasks(client, kind, request, monkeypatch, caplog):
    with transaction.atomic():
        for namespace in ("7", "", "7", "default"):
            monkeypatch.setenv("RAFTQ_NAMESPACE", namespace)
            note.enqueue(namespace)
    relay = request.getfixturevalue(kind)
    relay.send_waiting()
    assert bodies(client) == ["", "default"]
    relay.survey()
    relay.survey()
    [line] = caplog.messages
    assert line.startswith("tasks of the backend default wait")
    monkeypatch.setenv("RAFTQ_NAMESPACE", "7")
    with Client() as tenant:
        Relay(ProjectOutbox("default", 0), tenant).send_waiting()
        assert bodies(tenant) == ["7", "7"]
        tenant.delete_queue("default")


def test_a_worker_reports_the_rows_that_it_does_not_send(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    with transaction.atomic():
        note.enqueue("task")
        outbox.enqueue(connection, "others", "message")
    relay = Relay(ProjectOutbox("reports", 0, surveyed=WorkerScope(frozenset({"reports"}), False)), client)
    relay.survey()
    relay.survey()
    tasks, messages = caplog.messages
    assert "--backend default" in tasks
    assert "run `raftq outbox relay`" in messages
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM raftq_outbox_messages")


def test_a_row_without_instructions_is_sent(client: Client, relay: Relay) -> None:
    """As raftq 0.4.0 writes it."""
    OutboxTask.objects.create(backend="default", queue="default", job={"task": note.module_path, "args": ["old"]})
    relay.send_waiting()
    assert bodies(client) == ["old"]


def test_a_request_that_has_read_can_write_while_the_relay_waits_for_it(
    client: Client, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    with transaction.atomic():
        note.enqueue("task")
    with closing(sqlite3.connect(connection.settings_dict["NAME"])) as request:
        written = list[Any]()

        def write(_seconds: float) -> None:
            written.append(request.execute("UPDATE django_migrations SET app = app"))
            request.commit()

        monkeypatch.setattr(connections, "time", SimpleNamespace(sleep=write, monotonic=time.monotonic))
        request.execute("BEGIN")
        request.execute("SELECT * FROM django_migrations").fetchall()
        relay.send_waiting()
    assert len(written) == 1
    assert OutboxTask.objects.get().message_id


def test_a_task_that_was_rolled_back_does_not_release_another(client: Client, relay: Relay) -> None:
    with transaction.atomic("orders"):
        with transaction.atomic():
            note.enqueue("rolled back")
            transaction.set_rollback(True)
        with transaction.atomic("orders"):
            note.enqueue("gets the same number")
            transaction.set_rollback(True, "orders")
    relay.send_waiting()
    assert client.queues() == []


def test_a_worker_leaves_messages_that_need_a_codec_to_another_relay(
    client: Client, standalone: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    @Worker(codec=Mock()).handler("secrets")
    def keep(text: str) -> None: ...

    @Worker().handler("others")
    def show(text: str) -> None: ...

    def sent(queue: str) -> list[object]:
        return [message.body for message in client.queue(queue).peek().messages]

    for queue in ("secrets", "others"):
        client.queue(queue).define()
    with transaction.atomic():
        outbox.enqueue(connection, "secrets", "before")
        outbox.enqueue(connection, keep, "secret")
        outbox.enqueue(connection, "secrets", "after")
        outbox.enqueue(connection, show, "public")
    scope = WorkerScope(frozenset({"default"}), True)
    relay = Relay(ProjectOutbox("default", 0, sends_messages=True, surveyed=scope), client)
    relay.send_waiting()
    assert (sent("secrets"), sent("others")) == (["before"], ["public"])
    relay.survey()
    relay.survey()
    [line] = caplog.messages
    assert line.startswith("messages for secrets wait")
    assert "need a codec" in line
    standalone.send_waiting()
    assert sent("secrets") == ["before"]


def test_a_worker_that_runs_until_empty_closes_its_database_connections(run: Run) -> None:
    opened = []

    def note_connection(connection: Any, **_: Any) -> None:
        if not connection.is_in_memory_db():  # Django never closes those
            opened.append(connection)

    connection_created.connect(note_connection)
    try:
        run()
    finally:
        connection_created.disconnect(note_connection)
    assert {each.connection for each in opened} == {None}
