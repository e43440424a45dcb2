"""Runs the Django tasks of one queue in a worker, with the options from each task's `task_options`."""

from __future__ import annotations

import logging
import os
import socket
import time
from typing import Any

from django.utils import timezone
from django.utils.module_loading import import_string

from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.leases import WorkSpec
from raftq.client.worker import queue_setup
from raftq.client.worker.circuit_breaker import LastAttemptFailed
from raftq.client.worker.decision import Retries, decide
from raftq.client.worker.delivery import Rejected
from raftq.client.worker.handler import Handler
from raftq.client.worker.handler_context import HandlerContext
from raftq.django.backend import RaftqBackend
from raftq.django.jobs import (
    UNKNOWN_WORKER,
    Done,
    Job,
    build_done,
    failure_reason,
    new_result,
    task_error,
    to_datetime,
    update_result,
)
from raftq.django.options import get_task_options
from raftq.django.tasks_api import (
    SUCCESSFUL,
    Task,
    TaskContext,
    TaskResult,
    TaskResultStatus,
    normalize_json,
    task_finished,
    task_started,
)

log = logging.getLogger(__name__)


class TaskHandler(Handler):
    has_options_per_message = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        #: Cache: name of a task -> its retry policy and timeout.
        self._options: dict[str, tuple[Retries, WorkSpec]] = {}

    async def options(self, delivery: Delivery, context: HandlerContext, /) -> tuple[Retries, WorkSpec]:
        assert self.parameters.body is not None
        try:
            name = self.parameters.body(delivery).task
        except Rejected:
            return self.retries, self.work
        if name not in self._options:
            try:
                # import in a thread, since the first import may be slow
                task = await context.threads.call(import_string, name)
            except Exception:  # running the task will raise the error again
                task = None
            if not isinstance(task, Task):
                return self.retries, self.work
            own = get_task_options(task)
            retries = Retries(
                own.get("retries", self.retries.maximum),
                own.get("backoff_seconds", self.retries.backoff_seconds),
                own.get("circuit_breaker_seconds", self.retries.circuit_breaker_seconds),
            )
            if "retries" in own and self.dead_letter_queue is not None:
                await queue_setup.ensure_dead_letter_queue(
                    context.client, delivery.queue, self.dead_letter_queue, retries.maximum
                )
            self._options[name] = retries, WorkSpec(name, own.get("timeout_seconds", self.work.timeout_seconds))
            if self.work.timeout_seconds is None:  # otherwise the worker has warned at its start
                await self.warn_of_thread_timeout(delivery.queue, self._options[name][1], context)
        return self._options[name]

    def _module_of(self, delivery: Delivery, /) -> str:
        assert self.parameters.body is not None
        try:
            return str(self.parameters.body(delivery).task).rpartition(".")[0]
        except Rejected:
            return ""


def run_task_once(backend: RaftqBackend, queue: str, delivery: Delivery, job: Job) -> Done | None:
    """Run one attempt of the task, and return the result to store with the ack.

    If the last attempt fails, raise Rejected with the text of `failure_reason`. An attempt that began while the task's
    circuit breaker was open is never the last.
    """
    task = job.find_task(queue=queue, backend=backend.alias)
    now = to_datetime(time.time_ns() // 1_000_000)  # whole milliseconds, like the finish time that the cluster records
    result = new_result(
        task,
        job.args,
        job.kwargs,
        id=job.result_id or f"{queue}:{delivery.id}",
        status=TaskResultStatus.RUNNING,
        enqueued_at=to_datetime(delivery.enqueued_at_ms),
        started_at=now,
        last_attempted_at=now,
        worker_ids=[*[UNKNOWN_WORKER] * delivery.failures, f"{socket.gethostname()}:{os.getpid()}"],
    )
    context = [TaskContext(task_result=result)] if task.takes_context else []
    try:
        task_started.send(type(backend), task_result=result)
        value = task.call(*context, *result.args, **result.kwargs)
        try:
            value = normalize_json(value)
            stored = build_done(job, value, result) if backend.supports_get_result else None
        # Reject instead of retrying, since a retry would repeat the work and return the same invalid value.
        except Exception as invalid:
            raise Rejected(
                f"the task did its work, but its return value is not JSON of up to 64 KiB: {invalid}"
            ) from invalid
    except Exception as error:
        retries = Retries(get_task_options(task).get("retries", backend.settings.retries))
        if decide(error, delivery, retries, is_outage=delivery.circuit_breaker_open).action != "dead letter":
            raise
        result.errors.append(task_error(error))
        _finish(backend, result, status=TaskResultStatus.FAILED)
        raise (Rejected if isinstance(error, Rejected) else LastAttemptFailed)(failure_reason(error)) from error
    _finish(backend, result, status=SUCCESSFUL, _return_value=value)
    return stored


def _finish(backend: RaftqBackend, result: TaskResult, **fields: Any) -> None:
    """Send `task_finished`. Errors are only logged, because raising one would run the task again."""
    try:
        update_result(result, finished_at=timezone.now(), **fields)
        task_finished.send_robust(type(backend), task_result=result)
    except Exception:
        log.exception("could not send task_finished for the task %s", result.id)
