"""A task for each way to fail. Child processes import this module too."""

import os
import threading
import time
from decimal import InvalidOperation

from django.tasks import task

from raftq import Client, current_delivery
from raftq.django import task_options

#: Ends the tasks that block.
released = threading.Event()


@task
def raises():
    raise InvalidOperation("no number")


@task
def exits():
    raise SystemExit(3)


@task
@task_options(retries=0)
def crashes():
    os._exit(3)


@task
@task_options(retries=0, timeout_seconds=0.1)
def hangs():
    released.wait()


@task
def returns_an_object():
    return object()


@task
def returns_too_much():
    return "x" * 70_000


@task(takes_context=True)
def is_cancelled(context, blocks):
    with Client(os.environ["RAFTQ_URL"]) as client:
        client.cancel_message(*context.task_result.id.split(":"))
    if not blocks:
        raise LookupError
    while not current_delivery().lost:
        time.sleep(0.01)


@task
@task_options(retry_on=lambda error: isinstance(error.__cause__, ConnectionError))
def raises_with_a_cause(is_temporary):
    raise LookupError from (ConnectionError() if is_temporary else KeyError())


@task
@task_options(retry_on=ConnectionError, timeout_seconds=0.1)
def converts_its_timeout():
    try:
        released.wait()
    except TimeoutError:
        raise LookupError from None
