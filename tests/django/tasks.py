"""Tasks that note what they did."""

import threading
from typing import Any

from django.db import connections
from django.tasks import TaskContext, task

from raftq import PauseQueue, Rejected
from raftq.django import task_options

#: The work that was done, in this order.
done: list[Any] = []


@task
def note(what: Any, *, times: int = 1) -> Any:
    done.extend([what] * times)
    return what


@task(queue_name="mails")
async def send(to: str) -> None:
    done.append(to)


@task(takes_context=True)
def fail(context: TaskContext, times: int) -> None:
    done.append((context.attempt, context.task_result.id))
    if context.attempt <= times:
        raise LookupError(f"attempt {context.attempt}") from ConnectionResetError("restarted")


@task
@task_options(retries=3)
def fail_thrice() -> None:
    done.append("failed" if done.count("failed") < 3 else "succeeded")
    if done[-1] == "failed":
        raise LookupError


@task
@task_options(retries=25)
def persist() -> None: ...


#: Ends `hang`.
released = threading.Event()


@task_options(retries=0, timeout_seconds=0.2)
@task
def hang() -> None:
    done.append("hangs")
    released.wait()


@task(backend="reports", queue_name="reports")
def report() -> None:
    done.append("report")
    raise LookupError("no data")


def _call_partner(number: int) -> None:
    """Fail in the first 8 calls."""
    is_down = done.count("down") < 8
    done.append("down" if is_down else number)
    if is_down:
        raise ConnectionError("503")


@task
def sync(number: int) -> None:
    _call_partner(number)


@task
@task_options(retries=0, circuit_breaker_seconds=600)
def sync_with_breaker(number: int) -> None:
    _call_partner(number)


@task
@task_options(retries=0)
def throttled() -> None:
    done.append("throttled")
    if len(done) == 1:
        raise PauseQueue(seconds=0.01)
    if len(done) == 2:
        raise ExceptionGroup("concurrent calls", [PauseQueue(seconds=0.01)])


@task
def reject() -> None:
    done.append("reject")
    raise Rejected("no such user")


@task
def return_a_set() -> set[int]:
    done.append("set")
    return {1}


@task
def measure(text: str) -> int:
    return len(text)


@task
def query() -> None:
    connections["default"].ensure_connection()
    done.append(connections["default"])


def not_a_task() -> None:
    done.append("called")
