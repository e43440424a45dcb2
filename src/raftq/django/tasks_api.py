"""Re-exports the tasks API: from Django 6, or from the backport package django-tasks on Django 5.2."""

from __future__ import annotations

from importlib.util import find_spec

import django

if django.VERSION < (6, 0) and find_spec("django_tasks") is None:
    raise ModuleNotFoundError(
        "before Django 6, raftq.django needs the package django-tasks: run `pip install django-tasks`, and add "
        '"django_tasks" to INSTALLED_APPS',
        name="django_tasks",
    )

if django.VERSION < (6, 0) and find_spec("django_tasks.base") is None:
    raise ImportError("raftq.django needs django-tasks 0.9 or later: run `pip install --upgrade django-tasks`")

if django.VERSION >= (6, 0):
    from django.tasks import TaskContext, TaskResult, TaskResultStatus, task, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskError
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
else:
    from django_tasks import TaskContext, TaskResult, TaskResultStatus, task, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskError
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.signals import task_enqueued, task_finished, task_started
    from django_tasks.utils import normalize_json

#: Only the results of django-tasks 0.11 have metadata.
HAS_METADATA = "metadata" in TaskResult.__dataclass_fields__
#: Older versions of django-tasks call this status SUCCEEDED.
SUCCESSFUL = getattr(TaskResultStatus, "SUCCESSFUL", None) or TaskResultStatus.SUCCEEDED

__all__ = [
    "HAS_METADATA",
    "SUCCESSFUL",
    "BaseTaskBackend",
    "Task",
    "TaskContext",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultStatus",
    "normalize_json",
    "task",
    "task_backends",
    "task_enqueued",
    "task_finished",
    "task_started",
]
