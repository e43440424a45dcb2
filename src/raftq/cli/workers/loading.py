"""Imports the application's `Worker`, and explains why that has failed."""

import importlib
import logging
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from traceback import walk_tb
from types import ModuleType

from raftq.cli.workers.cluster_environment import forced_namespace, namespace_flag, repeated_import
from raftq.cli.workers.log_setup import LogFlags, adjust_logging
from raftq.client.client import AsyncClient
from raftq.client.encoding.tracebacks import frames_of
from raftq.node.exit_codes import Exit, Fatal
from raftq.worker.processes.messages import HandlerKey
from raftq.worker.processes.worker_import import ChildProgram, ProgramWorker, WorkerLocation
from raftq.worker.task_function import TaskFunction
from raftq.worker.worker import Worker, all_workers

#: The variable of a `WorkerLocation` whose module has no worker, but imports its tasks.
_BY_TASKS = "worker with tasks"


def load_worker(name: str) -> Worker:
    """Import the `Worker` that `name` refers to: MODULE:NAME, or a MODULE that has only one worker, or imports the
    tasks of only one. Raises Fatal.
    """
    module_name, colon, attribute = name.partition(":")
    if not module_name or (colon and not attribute):
        raise Fatal(Exit.USAGE, f"{name!r} is not MODULE or MODULE:NAME, such as tasks:worker")
    if module_name.endswith(".py") or "/" in module_name:
        suggestion = module_name.removeprefix("./").removesuffix(".py").replace("/", ".") + colon + attribute
        raise Fatal(Exit.USAGE, f"{module_name} is a file, not a module: write {suggestion}")

    sys.path.insert(0, str(Path.cwd()))
    earlier = all_workers()
    try:
        module = importlib.import_module(module_name)
        variables = [attribute] if attribute else _worker_variables(module)
        loaded = getattr(module, variables[0], None)
    except Exception as error:
        where = _application_line(error, module_name)
        imported = "the Django project" if module_name == "raftq.django" else module_name
        line = f"cannot import {imported}: {type(error).__name__}: {error}{where}"
        raise Fatal(Exit.USAGE, ". ".join([line, *getattr(error, "__notes__", ())])) from error

    if len(variables) > 1:
        choices = " or ".join(f"{module_name}:{variable}" for variable in variables)
        raise Fatal(Exit.USAGE, f"{module_name} has several workers: write {choices}")
    if not isinstance(loaded, Worker) and not attribute:
        loaded = _worker_of_tasks(module, earlier)
        variables = [_BY_TASKS]
    if not isinstance(loaded, Worker):
        found_text = f"{module_name} has no {attribute}" if loaded is None else f"it is {loaded!r}"
        raise Fatal(Exit.USAGE, f"{name} is not a raftq.Worker: {found_text}")

    loaded.place = WorkerLocation(module_name, variables[0])
    return loaded


def _worker_variables(module: ModuleType) -> list[str]:
    """Return a name for each worker. The default is `worker`, which a module's `__getattr__` may create."""
    names: dict[int, str] = {}
    for name, value in vars(module).copy().items():
        if issubclass(type(value), Worker):  # `isinstance` would evaluate lazy objects
            names.setdefault(id(value), name)
    return list(names.values()) or ["worker"]


def _worker_of_tasks(module: ModuleType, earlier: list[Worker]) -> Worker:
    """Return the only worker whose tasks the module imports, also through other modules. Raises Fatal.

    earlier: the workers that existed before the import.
    """
    clients = [value._definition.client for value in vars(module).copy().values() if type(value) is TaskFunction]
    imported = [worker for worker in all_workers() if worker not in earlier or worker._client in clients]
    workers = [worker for worker in imported if worker._has_tasks]
    if not workers:
        raise Fatal(Exit.USAGE, f"{module.__name__} has no raftq.Worker: name the module with `worker = Worker()`")
    if len(workers) > 1:
        examples = " and ".join(_first_task(worker) for worker in workers)
        raise Fatal(
            Exit.USAGE,
            f"{module.__name__} imports the tasks of several workers, such as {examples}: create one Worker(), and "
            "import it in each module with tasks",
        )
    return workers[0]


def _first_task(worker: Worker) -> str:
    return next(handler.name for binding in worker._bindings for handler in binding.handlers if handler.is_task)


def _application_line(error: Exception, module_name: str) -> str:
    """Return the application's innermost file and line in parentheses, or else a library's, or else nothing."""
    if isinstance(error, SyntaxError) and (error.filename or "").endswith(".py"):  # that file has no frame
        return f" ({error.filename}:{error.lineno})"

    package = module_name.partition(".")[0]
    own = ""
    of_library = ""
    for frame, line in walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        found = frames_of([(frame, line)])
        is_generated = file.startswith("<")
        if not found or is_generated:
            continue

        if found[0].is_installed and found[0].package != package:
            of_library = f" ({file}:{line})"
        else:
            own = f" ({file}:{line})"
    return own or of_library


def check_namespace(worker: Worker) -> None:
    """Raise Fatal if --namespace would have no effect because the application created its own client."""
    namespace = namespace_flag()
    if namespace is not None and isinstance(worker.urls, AsyncClient) and worker.urls.namespace != namespace:
        line = "--namespace has no effect, since the program gives its worker an AsyncClient: set the namespace there"
        raise Fatal(Exit.USAGE, line)


def pass_flags_to_processes(worker: Worker, log_flags: LogFlags, exported: Mapping[str, str]) -> None:
    """Each handler process imports the application again, and the flags must win there too.

    exported: the variables that the first import has not seen as set.
    """
    assert worker.place is not None
    location = _LocationWithFlags(*worker.place)
    location.namespace = namespace_flag()
    location.log_flags = log_flags
    location.exported = exported
    worker.place = location


class _LocationWithFlags(WorkerLocation):
    namespace: str | None
    log_flags: LogFlags
    exported: Mapping[str, str]

    def import_worker(self) -> ProgramWorker | None:
        if self.variable != _BY_TASKS:
            return super().import_worker()
        return _worker_of_tasks(importlib.import_module(self.module), earlier=[])

    def program(self, keys: Iterable[HandlerKey]) -> ChildProgram:
        with forced_namespace(self.namespace), repeated_import(self.exported):
            program = super().program(keys)
        if logging.root.handlers:  # otherwise the process forwards its records to the worker
            adjust_logging(self.log_flags)
        return program
