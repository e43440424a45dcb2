"""The decorator `task_options`, which sets the retries, backoff, timeout and circuit breaker of one Django task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from raftq.client.validation import check_attempts, check_circuit_breaker, check_seconds
from raftq.django.tasks_api import Task

F = TypeVar("F", bound=Callable[..., Any] | Task)

#: Attribute of the task's function that stores the options. The `Task` object itself cannot take new attributes.
_ATTRIBUTE = "raftq_options"


def task_options(
    *,
    retries: int | None = None,
    backoff_seconds: float | None = None,
    timeout_seconds: float | None = None,
    circuit_breaker_seconds: float | None = None,
) -> Callable[[F], F]:
    """Decorate a task that needs other values than those in `OPTIONS` of its backend. Other backends ignore them.

    Args:
        retries, backoff_seconds, timeout_seconds, circuit_breaker_seconds: As for `Worker.handler`.

    Raises:
        TypeError: A value has the wrong type.
        ValueError: A value is out of range.

    Example::

        @task
        @task_options(retries=3, timeout_seconds=60)
        def charge(order): ...
    """
    check_attempts(retries, timeout_seconds)
    check_seconds(backoff_seconds=backoff_seconds)
    check_circuit_breaker(circuit_breaker_seconds)
    options = {
        "retries": retries,
        "backoff_seconds": backoff_seconds,
        "timeout_seconds": timeout_seconds,
        "circuit_breaker_seconds": circuit_breaker_seconds,
    }

    def decorate(function: F) -> F:
        decorated = function.func if isinstance(function, Task) else function
        setattr(decorated, _ATTRIBUTE, {name: value for name, value in options.items() if value is not None})
        return function

    return decorate


def get_task_options(task: Task) -> dict[str, Any]:
    """Return the arguments of the task's `task_options` decorator, or {} if it has none."""
    found: dict[str, Any] = getattr(task.func, _ATTRIBUTE, {})
    return found
