"""Tells `raftq check` whether the project's code can run a stored task."""

import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType

from django.tasks import Task

from raftq.cli.check.decorators import Layer, layers
from raftq.cli.check.report import Problem
from raftq.client.errors import one_line
from raftq.client.values.error_texts import safe_name
from raftq.django.jobs import Job
from raftq.django.task_modules import apps_with_tasks
from raftq.worker.delivery import Rejected


class TaskCheck:
    def __init__(self) -> None:
        #: Cache, since a failed import would run its module again for each message.
        self._tasks: dict[tuple[object, ...], tuple[Task, list[Layer]] | Exception] = {}
        self._has_imported_apps = False

    def task_names(self, queue: str, backend: str) -> list[str]:
        """Return the queue's tasks in the module `tasks` of each app, and in all other modules imported so far."""
        for app in () if self._has_imported_apps else apps_with_tasks():
            with suppress(Exception):  # a worker imports the module only for a message, and `problem` checks that
                import_module(f"{app}.tasks")
        self._has_imported_apps = True
        modules = [module for module in [*sys.modules.values()] if type(module) is ModuleType]
        # `isinstance` would evaluate Django's lazy objects.
        tasks = [value for module in modules for value in [*vars(module).values()] if issubclass(type(value), Task)]
        return sorted({task.module_path for task in tasks if (task.queue_name, task.backend) == (queue, backend)})

    def problem(self, job: Job, queue: str, backend: str) -> Problem | None:
        """Return why the task cannot be called with the stored arguments."""
        key = queue, job.task, job.priority, job.run_after and job.run_after.tzinfo  # all that Django validates
        if key not in self._tasks:
            try:
                task = job.find_task(queue=queue, backend=backend)
                self._tasks[key] = task, list(layers(task.func))
            except Exception as error:
                self._tasks[key] = error
        found = self._tasks[key]
        name = safe_name(job.task)
        if isinstance(found, Rejected):
            return Problem("error", f"`{name}` is not a task")
        if isinstance(found, Exception):
            return Problem("error", f"the task `{name}` cannot be loaded: {type(found).__name__}", one_line(found))
        task, task_layers = found
        for signature, gets_same_arguments in task_layers:
            try:
                signature.bind(*[None] * task.takes_context, *job.args, **job.kwargs)
            except TypeError as error:  # its text names parameters, but no values
                if gets_same_arguments:
                    return Problem("error", f"the task `{name}` would not accept its arguments: {error}")
                return Problem("untyped", f"the task `{name}` runs only if a decorator adapts its arguments: {error}")
        return None
