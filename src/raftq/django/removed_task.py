"""Placeholders for the task of a result, if its message was removed, or its function cannot be imported."""

from functools import update_wrapper

from django.tasks import Task, task, task_backends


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


def unimportable_task(path: str, backend: str) -> Task:
    """Return a task whose `module_path` is `path`."""

    def function(*_args: object, **_kwargs: object) -> None:
        raise ImportError(f"the task {path} cannot be imported")

    function.__module__, _, function.__name__ = path.rpartition(".")
    function.__qualname__ = function.__name__
    placeholder = removed_task(backend)
    object.__setattr__(placeholder, "func", function)
    return placeholder
