"""The Django project of a scenario. Each process has its own settings and database."""

from typing import Any

import django
from django.conf import settings
from django.test import override_settings

from raftq.worker.processes.worker_import import WorkerLocation
from tests.pairs.program import HANDLER, Program


def set_up(database: str) -> None:
    settings.configure(
        INSTALLED_APPS=["raftq.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
        TASKS={"default": {"BACKEND": "raftq.django.RaftqBackend"}},
        USE_TZ=True,
    )
    django.setup()


def use(program: Program, namespace: str | None) -> override_settings:
    """Give the tasks to the program, and return its settings."""
    from tests.pairs import django_tasks

    django_tasks.program = program
    options = {"urls": program.url, "token": program.token, "namespace": namespace}
    options |= {"backoff_seconds": 0.01, "result_seconds": None}
    if program.rows["handler"] == "guarded":
        options |= HANDLER["guarded"]
    if program.rows["failure"] == "retry_on":
        options["retry_on"] = ValueError
    backend = {"BACKEND": "raftq.django.RaftqBackend", "QUEUES": [], "OPTIONS": options}
    return override_settings(TASKS={"default": backend})


def task_worker(program: Program) -> Any:
    """Return the worker that `manage.py raftq_worker` runs."""
    from raftq.django.task_worker import TaskWorker

    worker = TaskWorker()
    program.limit_capacity(worker)
    if program.rows["handler"] == "process":
        worker.processes, worker.place = 1, WorkerLocation("tests.pairs.handler_process", "worker")
    if program.rows["handler"] == "ack with lease":
        worker.concurrency = 1
    return worker
