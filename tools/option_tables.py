"""Generates the tables of handler options in docs/reference/worker-rules.md, for `make docs`.

`HandlerOptions` supplies the names, and the docstring of `Worker.handler` the descriptions. A sentence there that
begins with "The default is" becomes the column "Default".
"""

import inspect
import re
from collections.abc import Callable, Iterable
from functools import partial

from raftq import Worker
from raftq.worker.options import QUEUE_SETTINGS, HandlerOptions

PAGE = "reference/worker-rules.md"
#: The options that apply within one worker. `outbox` concerns the producer, so `HandlerOptions` lacks it.
_OF_WORKER = (*(name for name in HandlerOptions._fields if name not in QUEUE_SETTINGS), "outbox")
#: The name of a guide's page -> the options that it explains.
_GUIDES = {
    "retries": ("retries", "backoff_seconds", "retry_on"),
    "dead-letters": ("dead_letter_queue",),
    "outages": ("circuit_breaker_seconds", "lease_seconds"),
    "timeouts": ("timeout_seconds", "progress_timeout_seconds"),
    "results": ("result_seconds",),
    "worker-monitoring": ("keep_log",),
    "processes": ("process",),
    "handlers": ("kind",),
    "workers": ("concurrency", "prefetch"),
    "groups": ("groups", "strict_order", "max_leased_per_group", "fair"),
    "queues": ("max_leased", "rate_limit", "rate_seconds"),
    "django": ("outbox",),
}
_DEFAULT = re.compile(r" The default is (.*?)\.(?= |$)")


def _descriptions() -> dict[str, str]:
    """Return the entries of the docstring's section `Args:`, each on one line."""
    section = (inspect.getdoc(Worker.handler) or "").partition("Args:\n")[2].partition("\n\n")[0]
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in entries}


def options(names: Iterable[str]) -> str:
    """Raises KeyError for an option without its own entry in the docstring, or without a guide."""
    descriptions = _descriptions()
    guides = {name: page for page, explained in _GUIDES.items() for name in explained}

    lines = ["| Option | Default | Meaning |", "|---|---|---|"]
    for name in names:
        found = _DEFAULT.search(descriptions[name])
        meaning = _DEFAULT.sub("", descriptions[name])
        lines.append(f"| `{name}` | {found[1] if found else 'not set'} | {meaning} [Guide]({guides[name]}.md) |")
    return "\n".join(lines)


def places() -> str:
    """Return the table that says which options `Worker` and each decorator take."""

    def names(function: Callable[..., object], *, is_taken: bool) -> str:
        parameters = inspect.signature(function).parameters
        return ", ".join(f"`{name}`" for name in (*_OF_WORKER, *QUEUE_SETTINGS) if (name in parameters) == is_taken)

    lines = [
        "| Where | Options |",
        "|---|---|",
        "| `@worker.handler` | All |",
        f"| `@worker.task` | All except {names(Worker.task, is_taken=False)} |",
        f"| `@worker.bulk_handler` | All except {names(Worker.bulk_handler, is_taken=False)} |",
        f"| `Worker(...)`, as defaults for its tasks and handlers | {names(Worker, is_taken=True)} |",
    ]
    return "\n".join(lines)


TABLES: dict[tuple[str, str], Callable[[], str]] = {
    (PAGE, "handler options"): partial(options, _OF_WORKER),
    (PAGE, "queue options"): partial(options, QUEUE_SETTINGS),
    (PAGE, "option places"): places,
}
