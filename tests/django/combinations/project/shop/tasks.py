"""The job of the committed call starts a series: the database drops its connections, and two more jobs follow.

No job is retried, so a job that gets a dead connection leaves its event out.
"""

from contextlib import suppress

import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction

from raftq import Worker
from shop.models import Order

COMBINATION = settings.COMBINATION

worker = Worker(concurrency=1, total_concurrency=1, processes=1 if COMBINATION["job"] == "process" else None)


def event(text):
    with (settings.FOLDER / "events").open("a") as file:
        file.write(f"{text}\n")


def commit_if_manual():
    if not connection.settings_dict["AUTOCOMMIT"]:
        transaction.commit()


def order(text):
    """Store a row and a call. The caller's transaction is rolled back if the text says so."""
    Order.objects.create(text=text)
    note.enqueue(text)
    if text == "rolled back":
        raise LookupError


def order_in_transaction(text):
    with suppress(LookupError), transaction.atomic():
        order(text)
    commit_if_manual()


def work(text):
    with transaction.atomic():
        Order.objects.count()
    commit_if_manual()
    event(text)

    if text == "committed":
        drop_connections.using(outbox=False).enqueue()
    if text == "after the drop":
        order_in_transaction("last")


if COMBINATION["job"] == "coroutine":

    @worker.task(retries=0)
    async def note(text: str):
        await sync_to_async(work)(text)

else:

    @worker.task(retries=0)
    def note(text: str):
        work(text)


@worker.task(retries=0)
def drop_connections():
    if postgres := COMBINATION["postgres"]:
        with psycopg.connect(host=postgres["HOST"], user=postgres["USER"], dbname="postgres", autocommit=True) as admin:
            admin.execute(
                "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s",
                [connection.settings_dict["NAME"]],
            )
    note.using(outbox=False).enqueue("after the drop")


@worker.task(retries=0)
def call_from_job():
    order_in_transaction("rolled back")
    order_in_transaction("committed")


if COMBINATION["middleware"] == "middleware":

    @worker.middleware
    async def record(delivery, proceed):
        await proceed()
        if text := delivery.body.get("text"):
            await Order.objects.acreate(text="recorded")
            await sync_to_async(commit_if_manual)()
            event(f"recorded {text}")
