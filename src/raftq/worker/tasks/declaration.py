"""Turns the arguments of `Worker.task` into the task's name, and into one handler for each of its queues."""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftq.client.validation import queue_name
from raftq.worker.arguments.annotations import globals_of
from raftq.worker.enqueuing.django_outbox import django_settings
from raftq.worker.enqueuing.grouped_calls import describe_reordering
from raftq.worker.enqueuing.worker_client import WorkerClient
from raftq.worker.options import QUEUE_SETTINGS, HandlerOptions
from raftq.worker.tasks.handler import TaskHandler
from raftq.worker.tasks.signature import TaskSignature

#: With the default backoff, they take about 12 minutes.
RETRIES = 10
#: The options that decide how a worker consumes a queue, with their defaults.
_OF_QUEUES = {
    name: HandlerOptions._field_defaults[name]
    for name in ("concurrency", "prefetch", "lease_seconds", "process", *QUEUE_SETTINGS)
}
_NAME = re.compile(r"[\w.-]{1,200}")


def task_name(function: Callable[..., Any], name: str | None) -> str:
    """Return `name`, or else `module.function`. Raises TypeError or ValueError."""
    if not callable(function):
        raise TypeError(f"@worker.task takes only keywords: write @worker.task(queue={function!r})")
    if name is None:
        if not getattr(function, "__name__", "").isidentifier():
            raise TypeError(f"{function!r} has no name: pass name=")
        name = f"{_module_name(function)}.{function.__name__}"

    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is no valid name of a task: pass name= with up to 200 letters, digits, and . _ -")
    return name


def _module_name(function: Callable[..., Any]) -> str:
    """A script has the name under which a worker would import it."""
    if function.__module__ not in ("__main__", "__mp_main__"):
        return function.__module__

    script = globals_of(function)
    if script.get("__spec__") is not None:
        return str(script["__spec__"].name)
    if not Path(script.get("__file__") or "").is_file():  # a notebook, or standard input
        return "__main__"

    path = Path(script["__file__"]).resolve()
    names = [path.stem]
    for folder in path.parents:
        if not (folder / "__init__.py").exists():
            break
        names.insert(0, folder.name)
    return ".".join(names)


def refuse_empty_values(dead_letter_queue: str | None, result_seconds: float | None) -> None:
    """Refuse values that only seem to turn a feature off. Raises ValueError."""
    if dead_letter_queue is not None and not dead_letter_queue:
        raise ValueError("a task always has a dead-letter queue: give dead_letter_queue a name, or leave it out")
    if result_seconds is not None and result_seconds < 1:
        raise ValueError("result_seconds must be at least 1: to keep no results, leave it out")


def refuse_reordering(options: HandlerOptions, defaults: Mapping[str, Any]) -> None:
    """Raises ValueError if each call would be refused. defaults: the options of each message."""
    for option in ("priority", "delay_seconds"):
        if options.strict_order and defaults.get(option):
            raise ValueError(describe_reordering("the task", option))


def check_group_by(parameter: str, signature: TaskSignature, client: WorkerClient) -> None:
    """Raises TypeError or ValueError."""
    names = signature.single_parameters()
    if parameter not in names:
        has = f"it has {', '.join(names)}" if names else "it has none"
        raise TypeError(f"group_by takes the name of one parameter of {signature.name}, not {parameter!r}: {has}")
    refuse_revealed_group(parameter, client)


def refuse_revealed_group(parameter: str, client: WorkerClient) -> None:
    if client.codec is not None:
        raise ValueError(
            f"the worker has a codec, but groups are not encrypted, so group_by would reveal {parameter!r}: pass a "
            "group that may be read with using(group=...)"
        )


def options_by_queue(
    queues: str | Sequence[str] | None, own: HandlerOptions, shared_queue: str
) -> dict[str, HandlerOptions]:
    """Raises TypeError or ValueError. shared_queue: the worker's `task_queue`."""
    if queues is None:
        queues = shared_queue
    if isinstance(queues, str):
        queues = [queues]
    if not isinstance(queues, Sequence) or not queues:
        raise TypeError(f"queue must be a name, or a list of names, not {queues!r}")

    for queue in queues:
        _refuse_queue_of_django(queue)
    for option, default in _OF_QUEUES.items():
        if queues[0] == shared_queue and getattr(own, option) != default:
            raise ValueError(f'{option} applies to all tasks of a queue, so the task needs another: add queue="..."')

    # A task that has moved to its own queue still finishes its older jobs in the shared queue.
    return {queue_name(queue): own._replace(**_OF_QUEUES) if queue == shared_queue else own for queue in queues}


def create_handler(
    function: Callable[..., Any], signature: TaskSignature, queue: str, own: HandlerOptions, of_worker: HandlerOptions
) -> TaskHandler:
    """Give the task retries and a dead-letter queue, unless it or its worker has them. Raises ValueError."""
    fallbacks: dict[str, Any] = {}
    if own.retries is None and of_worker.retries is None:
        fallbacks["retries"] = RETRIES
    if own.dead_letter_queue is None and of_worker.dead_letter_queue in (None, queue):
        fallbacks["dead_letter_queue"] = queue_name(f"{queue}.dead")

    options = own._replace(kind=signature.name).for_queue(queue, of_worker._replace(**fallbacks))
    handler = TaskHandler(function, options, signature)
    handler.fallback_options = frozenset(fallbacks)
    return handler


def _refuse_queue_of_django(queue: str) -> None:
    for alias, backend in getattr(django_settings(), "TASKS", {}).items():
        is_raftq = "raftq" in str(backend.get("BACKEND")).lower()
        if is_raftq and queue in backend.get("QUEUES", ["default"]):
            raise ValueError(
                f"TASKS[{alias!r}] uses the queue {queue} for Django's own tasks, which have another format: give "
                "@worker.task another queue"
            )
