"""The shop's worker and its tasks. The setting `RAFTQ_WORKER` names the worker."""

import csv
from collections.abc import Iterator
from http import HTTPStatus
from itertools import islice
from typing import Any

import requests
from django.conf import settings
from django.core.files.storage import default_storage
from django.db import transaction
from PIL import Image

from examples.shop.models import Order, Product
from examples.shop.tasks import thank
from raftq import Worker, current_delivery

DAY = 86_400.0
worker = Worker()


@worker.task(queue="payments", strict_order=True, rate_limit=10, lease_seconds=10)
def pay(pk: int) -> None:
    """Pay an order, whose message commits together with it. Each customer's orders are paid one after another.

    If the worker is killed at any point, the job runs again. It is idempotent: the partner charges once per key, and
    only the transaction that changes `paid` enqueues the mail.
    """
    order = Order.objects.get(pk=pk)
    if order.paid is not None:
        return
    charge = {"order": order.pk, "customer": order.customer, "cents": order.cents}
    headers = {"Idempotency-Key": f"order-{order.pk}"}
    answer = requests.post(f"{settings.PARTNER_URL}/charges", json=charge, headers=headers, timeout=10)
    if answer.status_code != HTTPStatus.PAYMENT_REQUIRED:
        answer.raise_for_status()  # the job is retried, and the customer's later orders wait
    with transaction.atomic():
        if Order.objects.filter(pk=order.pk, paid=None).update(paid=answer.ok) and answer.ok:
            thank.enqueue(order.pk)


@worker.task(queue="thumbnails", process=True, retries=3, result_seconds=DAY)
def shrink(name: str) -> str:
    """Return the link to a small copy of the picture."""
    small = f"{name}.small.png"
    with default_storage.open(name) as file, Image.open(file) as image:
        image.thumbnail((200, 200))
        image.save(default_storage.path(small))
    return str(default_storage.url(small))


@worker.task(queue="imports", retries=3, result_seconds=DAY)
def import_products(name: str) -> int:
    """Store the rows of a CSV file, and return their number. A retry resumes from the progress of the last `report`.
    `report` also stops an import that was cancelled."""
    delivery = current_delivery()
    assert delivery

    done = delivery.progress["rows"] if delivery.progress else 0
    for rows in parts(name, done):
        done += store(rows)
        delivery.report({"rows": done})
    return done


def parts(name: str, first: int = 0) -> Iterator[list[dict[str, str]]]:
    """Yield 500 rows of a CSV file at a time, from the row `first` on."""
    with default_storage.open(name, "r") as file:
        rows = islice(csv.DictReader(file, restkey="surplus"), first, None)
        while some := list(islice(rows, 500)):
            yield some


@worker.task(queue="catalogues", lease_seconds=10, retries=3)
def split(name: str) -> int:
    """Add the rows of a catalogue to its batch. If this is retried within 5 minutes, dedup ids keep each part
    from being added twice."""
    delivery = current_delivery()
    assert delivery

    for number, rows in enumerate(parts(name)):
        store.using(batch=delivery.batch, dedup_id=f"{name} {number}").enqueue(rows)
    return 0


@worker.task(queue="products", lease_seconds=10, retries=3)
def store(rows: list[dict[str, Any]]) -> int:
    products = [Product(**row) for row in rows]
    Product.objects.bulk_create(products, update_conflicts=True, unique_fields=["sku"], update_fields=["name", "cents"])
    return len(products)


@worker.task(queue="summaries", lease_seconds=10)
def summarize(name: str) -> None:
    """Write how many products all parts of a catalogue had together. A failed part has no result."""
    delivery = current_delivery()
    assert delivery

    results = delivery.results()
    with default_storage.open(f"{name}.txt", "w") as file:
        file.write(f"{sum(filter(None, results)):,} products, failed parts: {results.count(None)}")
