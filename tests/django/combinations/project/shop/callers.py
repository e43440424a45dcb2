"""Each caller enqueues one call that is rolled back, and one that is committed."""

import asyncio
import re
from functools import partial

from asgiref.sync import sync_to_async
from asgiref.testing import ApplicationCommunicator
from django.core.asgi import get_asgi_application
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from shop.models import Order
from shop.tasks import call_from_job, commit_if_manual, note, order, order_in_transaction

TEXTS = "rolled back", "committed"
background_tasks = []
response_has_left = asyncio.Event()


def committing_middleware(get_response):
    """It is synchronous, so an async view runs within `async_to_sync`."""

    def middleware(request):
        response = get_response(request)
        commit_if_manual()
        return response

    return middleware


def view(_request, text):
    if connection.settings_dict["ATOMIC_REQUESTS"]:
        order_in_view(text)
    else:
        transaction.atomic(order_in_view)(text)
    return HttpResponse()


def order_in_view(text):
    if connection.settings_dict["AUTOCOMMIT"]:
        transaction.on_commit(partial(note.enqueue, f"{text}: on_commit"))

    try:
        order(text)
    except transaction.TransactionManagementError as refusal:  # then its advice must work
        advice = re.search(r"on_commit\((?:.*using='(\w+)')?", str(refusal))
        transaction.on_commit(partial(note.enqueue, text), using=advice[1])
        if text == "rolled back":
            raise LookupError from None


@transaction.non_atomic_requests
@transaction.non_atomic_requests("legacy")
async def async_view(_request, text):
    block = transaction.atomic()
    await sync_to_async(block.__enter__)()
    await Order.objects.acreate(text=text)
    await note.aenqueue(text)
    await sync_to_async(transaction.set_rollback)(text == "rolled back")
    await sync_to_async(block.__exit__)(None, None, None)
    return HttpResponse()


@transaction.non_atomic_requests
@transaction.non_atomic_requests("legacy")
async def view_with_background_task(_request, text):
    async def follow_up():
        await response_has_left.wait()
        if text == "rolled back":  # the request's thread is gone, so a transaction needs another
            await asyncio.to_thread(order_in_transaction, text)
        else:
            await note.aenqueue(text)

    background_tasks.append(asyncio.create_task(follow_up()))
    return HttpResponse()


urlpatterns = [
    path("view/<text>", view),
    path("async_view/<text>", async_view),
    path("background/<text>", view_with_background_task),
]


async def request_with_asgi(caller):
    for text in TEXTS:
        scope = {"type": "http", "method": "GET", "path": f"/{caller}/{text}", "headers": []}
        server = ApplicationCommunicator(get_asgi_application(), scope)
        await server.send_input({"type": "http.request"})
        assert (await server.receive_output(60))["status"] == 200
        await server.wait(60)

    response_has_left.set()
    await asyncio.gather(*background_tasks)


def call(caller):
    if caller == "view":
        client = Client(raise_request_exception=False)
        assert [client.get(f"/view/{text}").status_code for text in TEXTS] == [500, 200]
    elif caller in ("async_view", "background"):
        asyncio.run(request_with_asgi(caller))
    elif caller == "job":
        call_from_job.enqueue()
    else:
        for text in TEXTS:
            order_in_transaction(text)
