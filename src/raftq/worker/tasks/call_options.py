"""Validates the options of a task's decorator and of `using`, and names ours for those of other libraries."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any
from uuid import UUID

import msgspec

from raftq.client.validation import check_eta, check_fields, check_when, early_expiry
from raftq.requests import ID_BYTES_MAX, MessageFields
from raftq.worker.handler_function import NextOptions
from raftq.worker.options import HandlerOptions

#: Separates a task's name from a dedup id or a replace key. No name contains it.
KEY_SEPARATOR = ":"
#: The queue compares these keys, but they belong to one of its tasks.
PREFIXED_KEYS = ("dedup_id", "replace_key")
_OF_CALLS = ("queue", "outbox", "external_id", *NextOptions.__annotations__)

#: An option of Celery, Django, Dramatiq, RQ or huey -> what to do instead.
_FOREIGN = {
    **dict.fromkeys(("countdown", "delay"), "write delay_seconds="),
    **dict.fromkeys(("queue_name", "routing_key"), "write queue="),
    **dict.fromkeys(("expires", "ttl", "max_age"), "write expires_seconds="),
    **dict.fromkeys(("task_id", "job_id"), "write using(external_id=) to find the job, or dedup_id= to store it once"),
    **dict.fromkeys(("args", "kwargs"), "pass the arguments to enqueue(), as in a call"),
    **dict.fromkeys(("max_retries", "retry", "retry_kwargs"), "write @worker.task(retries=)"),
    **dict.fromkeys(("autoretry_for", "retry_when", "throws"), "write @worker.task(retry_on=)"),
    **dict.fromkeys(
        ("retry_backoff", "retry_backoff_max", "retry_jitter", "default_retry_delay", "retry_delay", "min_backoff"),
        "write @worker.task(backoff_seconds=)",
    ),
    **dict.fromkeys(
        ("time_limit", "soft_time_limit", "timeout", "job_timeout"), "write @worker.task(timeout_seconds=)"
    ),
    **dict.fromkeys(
        ("ignore_result", "result_ttl", "store_results"), "only @worker.task(result_seconds=) stores results"
    ),
    **dict.fromkeys(("bind", "takes_context", "pass_context"), "call raftq.current_delivery() in the task"),
    **dict.fromkeys(("link_error", "on_failure"), "write using(then=other.using(when='failed').message(...))"),
    "link": "write using(then=other.with_result())",
    "run_after": "write using(eta=)",
    "headers": "write using(attributes=)",
    "acks_late": "leave it out, since a job is always acked after its work",
    "base": "put a decorator below @worker.task, or use @worker.middleware",
    "enqueue_on_commit": "name the worker in Django's setting RAFTQ_WORKER",
    "backend": "the task's Worker names the cluster",
}


def refuse_in_decorator(unknown: Iterable[str]) -> None:
    for option in unknown:
        advice = f"write task.using({option}=) for each call" if option in _OF_CALLS else "see help(Worker.task)"
        if option == "group":
            advice = 'write group_by="PARAMETER", or task.using(group=) for each call'
        raise TypeError(f"@worker.task has no option {option}: {_FOREIGN.get(option, advice)}")


def advice_for_keywords(task: str, keywords: Collection[str]) -> str:
    """Return a sentence on options that a caller has put among the arguments, or ""."""
    for keyword in sorted(keywords):
        if keyword in _OF_CALLS:
            return f". For the option, write {task}.using({keyword}=...).enqueue(...)"
        if keyword in _FOREIGN:
            return f". Options go into using(). Instead of {keyword}: {_FOREIGN[keyword]}"
    return ""


def merged_options(task: str, earlier: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message's options after these changes, of which None removes one. Raises TypeError or ValueError."""
    for option in sorted(changes.keys() - _OF_CALLS):
        is_of_decorator = option in (*HandlerOptions._fields, "group_by")
        advice = "set it in @worker.task" if is_of_decorator else f"it takes {', '.join(_OF_CALLS)}"
        raise TypeError(f"{task}.using() has no option {option}: {_FOREIGN.get(option, advice)}")

    given = {option: value for option, value in changes.items() if value is not None}
    for option in given.keys() & {*PREFIXED_KEYS, "group"}:
        given[option] = _key(option, given[option], task + KEY_SEPARATOR if option in PREFIXED_KEYS else "")
    if "external_id" in given:
        given["external_id"] = external_id_text(given["external_id"])
    _check(given)

    alternatives = {"eta", "delay_seconds"}
    replaced = changes.keys() | alternatives if given.keys() & alternatives else changes.keys()
    return {option: value for option, value in earlier.items() if option not in replaced} | given


def external_id_text(external_id: Any) -> str:
    """Return the text under which the cluster knows an external id. Raises TypeError or ValueError."""
    return _key("external_id", external_id, "")


def group_of(task: str, parameter: str, argument: Any) -> str:
    """Return the group for the argument of the parameter that `group_by` names. Raises TypeError or ValueError."""
    return _key(f"{task}(): the argument {parameter!r} is the job's group, and", argument, "")


def refuse_early_expiry(options: Mapping[str, Any]) -> None:
    """Raises ValueError if the job could never run."""
    if "expires_seconds" not in options or "wait_for" in options:  # a signal can end the delay in time
        return

    problem = early_expiry(options["expires_seconds"], options.get("delay_seconds"), options.get("eta"))
    if problem is not None:
        raise ValueError(problem)


def _key(option: str, value: Any, prefix: str) -> str:
    if not isinstance(value, str | int | UUID) or isinstance(value, bool):
        raise TypeError(f"{option} must be text, an integer or a UUID, not {type(value).__name__}")

    text = str.__str__(value) if isinstance(value, str) else str(value)
    room = ID_BYTES_MAX - len(prefix.encode())
    if not 0 < len(text.encode()) <= room:
        beside = f" after its prefix {prefix!r}" if prefix else ""
        raise ValueError(f"{option} has {len(text.encode())} bytes, but must have 1 to {max(room, 0)}{beside}")
    return prefix + text


def _check(options: Mapping[str, Any]) -> None:
    check_fields(options)
    if "eta" in options:
        check_eta(options["eta"], options.get("delay_seconds"))
    if options.get("outbox", False) is not False:
        raise ValueError("outbox takes only False, which sends the task at once even in a Django transaction")
    if "when" in options:
        check_when(options["when"])
    if options.get("priority", 0) not in range(10):
        raise ValueError(f"priority must be from 0 to 9, where 9 runs first, not {options['priority']!r}")

    try:
        msgspec.convert(options, MessageFields)
    except msgspec.ValidationError as error:
        raise ValueError(f"an option is invalid: {error}") from None
