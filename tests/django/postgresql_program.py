"""The Django project of `test_postgresql.py`: `python postgresql_program.py DATABASE`. It prints JSON."""

import asyncio
import json
import sys
from contextlib import suppress
from contextvars import Context

import django
from django.conf import settings
from django.core.management import call_command
from django.db import DataError, OperationalError, connection, transaction
from psycopg.sql import SQL, Identifier

from raftq import Client, JobFailed, Refused, Worker, checkpoint, current_delivery
from raftq.worker.threads import django_connections

worker = Worker(backoff_seconds=0)
posted, booked = [], []


@worker.task(queue="ledger", strict_order=True, group_by="account")
def post(account: str, text: str):
    posted.append(text)


@worker.task(result_seconds=60)
def fulfil(end: str) -> str:
    with transaction.atomic():
        checkpoint("book", book, end)
        if end == "aborted":
            abort()

    if not current_delivery().failures:
        raise ConnectionError
    return "done"


STATEMENTS = {
    "composed read": SQL("SELECT count(*) FROM {}").format(Identifier("bookings")),
    "composed write": SQL("INSERT INTO {} VALUES ('composed')").format(Identifier("bookings")),
    "bytes": b"SELECT 1",
    "lock": "WITH rows AS (SELECT * FROM bookings FOR NO KEY UPDATE) SELECT * FROM rows",
}


@worker.task(result_seconds=60)
def roll_back_once(statement: str) -> str:
    with transaction.atomic():
        checkpoint("run", lambda: connection.cursor().execute(STATEMENTS[statement]) and None)
        if not current_delivery().failures:
            raise ConnectionError
    return "done"


def book(end):
    booked.append(end)
    connection.cursor().execute("WITH new AS (INSERT INTO bookings VALUES (%s) RETURNING 1) SELECT * FROM new", [end])


def abort():
    """PostgreSQL then turns the COMMIT into a rollback, and reports no error."""
    with suppress(DataError):
        connection.cursor().execute("SELECT 1 / 0")


def as_job(function):
    django_connections.begin_job()
    function()


def post_beside_the_transaction_of_another_job():
    block, other_job = transaction.atomic(), Context()
    other_job.run(as_job, block.__enter__)
    Context().run(as_job, lambda: post.enqueue("ada", "beside a rollback"))
    other_job.run(block.__exit__, KeyError, KeyError(), None)


def post_after_a_dropped_connection():
    connection.ensure_connection()
    other = connection.copy()
    other.cursor().execute("SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])
    other.close()

    with suppress(OperationalError):
        post.enqueue("ada", "raises")
    post.enqueue("ada", "reconnected")


def outcome(job):
    try:
        return job.result()
    except JobFailed as error:
        return str(error)


def main(client):
    connection.cursor().execute("CREATE TABLE bookings (name text)")
    with transaction.atomic():
        post.enqueue("ada", "in a transaction")
        with suppress(Refused):
            post.enqueue("ada", "x" * 2_000_000)
    post.enqueue("ada", "outside")
    post_beside_the_transaction_of_another_job()
    post_after_a_dropped_connection()

    with transaction.atomic():
        fulfil.signal("committed")
    with transaction.atomic():
        fulfil.signal("aborted")
        abort()

    jobs = {end: fulfil.enqueue(end) for end in ("committed", "aborted")}
    jobs |= {statement: roll_back_once.enqueue(statement) for statement in STATEMENTS}
    asyncio.run(worker.run(until_empty=True))
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM bookings")
        rows = [name for (name,) in cursor]

    return {
        "posted": posted,
        "signals": [signal.name for signal in client.signals(fulfil.queue)],
        "booked": sorted(booked),
        "rows": rows,
        "jobs": {end: outcome(job) for end, job in jobs.items()},
    }


if __name__ == "__main__":
    databases = {"default": json.loads(sys.argv[1])}
    settings.configure(INSTALLED_APPS=["raftq.django"], DATABASES=databases, RAFTQ_WORKER="__main__.worker")
    django.setup()
    call_command("migrate", verbosity=0)
    with Client() as client:
        print(json.dumps(main(client)))
