"""A program with Django and Flask that runs a few jobs on one road: `python -m THIS_MODULE MODE FORM`.

MODE is one of `modes.MODES`, and FORM is `single` or `bulk`. The jobs write what they see to the file `events`.
"""

import asyncio
import json
import sys
from pathlib import Path

import django
import flask
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction

from raftq import AsyncClient, NewMessage, Worker, current_async_delivery
from raftq.client.consuming.current_delivery import in_bulk_call
from raftq.client.encoding import tracing

BODIES = ["looks", "leaks", "stores", "forgets", "raises"]
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def note(event, body, value):
    with Path("events").open("a") as file:
        file.write(json.dumps([event, body, value]) + "\n")


def tear_down(error):
    note("teardown", flask.g.get("body"), error and type(error).__name__)


def work(body):
    note("earlier state", body, list(flask.g))
    flask.g.body = body

    match body:
        case "looks":
            delivery = current_async_delivery()
            note("delivery", body, delivery and delivery.body)
            note("is bulk", body, in_bulk_call.get())
            note("trace", body, tracing.outgoing_attributes().get("traceparent"))
        case "leaks" | "stores":
            if body == "leaks":
                transaction.set_autocommit(False)
            with connection.cursor() as cursor:
                cursor.execute("INSERT INTO words VALUES (%s)", [body])
        case "forgets":
            asyncio.sleep(0)
        case "raises":
            raise ConnectionError


def one(body: str) -> None:
    work(body)


def many(bodies: list[str]) -> None:
    work(*bodies)


async def async_one(body: str) -> None:
    await sync_to_async(work)(body)


async def async_many(bodies: list[str]) -> None:
    await sync_to_async(work)(*bodies)


def build(mode, form, client=None):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
    settings.configure(
        DATABASES={"default": database}, INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"]
    )
    django.setup()

    app = flask.Flask("shop")
    app.teardown_appcontext(tear_down)
    app.app_context().push()

    worker = Worker(client, concurrency=1, retries=0, processes=1 if mode == "process" else None)
    if form == "single":
        worker.handler("jobs")(async_one if mode == "coroutine" else one)
    else:
        worker.bulk_handler("jobs", size=1)(async_many if mode == "coroutine" else many)
    return worker


async def main():
    from tests.client.memory_node import URL, MemoryNode  # a handler process needs no node

    global worker
    async with AsyncClient(URL, transport=MemoryNode()) as client:
        worker = build(*sys.argv[1:], client)
        await client.enqueue("jobs", [NewMessage(body=body, attributes={"traceparent": TRACE}) for body in BODIES])
        await worker.run(signals=False, until_empty=True)

        for letter in (await client.peek("jobs.dead")).messages:
            note("dead letter", letter.body, letter.dead_letter.reason)


if __name__ == "__main__":
    asyncio.run(main())
elif __name__ == "__mp_main__":
    worker = build(*sys.argv[1:])
