"""Tells `raftq check` whether the project's code can run a stored task."""

from __future__ import annotations

import inspect

from raftq.cli.check.error_texts import safe_name
from raftq.client.errors import one_line
from raftq.client.worker.delivery import Rejected
from raftq.django.jobs import Job
from raftq.django.tasks_api import Task


class TaskCheck:
    def __init__(self) -> None:
        #: Cache, since a failed import would run its module again for each message.
        self._tasks: dict[tuple[object, ...], tuple[Task, inspect.Signature] | Exception] = {}

    def problem(self, job: Job, queue: str, backend: str) -> tuple[str, str | None] | None:
        """See `Worker._call_problem`."""
        key = queue, job.task, job.priority, job.run_after and job.run_after.tzinfo  # all that Django validates
        if key not in self._tasks:
            try:
                task = job.find_task(queue=queue, backend=backend)
                self._tasks[key] = task, inspect.signature(task.func)
            except Exception as error:
                self._tasks[key] = error
        found, name = self._tasks[key], safe_name(job.task)
        if isinstance(found, Rejected):
            return f"`{name}` is not a task", None
        if isinstance(found, Exception):
            return f"the task `{name}` cannot be loaded: {type(found).__name__}", one_line(found)
        task, signature = found
        try:
            signature.bind(*[None] * task.takes_context, *job.args, **job.kwargs)
        except TypeError as error:  # its text names parameters, but no values
            return f"the task `{name}` would not accept its arguments: {error}", None
        return None
