"""Calls a Django task, and sends the signals `task_started` and `task_finished`. All functions may block."""

from contextvars import ContextVar
from typing import Any

from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from raftq.client.consuming.delivery import Delivery
from raftq.client.log import Log
from raftq.django.attempts import Attempts
from raftq.django.backend import RaftqBackend
from raftq.django.jobs import (
    Done,
    Job,
    attempt_fields,
    build_done,
    failure_reason,
    new_result,
    task_error,
    to_datetime,
    update_result,
)
from raftq.django.options import get_task_options
from raftq.worker.delivery import HandlerDelivery, Rejected
from raftq.worker.failures.circuit_breaker import LastAttemptFailed
from raftq.worker.failures.decision import decide
from raftq.worker.job_state import job_of
from raftq.worker.threads.thread_pool import Outcome

#: The outcomes of the current attempt, of which the first is valid. The task's thread appends one, and so does the
#: worker, which may have abandoned that thread. Not set in a child process, which is killed instead.
attempt_outcomes: ContextVar[list[Outcome]] = ContextVar("attempt_outcomes")

_log = Log("raftq.worker")


def run_task_once(backend: RaftqBackend, queue: str, delivery: HandlerDelivery, job: Job) -> Done | None:
    """Run one attempt of the task, and return the result to store with the ack.

    If the last attempt fails, raise Rejected with the text of `failure_reason`. An attempt that began while the task's
    circuit breaker was open is never the last.
    """
    try:
        task = job.find_task(queue=queue, backend=backend.alias)
    except Rejected as error:  # the worker retries other errors, and reports the last one
        send_failure(backend, delivery, job, error, delivery.failures + 1)
        raise Rejected(failure_reason(error)) from error
    result = _running_result(task, delivery, job, delivery.failures + 1)
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    try:
        task_started.send(type(backend), task_result=result)
        value = result.task.call(*context, *result.args, **result.kwargs)
        try:
            value = normalize_json(value)
            stored = build_done(job, value, result) if backend.supports_get_result else None
        # Reject instead of retrying, since a retry would repeat the work and return the same invalid value.
        except Exception as invalid:
            raise Rejected(
                f"the task did its work, but its return value is not JSON of up to 64 KiB: {invalid}"
            ) from invalid
    except Exception as error:
        retries = backend.settings.handler_options()._replace(**get_task_options(task)).retry_policy()
        if decide(error, delivery, retries, is_outage=job_of(delivery).breaker_was_open).action != "dead letter":
            raise
        rejected = (Rejected if retries.rejects(error, delivery) else LastAttemptFailed)(failure_reason(error))
        if not delivery.cancelled and _is_first(Outcome(error=rejected)):
            _finish(backend, result, status=TaskResultStatus.FAILED, errors=[task_error(error)])
        raise rejected from error
    # A task that has learned of its cancellation is not acked, and the worker sends its signal.
    if not delivery.is_lease_lost and _is_first(Outcome(stored)):
        _finish(backend, result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
    return stored


def send_failure(backend: RaftqBackend, delivery: Delivery, job: Job, error: BaseException, attempts: int) -> None:
    """Send `task_finished` for a failure that `run_task_once` could not report, such as a crash."""
    task = job.task_or_placeholder(queue=delivery.queue, backend=backend.alias)
    result = _running_result(task, delivery, job, attempts)
    errors = [task_error(error)]
    try:
        raise error  # Django's own receiver logs the current exception
    except BaseException:
        _finish(backend, result, status=TaskResultStatus.FAILED, errors=errors)


def _running_result(task: Task, delivery: Delivery, job: Job, attempts: int) -> TaskResult:
    return new_result(
        task,
        job.args,
        job.kwargs,
        id=job.result_id or f"{task.queue_name}:{delivery.id}",
        status=TaskResultStatus.RUNNING,
        enqueued_at=to_datetime(delivery.enqueued_at_ms),
        **attempt_fields(Attempts.from_progress(delivery.progress), attempts),
    )


def _is_first(outcome: Outcome) -> bool:
    outcomes = attempt_outcomes.get([])
    outcomes.append(outcome)
    return outcomes[0] is outcome


def _finish(backend: RaftqBackend, result: TaskResult, **fields: Any) -> None:
    """Send `task_finished`. Errors are only logged, because raising one would run the task again."""
    try:
        update_result(result, finished_at=timezone.now(), **fields)
        task_finished.send_robust(type(backend), task_result=result)
    except BaseException:
        _log.exception("could not send task_finished for the task %s", result.id)
