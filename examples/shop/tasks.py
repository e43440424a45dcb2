"""Django's own tasks, as a reusable app would have them. The shop's worker also runs the tasks in `worker.py`."""

import csv
from io import StringIO
from uuid import uuid4

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.mail import EmailMessage
from django.tasks import task

from examples.shop.models import Order


@task
def thank(pk: int) -> None:
    """Send a thank-you mail. A task may run twice, but mail programs show mails with the same Message-ID once."""
    order = Order.objects.get(pk=pk)
    headers = {"Message-ID": f"<order-{pk}@shop.example>"}
    EmailMessage("Thank you", f"You have paid order {pk}.", to=[order.customer], headers=headers).send()


@task
def report(customer: str) -> str:
    """Return the link to a file with the orders of the customer. Its name cannot be guessed."""
    text = StringIO()
    rows = Order.objects.filter(customer=customer).order_by("pk").values_list("pk", "cents", "paid")
    csv.writer(text).writerows([("order", "cents", "paid"), *rows])
    return str(default_storage.url(default_storage.save(f"reports/{uuid4()}.csv", ContentFile(text.getvalue()))))
