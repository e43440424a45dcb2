from typing import Any

from django.core import signing
from django.core.files.storage import default_storage
from django.db import transaction
from django.forms import FileField, Form, modelform_factory
from django.http import Http404, HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.tasks import TaskResultStatus
from django.tasks.exceptions import TaskResultDoesNotExist
from django.urls import reverse
from django.views.decorators.http import require_http_methods, require_POST

from examples.shop.models import Order
from examples.shop.tasks import report
from examples.shop.worker import pay, split, summarize
from raftq import Client, NotFound

OrderForm = modelform_factory(Order, fields=["customer", "cents"])
ReportForm = modelform_factory(Order, fields=["customer"])
client = Client()


class UploadForm(Form):
    file = FileField()


@require_POST
@transaction.atomic
def order(request: HttpRequest) -> JsonResponse:
    """Store an order. Its payment is enqueued if, and only if, the transaction commits."""
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    stored = form.save()
    pay.using(group=stored.customer).enqueue(stored.pk)
    return accepted("order", stored.pk)


def show_order(_request: HttpRequest, pk: int) -> JsonResponse:
    return JsonResponse({"paid": get_object_or_404(Order, pk=pk).paid})


@require_POST
def order_report(request: HttpRequest) -> JsonResponse:
    form = ReportForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    # Ids of tasks can be guessed, and a report is for its customer only.
    return accepted("report", signing.dumps(report.enqueue(form.cleaned_data["customer"]).id))


def show_report(_request: HttpRequest, signed: str) -> JsonResponse:
    try:
        result = report.get_result(signing.loads(signed))
    except (signing.BadSignature, TaskResultDoesNotExist) as error:
        raise Http404 from error
    link = result.return_value if result.status == TaskResultStatus.SUCCESSFUL else None
    return JsonResponse({"status": result.status, "link": link})


@require_POST
def upload(request: HttpRequest, task: Any, queue: str) -> JsonResponse:
    """Store a file, and enqueue a job for `task` to process it."""
    form = UploadForm(request.POST, request.FILES)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    name = default_storage.save(f"{queue}/file", form.cleaned_data["file"])
    return accepted(queue, task.enqueue(name).id)


@require_http_methods(["GET", "DELETE"])
def show_job(request: HttpRequest, pk: str, queue: str) -> JsonResponse:
    """Show the progress or the result of a job. DELETE cancels the job."""
    try:
        if request.method == "DELETE":
            client.cancel_message(queue, pk)
        job = client.job(queue, pk)
    except NotFound as error:
        raise Http404 from error
    return JsonResponse({name: getattr(job, name) for name in ("state", "progress", "result", "reason")})


@require_POST
def catalogue(request: HttpRequest) -> JsonResponse:
    """Store a file with products, and import its parts in parallel. An invalid row fails only its own part."""
    form = UploadForm(request.POST, request.FILES)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    name = default_storage.save("catalogue", form.cleaned_data["file"])
    with client.batch(name, then=summarize.message(name), dead="count") as batch:
        split.using(batch=batch).enqueue(name)
    return accepted("catalogue", name)


def show_catalogue(_request: HttpRequest, name: str) -> JsonResponse:
    try:
        batch = client.batch(name).wait(0)
    except NotFound as error:
        raise Http404 from error
    return JsonResponse({"state": batch.state, "parts": batch.parts, "left": batch.left, "summary": summary(name)})


def summary(name: str) -> str | None:
    """Return the summary of a catalogue import, or None if it is not written yet."""
    if not default_storage.exists(f"{name}.txt"):
        return None
    with default_storage.open(f"{name}.txt", "r") as file:
        return str(file.read())


def accepted(view: str, pk: object) -> JsonResponse:
    return JsonResponse({"url": reverse(view, args=[pk])}, status=202)
