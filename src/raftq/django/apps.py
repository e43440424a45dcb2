from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from raftq.client.worker.enqueuing.worker_client import WorkerClient
from raftq.django import project
from raftq.django.system_checks import check_sqlite, check_worker


class RaftqConfig(AppConfig):  # type: ignore[misc]
    name = "raftq.django"
    label = "raftq"  # by default it would be "django"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_sqlite)
        checks.register(check_worker)

        WorkerClient.project = project
        if project.has_worker():
            project.outbox_database()
