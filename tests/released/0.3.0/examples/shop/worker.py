"""Work that needs more than Django's tasks have: groups, processes, progress."""

from __future__ import annotations

import csv
import os
from http import HTTPStatus
from itertools import islice

import django
import requests
from django.conf import settings
from django.core.files.storage import default_storage
from django.db import transaction
from PIL import Image

from raftq import SyncDelivery, Worker

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.shop.settings")
django.setup()  # `raftq worker` and its processes import this module first, and models need the setup

from examples.shop.models import Order, Product  # noqa: E402
from examples.shop.tasks import thank  # noqa: E402

DAY = 86_400.0
worker = Worker()


@worker.handler("payments", lease_seconds=10)
def pay(customer: str) -> None:
    """Pay the oldest open order of the customer. Each order has a message, and the database has their sequence.

    If the worker is killed at any point, the next one repeats this: the partner charges once for each key, and only the
    transaction that changes `paid` enqueues the mail.
    """
    order = Order.objects.filter(customer=customer, paid=None).order_by("pk").first()
    if order is None:
        return
    charge = {"order": order.pk, "customer": customer, "cents": order.cents}
    headers = {"Idempotency-Key": f"order-{order.pk}"}
    answer = requests.post(f"{settings.PARTNER_URL}/charges", json=charge, headers=headers, timeout=10)
    if answer.status_code != HTTPStatus.PAYMENT_REQUIRED:
        answer.raise_for_status()  # to try again, while the customer's next orders wait
    with transaction.atomic():
        if Order.objects.filter(pk=order.pk, paid=None).update(paid=answer.ok) and answer.ok:
            thank.enqueue(order.pk)


@worker.handler("thumbnails", process=True, retries=3, dead_letter_queue="thumbnails.dead", result_seconds=DAY)
def shrink(name: str) -> str:
    """Return the link to a small copy of the picture."""
    small = f"{name}.small.png"
    with default_storage.open(name) as file, Image.open(file) as image:
        image.thumbnail((200, 200))
        image.save(default_storage.path(small))
    return str(default_storage.url(small))


@worker.handler("imports", retries=3, dead_letter_queue="imports.dead", result_seconds=DAY)
def import_products(delivery: SyncDelivery, name: str) -> int:
    """Store the rows of a CSV file, and return their number. `report` ends a cancelled import."""
    done = 0
    with default_storage.open(name, "r") as file:
        rows = csv.DictReader(file)
        while batch := [Product(**row) for row in islice(rows, 500)]:
            Product.objects.bulk_create(
                batch, update_conflicts=True, unique_fields=["sku"], update_fields=["name", "cents"]
            )
            done += len(batch)
            delivery.report({"rows": done})
    return done
