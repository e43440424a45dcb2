"""Converts between Django tasks and raftq messages: `Job` is the message body, and its state becomes a `TaskResult`.

A function named in a message is called only if it is a `Task`.
"""

import builtins
import os
import re
import traceback
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.utils.module_loading import import_string
from msgspec import structs

import raftq
from raftq.client import models
from raftq.client.encoding.body_encoding import encode_limited
from raftq.client.errors import one_line
from raftq.client.models import NewMessage
from raftq.common.url_secrets import without_secrets
from raftq.django.attempts import UNKNOWN_WORKER, Attempts
from raftq.django.removed_task import removed_task, unimportable_task
from raftq.outbox import task_rows
from raftq.requests import DIED_ALONE, RESULT_BYTES_MAX
from raftq.worker.delivery import Rejected

_RAFTQ = f"{Path(raftq.__file__).parent}{os.sep}"
#: Matches the class at the start of an `error_line` or a `failure_reason`.
_ERROR_CLASS = re.compile(r"[\w.<>]+(?=: | \(|$)")
#: The package of the worker's exceptions, in the reasons that releases up to 0.16.0 have stored.
_STORED_WORKER_PREFIX = "raftq.client.worker."


class Job(msgspec.Struct, omit_defaults=True, kw_only=True):
    #: Import path of the task, such as `shop.tasks.charge`.
    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    #: Django's priority, from -100 to 100.
    priority: int = 0
    run_after: datetime | None = None
    #: Id of the result, if the job came through the outbox. Otherwise the id is derived from the message id.
    result_id: str | None = None

    def message(self, **options: Any) -> NewMessage:
        """Return a message that calls the task."""
        # `astimezone` interprets a `run_after` without a time zone as the local time of this process.
        priority = task_rows.priority(self.priority)
        eta = self.run_after and self.run_after.astimezone()
        return NewMessage(body=self, priority=priority, eta=eta, **options)

    def find_task(self, *, queue: str, backend: str) -> Task:
        """Import the task. Raises ImportError if the module or the name does not exist, and Rejected if it is not a
        task.
        """
        found = import_string(self.task)
        if not isinstance(found, Task):
            raise Rejected(f"{self.task} is not a task: decorate it with @task")
        return found.using(priority=self.priority, queue_name=queue, run_after=self.run_after, backend=backend)

    def task_or_placeholder(self, *, queue: str, backend: str) -> Task:
        """Django has no result without a task, and a module may raise any error while it is imported."""
        try:
            return self.find_task(queue=queue, backend=backend)
        except Exception:
            task = unimportable_task(self.task, backend)
        # `using` would validate these values, and may be what has just failed.
        for name, value in ("priority", self.priority), ("queue_name", queue), ("run_after", self.run_after):
            object.__setattr__(task, name, value)
        return task


class Done(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The result that is stored with the ack of a successful task.

    It includes the `Job` (task name and arguments), because the queue discards the message body at the ack.
    Unknown fields must stay allowed: results that were stored through django-tasks may have `metadata`.
    """

    job: Job
    value: Any
    enqueued_at: datetime
    started_at: datetime
    worker_ids: list[str]
    #: None if it equals `started_at`.
    last_attempted_at: datetime | None = None


def new_result(task: Task, args: Any, kwargs: Any, **fields: Any) -> TaskResult:
    """Return a `TaskResult` with these fields. Raises TypeError for arguments that are not JSON."""
    missing = {"id": "", "status": TaskResultStatus.READY, "errors": [], "worker_ids": []}
    missing |= dict.fromkeys(["enqueued_at", "started_at", "last_attempted_at", "finished_at"])
    return TaskResult(task=task, backend=task.backend, args=args, kwargs=kwargs, **(missing | fields))


def update_result(result: TaskResult, **fields: Any) -> None:
    """Set fields of a frozen `TaskResult`, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def result_from_message(state: models.Job, *, result_id: str, queue: str, backend: str) -> TaskResult:
    """Build the `TaskResult` of a task from the state of its message.

    Raises TaskResultDoesNotExist if the message is not this task.
    """
    if state.state == "dead" and state.dead_letter is None:
        return new_result(
            removed_task(backend),
            [],
            {},
            id=result_id,
            status=TaskResultStatus.FAILED,
            finished_at=to_datetime(state.ended_at_ms),
            errors=[_final_error(state, state.reason or "deleted")],
        )
    try:
        if state.state == "acked":
            job, fields = _succeeded_fields(msgspec.convert(state.result, Done))
        else:
            job = msgspec.convert(state.body, Job)
            dead_letter = state.dead_letter if state.state == "dead" else None
            fields = _pending_fields(state) if dead_letter is None else _failed_fields(state, dead_letter)
    except msgspec.ValidationError as error:
        raise TaskResultDoesNotExist(result_id) from error
    # The row of the outbox may have outlived its cluster, and another cluster uses the same message ids.
    if ":" not in result_id and job.result_id != str(UUID(result_id)):
        raise TaskResultDoesNotExist(result_id)
    value = fields.pop("_return_value", None)
    task = job.task_or_placeholder(queue=queue, backend=backend)
    result = new_result(task, job.args, job.kwargs, id=result_id, finished_at=to_datetime(state.ended_at_ms), **fields)
    update_result(result, _return_value=value)
    return result


def _succeeded_fields(done: Done) -> tuple[Job, dict[str, Any]]:
    return done.job, {
        "status": TaskResultStatus.SUCCESSFUL,
        "enqueued_at": done.enqueued_at,
        "started_at": done.started_at,
        "last_attempted_at": done.last_attempted_at or done.started_at,
        "worker_ids": done.worker_ids,
        "_return_value": done.value,
    }


def _failed_fields(state: models.Job, dead_letter: models.DeadLetter) -> dict[str, Any]:
    attempts = Attempts.from_progress(state.progress)
    error = _final_error(state, dead_letter.reason)
    # A reject counts no failure. It ends an attempt, unless the worker has given up on a task that crashes workers.
    is_given_up = DIED_ALONE in error.traceback
    count = dead_letter.failures + (dead_letter.reason.startswith("rejected") and not is_given_up)
    return {
        "status": TaskResultStatus.FAILED,
        "enqueued_at": to_datetime(dead_letter.enqueued_at_ms),
        "errors": [error],
        **attempt_fields(attempts, count),
    }


def _final_error(state: models.Job, reason: str) -> TaskError:
    return _read_error((reason == "max_failures" and state.nack_reason) or reason.removeprefix("rejected: "))


def _pending_fields(state: models.Job) -> dict[str, Any]:
    is_running = state.state == "leased"
    attempts = Attempts.from_progress(state.progress if state.failures else None)
    count = state.failures + is_running
    if is_running and count not in dict(attempts.workers):
        attempts = attempts.with_attempt(count, state.leased_at_ms, state.worker or UNKNOWN_WORKER)
    return {
        "status": TaskResultStatus.RUNNING if is_running else TaskResultStatus.READY,
        "enqueued_at": to_datetime(state.enqueued_at_ms),
        "errors": [_read_error(state.nack_reason)] if state.nack_reason else [],
        **attempt_fields(attempts, count),
    }


def attempt_fields(attempts: Attempts, count: int) -> dict[str, Any]:
    """Return the fields of a `TaskResult` that describe its `count` attempts."""
    return {
        "started_at": to_datetime(attempts.started_at_ms),
        "last_attempted_at": to_datetime(attempts.last_attempted_at_ms),
        "worker_ids": attempts.worker_ids(count),
    }


def build_done(job: Job, value: Any, result: TaskResult) -> Done:
    """Build the result to store for a task that returned `value`.

    The task's arguments are left out if they would make the result too large. Raises ValueError if it is too large even
    without them.
    """
    complete = Done(
        job=job,
        value=value,
        enqueued_at=result.enqueued_at,
        started_at=result.started_at,
        worker_ids=result.worker_ids,
        last_attempted_at=None if result.last_attempted_at == result.started_at else result.last_attempted_at,
    )
    try:
        encode_limited(complete, RESULT_BYTES_MAX)
        return complete
    except ValueError:
        shorter = structs.replace(complete, job=structs.replace(job, args=[], kwargs={}))
        encode_limited(shorter, RESULT_BYTES_MAX)
        return shorter


def to_datetime(wall_ms: int | None) -> datetime | None:
    """Convert a cluster timestamp to a datetime that is aware or naive like Django's `timezone.now()`."""
    if wall_ms is None:
        return None
    found = datetime.fromtimestamp(wall_ms / 1000, tz=UTC)
    return found if settings.USE_TZ else found.astimezone().replace(tzinfo=None)


def task_error(error: BaseException) -> TaskError:
    text = without_secrets("".join(traceback.format_exception(error)))
    return TaskError(exception_class_path=_class_path(error), traceback=text)


def error_line(error: BaseException) -> str:
    """Return the import path of the error's class, and its text."""
    return _class_path(error).removeprefix("builtins.") + one_line(error).removeprefix(type(error).__name__)


def failure_reason(error: BaseException) -> str:
    """Format the error as the reason of a dead letter: its class, text and source location.

    The location is the innermost frame outside of raftq, if there is one. The TimeoutError of a slow task, for example,
    is raised inside raftq.
    """
    frames = traceback.extract_tb(error.__traceback__)
    [last] = [frame for frame in frames if not frame.filename.startswith(_RAFTQ)][-1:] or frames[-1:]
    return f"{error_line(error)} ({last.filename}:{last.lineno} in {last.name})"


def _read_error(text: str) -> TaskError:
    """Parse the text of a failure reason into a `TaskError`.

    Only a reason that `error_line` wrote includes the exception's module. For other reasons, the class is the
    builtin of that name, or else Exception.
    """
    name = found[0] if (found := _ERROR_CLASS.match(text)) else ""
    if "." in name:
        path = name.replace(_STORED_WORKER_PREFIX, "raftq.worker.")
    elif hasattr(builtins, name):
        path = f"builtins.{name}"
    else:
        path = "builtins.Exception"
    return TaskError(exception_class_path=path, traceback=text)


def _class_path(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}"
