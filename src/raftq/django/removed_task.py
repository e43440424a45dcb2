"""A placeholder for the task of a cancelled or deleted message, whose body the cluster no longer stores."""

from __future__ import annotations

from functools import update_wrapper

from raftq.django.tasks_api import Task, task, task_backends


def removed() -> None:
    raise LookupError("the message of this task was removed, so its function is unknown")


class _AnyFunction:
    """Equals every function, because `Task.get_result` refuses a result whose function differs from its own."""

    def __call__(self) -> None:
        removed()

    def __eq__(self, other: object) -> bool:
        return callable(other)

    def __hash__(self) -> int:
        return 0


def removed_task(backend: str) -> Task:
    placeholder = task(backend=backend, queue_name=min(task_backends[backend].queues, default="default"))(removed)
    object.__setattr__(placeholder, "func", update_wrapper(_AnyFunction(), removed))
    return placeholder
