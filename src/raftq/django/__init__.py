"""A backend for Django's tasks: `TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend"}}`.

`raftq worker raftq.django:worker` runs the tasks. With "raftq.django" in INSTALLED_APPS, `manage.py raftq_worker` does
so too, and a task enqueued in a database transaction is sent only if that transaction commits.

Start with `backend.py`, which enqueues tasks, and `task_worker.py`, which runs them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftq.django.backend import RaftqBackend
from raftq.django.options import task_options

if TYPE_CHECKING:
    from raftq.django.task_worker import TaskWorker

    worker: TaskWorker
else:

    def __getattr__(name: str) -> Any:
        """Create a worker on first access: `worker` serves all raftq backends, and `worker_ALIAS,ALIAS` only the named
        ones. DJANGO_SETTINGS_MODULE selects the project. The worker's child processes import it by the same name.
        """
        first, _, aliases = name.partition("_")
        if first != "worker":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import django
        from django.apps import apps

        if not apps.ready:  # a second setup would reconfigure logging, and disable the project's loggers
            django.setup()
        from raftq.django.task_worker import TaskWorker

        return globals().setdefault(name, TaskWorker(*filter(None, aliases.split(","))))


__all__ = ["RaftqBackend", "task_options"]
