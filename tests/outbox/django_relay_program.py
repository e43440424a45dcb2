"""The Django projects of `test_django_relay.py`: `python django_relay_program.py FUNCTION SETTINGS`.

It prints the function's result as JSON.
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from unittest.mock import patch

import django
import pymysql
from django.conf import settings
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction

from raftq import Client, Worker
from raftq.client.connection import development
from raftq.outbox import deployment, table_discovery, watchdog
from raftq.outbox.interfaces import Outcome
from raftq.outbox.relay_thread import Relay


class Router:
    def db_for_read(self, *_, **__):
        return "main"

    db_for_write = db_for_read


def note(): ...


worker = Worker(task_queue="reports")


@worker.task
def report(): ...


@worker.handler("exports")
def export(): ...


def store(using="default"):
    from django.tasks import task

    with transaction.atomic(using):
        return task(note).enqueue()


def outboxes():
    from django.tasks import task

    from raftq.django.relay import worker_outboxes

    backends = [task(note).get_backend()]
    return worker_outboxes(backends, backends)


def send(relay, using="default"):
    """Return the number of rows that remain pending."""
    relay.send_waiting()
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT count(*) FROM raftq_outboxtask WHERE expires_at IS NULL")
        return cursor.fetchone()[0]


def empty_default(client):
    store("main")
    relays = [Relay(outbox, client) for outbox in outboxes()]
    return {relay.label: {"pending": send(relay, "main"), "has_polled": relay.last_poll_at > 0} for relay in relays}


def development_relay(client):
    """Return the rows that a relay of `raftq dev` leaves: alone, and beside the relay of a deployment."""

    def send_in_development():
        store()
        with patch.dict(os.environ, {development.NODES_VARIABLE: "http://127.0.0.1:7701"}):
            return send(Relay(*outboxes(), client))

    alone = send_in_development()
    deployed = Relay(*outboxes(), client)
    deployed.send_waiting()
    return {"alone": alone, "beside": send_in_development(), "deployed": send(deployed)}


def query_cache(client):
    from raftq.django.models import OutboxTask

    own = connections["default"]
    relay = Relay(*outboxes(), client)
    store()
    seen = [OutboxTask.objects.get().message_id]
    send(relay)
    seen.append(OutboxTask.objects.get().message_id)
    pending = []
    for queue in ("a", "b", "c"):  # the cache misses these writes, like those of a process with another cache
        own.connection.execute("UPDATE raftq_outboxtask SET expires_at = NULL, queue = %s", [queue])
        [table, *_] = relay._outbox.tables()
        pending += table.queues()
    return {"is_sent": list(map(bool, seen)), "pending": pending, "keeps_connection": connections["default"] is own}


def query_cache_after_disconnect(client):
    [outbox] = outboxes()
    database = outbox._connection
    own = connections["default"]
    store()
    with suppress(OperationalError), closing(database), database.send_transaction():
        [(process,)] = database.execute("SELECT pg_backend_pid()")
        own.connection.execute("SELECT pg_terminate_backend(%s, 120000)", [process])
        with database.write_transaction():
            raise AssertionError("the connection is alive")
    return send_cached_row(Relay(outbox, client))


def query_cache_after_busy_database(client):
    """A relay that waits for SQLite tries to begin a hundred times a second."""
    [outbox] = outboxes()
    with transaction.atomic(), patch("raftq.outbox.connections.SQLITE_IDLE_SECONDS", 0):
        store()
        for _ in range(600):
            with suppress(OperationalError), outbox._connection.write_transaction():
                raise AssertionError("the database is not locked")
    return send_cached_row(Relay(outbox, client))


def send_cached_row(relay):
    """The application reads in another thread, since the cache tracks transactions by thread."""
    from raftq.django.models import OutboxTask

    with ThreadPoolExecutor(1) as application:
        before = application.submit(OutboxTask.objects.get).result()
        pending = send(relay)
        after = application.submit(OutboxTask.objects.get).result()
    return {"pending": pending, "is_sent": [bool(before.message_id), bool(after.message_id)]}


def costs(client):
    [outbox] = outboxes()
    found = {"idle_requests": idle_requests(Relay(outbox, client), outbox), "rows_read": []}
    template = store()
    from raftq.django.models import OutboxTask

    row = OutboxTask.objects.get(result_id=template.id)
    # The statistics are from a time without a backlog, and then from the backlog.
    copy_row(row, settings.BACKLOG, expires_at=row.enqueued_at, message_id="1")
    analyze()
    copy_row(row, settings.BACKLOG)
    for _ in range(2):
        found["rows_read"].append(rows_read_by_claim(outbox))
        if settings.OUTBOX_URL:
            with closing(table_discovery.open_outbox(settings.OUTBOX_URL)) as standalone:
                found["rows_read"].append(rows_read_by_claim(standalone))
        analyze()
    return found


def idle_requests(relay, outbox):
    """Count the requests of a poll that includes a cleaning. The listing and the heartbeat have own intervals."""
    with patch.object(deployment, "RENEWAL_SECONDS", 3600):
        relay.send_waiting()
    outbox._next_listing = time.monotonic() + 3600
    requests = []
    with outbox._connection.wrapper.execute_wrapper(lambda execute, *args: requests.append(1) or execute(*args)):
        relay.send_waiting()
    return len(requests)


def copy_row(row, count, **columns):
    model = type(row)
    copies = (model(backend=row.backend, queue=row.queue, job=row.job, **columns) for _ in range(count))
    model.objects.bulk_create(copies, batch_size=1000)


def analyze():
    with connection.cursor() as cursor:
        cursor.execute(f"ANALYZE {'TABLE' * (connection.vendor == 'mysql')} raftq_outboxtask")


def rows_read_by_claim(outbox):
    database = outbox._connection

    def rows_read():
        if database.dialect == "mysql":
            return sum(int(value) for _, value in database.execute("SHOW SESSION STATUS LIKE %s", "Handler_read%"))
        counts = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE %s"
        return int(database.execute(counts, "raftq_outbox%")[0][0])

    [table] = [each for each in outbox.tables() if each.queues()]
    with database.transaction():
        before = rows_read()
        with table.claim_oldest("default", 10) as rows:
            assert len(rows) == 10
            assert not table.record_outcomes([Outcome(row, "1", "") for row in rows])
        return rows_read() - before


def locked_table(_client):
    """The watchdog would raise, so only the server's timeout lets this return."""
    [outbox] = outboxes()
    outbox.tables()
    before = outbox.is_idle(is_cleaning_due=True)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK TABLE raftq_outboxtask {'WRITE' * (connection.vendor == 'mysql')}")
        return [before, outbox.is_idle(is_cleaning_due=True)]


def probes(client):
    """Return for each relay what its probes find before and after a task is stored, or None if it does not probe."""
    [outbox] = outboxes()
    with closing(table_discovery.open_outbox(settings.OUTBOX_URL)) if settings.OUTBOX_URL else nullcontext() as alone:
        relayed = [each for each in (outbox, alone) if each is not None]
        for each in relayed:
            Relay(each, client).send_waiting()
        functions = [each.probe() for each in relayed]
        before = [function and function() for function in functions]
        store()
        return [before, [function and function() for function in functions]]


def read_only(client):
    """Return the error of each kind of call in a read-only transaction, after its callback of `on_commit` has sent."""
    from django.tasks import task

    calls = {
        "task": report.enqueue,
        "many tasks": lambda: report.enqueue_many([report.message()] * 2),
        "handler": export.enqueue,
        "Django task": task(note).enqueue,
    }
    errors = {}
    for name, call in calls.items():
        with read_only_transaction():
            transaction.on_commit(call)
        try:
            with read_only_transaction():
                call()
        except transaction.TransactionManagementError as error:
            errors[name] = str(error)
    return {"errors": errors, "sent": [client.purge_queue(queue) for queue in ("reports", "exports", "default")]}


@contextmanager
def read_only_transaction():
    statement = "PRAGMA query_only = ON" if connection.vendor == "sqlite" else "SET TRANSACTION READ ONLY"
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute(statement)
        yield


def main(function, given):
    pymysql.version_info = (2, 2, 7, "final", 0)  # Django asks for a version of mysqlclient
    pymysql.install_as_MySQLdb()
    watchdog.TIMEOUT_SECONDS = (120, 120)
    apps = ["raftq.django", *given.pop("APPS", ())]
    settings.configure(INSTALLED_APPS=apps, TASKS={"default": {"BACKEND": "raftq.django.RaftqBackend"}}, **given)
    django.setup()
    alias = list(settings.DATABASES)[-1]
    call_command("migrate", database=alias, verbosity=0)
    call_command("flush", database=alias, interactive=False, verbosity=0)
    with Client() as client:
        print(json.dumps(globals()[function](client)))


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
