"""A backend for Django's tasks: `TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend"}}`.

`raftq worker raftq.django:worker` runs the tasks. With "raftq.django" in INSTALLED_APPS, `manage.py raftq_worker` does
so too, and a task enqueued in a database transaction is sent only if that transaction commits.

The setting RAFTQ_WORKER does the same for the tasks of a `Worker`: see `project.py`.

Start with `backend.py`, which enqueues tasks, and `task_worker.py`, which runs them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

#: Name -> its module. They are imported lazily, since a project with only RAFTQ_WORKER needs no tasks framework.
_MODULES = {"RaftqBackend": "backend", "task_options": "options"}

if TYPE_CHECKING:
    from raftq.django.backend import RaftqBackend
    from raftq.django.options import task_options
    from raftq.worker.worker import Worker

    worker: Worker
else:

    def __getattr__(name: str) -> Any:
        """Create a worker on first access: `worker` serves RAFTQ_WORKER and all backends, and `worker_ALIAS,ALIAS`
        only the named backends. DJANGO_SETTINGS_MODULE selects the project. Child processes import it by the same name.
        """
        if name in _MODULES:
            return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

        first, _, aliases = name.partition("_")
        if first != "worker":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            return globals().setdefault(name, _create_worker([*filter(None, aliases.split(","))]))
        except AttributeError as error:  # of the project's code. It would read as if this module had no worker
            text = ". ".join([f"AttributeError: {error}", *getattr(error, "__notes__", ())])
            raise ImportError(text).with_traceback(error.__traceback__) from None


def _create_worker(aliases: list[str]) -> Worker:
    import django
    from django.apps import apps

    if not apps.ready:  # a second setup would reconfigure logging, and disable the project's loggers
        django.setup()

    from raftq.django import project

    own = project.load_worker() if project.has_worker() and not aliases else None
    if own is not None and not project.raftq_backends():
        return own

    from raftq.django.combined_worker import CombinedWorker
    from raftq.django.task_worker import TaskWorker

    return TaskWorker(*aliases) if own is None else CombinedWorker(own)


__all__ = ["RaftqBackend", "task_options"]
