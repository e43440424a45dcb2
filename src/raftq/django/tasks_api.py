"""Re-exports the tasks API: from Django 6, or from the backport package django-tasks on Django 5.2."""

from collections.abc import Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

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
    from django.tasks.base import Task, TaskError
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
else:
    from django_tasks import TaskContext, TaskResult, TaskResultStatus, task, task_backends
    from django_tasks.base import Task, TaskError
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.signals import task_enqueued, task_finished, task_started
    from django_tasks.utils import normalize_json

if TYPE_CHECKING:

    class BaseTaskBackend:
        """What raftq uses. Django has no types, and mypy accepts any attribute of a class with an untyped base."""

        alias: str
        queues: set[str]
        options: dict[str, Any]
        supports_get_result: bool

        def __init__(self, alias: str, params: Mapping[str, Any]) -> None: ...

        def validate_task(self, task: Task) -> None: ...

        async def aenqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult: ...

        def get_result(self, result_id: str) -> TaskResult: ...

        async def aget_result(self, result_id: str) -> TaskResult: ...

        def _get_enqueue_on_commit_for_task(self, task: Task) -> bool: ...  # only in django-tasks 0.9

elif django.VERSION >= (6, 0):
    from django.tasks.backends.base import BaseTaskBackend
else:
    from django_tasks.backends.base import BaseTaskBackend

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
