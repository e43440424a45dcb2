"""The diagnostic rule for workers that take no jobs, because their queue lacks a setting which their code declares."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_count, format_list, make_finding, shorten
from raftq.api.diagnosis.queue_rules import format_waiting
from raftq.api.http import identifiers
from raftq.api.trackers.waiting_workers import WORKERS_PER_QUEUE_MAX, Wait, most_urgent
from raftq.queues.features.queue_options import OPTIONS, RATE_MS
from raftq.queues.views.view import QueueInfo, View

#: An obstacle that usually goes away by itself counts as stuck after this time.
_STUCK_MS: Final = 300_000
_OBSTACLES: Final = {
    "forbidden": "Its token lacks the scope `admin`, so it cannot change the queue.",
    "leased": "The queue cannot get its first limit per group while other workers hold its jobs.",
}
_NOT_WITH_PARTITIONS: Final = frozenset(option.setting for option in OPTIONS.values() if option.partition_refusal)

Settings = Mapping[str, bool | int | float]


def find(view: View, waits: Sequence[Wait], now_ms: int) -> Finding:
    """waits: the waiting workers of one queue, which need not exist."""
    wait = most_urgent(waits)
    info = view.queue(wait.queue)
    name = identifiers.queue_name(wait.queue)
    whole = name if info is None else identifiers.queue_name(view.names(wait.queue)[-1])
    is_stuck = wait.needs_person or now_ms - wait.since_ms >= _STUCK_MS

    if info is None:
        backlog = "The queue does not exist yet"
    elif info.ready:
        backlog = format_waiting(info.ready)
    else:
        backlog = "No message is ready" if info.delayed else "No message waits"

    return make_finding(
        "waiting-worker",
        wait.queue,
        wait.since_ms,
        level="stuck" if is_stuck and info is not None else "look",
        queue=name,
        partitioned_queue=None if whole == name else whole,
        worker=shorten(wait.worker),
        settings=format_list([f"`{setting}`" for setting in wait.missing]),
        obstacle=_OBSTACLES.get(wait.reason) or f"The cluster refuses the change: {wait.detail.rstrip('.')}.",
        others=_other_workers(len(waits)),
        waiting=None if info is None else info.ready,
        wait=backlog,
        advice=_advice(wait, whole, info),
    )


def replace_missing_consumers(view: View, findings: Sequence[Finding], waiting: Sequence[Finding]) -> list[Finding]:
    """Return all findings, except those that advise starting a worker for a queue whose worker waits."""
    keys = {finding.key or "" for finding in waiting}
    keys |= {f"{key}.{number}" for key in keys for number in range(view.partitions(key) or 0)}
    return [*waiting, *(found for found in findings if found.key not in keys or found.cause.type != "no-consumer")]


def _other_workers(count: int) -> str:
    if count == 1:
        return ""
    others = format_count(count - 1, "other worker waits", "other workers wait")
    return f" {'At least ' if count == WORKERS_PER_QUEUE_MAX else ''}{others} too."


def _advice(wait: Wait, queue: str, info: QueueInfo | None) -> str:
    if info is None:
        return f"Run `raftq queues create {queue} {_flags(wait.declared)}`, or give the worker a token with `admin`."

    has_partitions = info.partitions is not None or queue != identifiers.queue_name(wait.queue)
    if has_partitions and not _NOT_WITH_PARTITIONS.isdisjoint(wait.missing):
        return "A queue with partitions has no rate limit, and is not fair. Change the code, or use another queue."

    match wait.reason:
        case "leased":
            return (
                "Stop the other workers, such as the previous release's. Or run "
                f"`raftq queues pause {queue}`, and `raftq queues resume {queue}` when the running jobs have ended."
            )
        case "forbidden":
            return _advice_without_admin(wait, queue, info)

    if changes := _conflicting_settings(wait, info):
        return f"Run `raftq queues set {queue} {_flags(changes)}`, or change the code.{_side_effect(changes, info)}"
    return f"Change the code, or the settings that `raftq queues show {queue}` lists."


def _advice_without_admin(wait: Wait, queue: str, info: QueueInfo) -> str:
    names = [*wait.missing, "rate_seconds"] if "rate_limit" in wait.missing else wait.missing
    conflicts = _conflicting_settings(wait, info)
    changes = {name: wait.declared[name] for name in names if name in wait.declared} | conflicts

    advice = f"Run `raftq queues set {queue} {_flags(changes)}`"
    advice += "." if conflicts else ", or give the worker a token with `admin`."
    gets_groups = "strict_order" in changes or "max_leased_per_group" in changes
    if gets_groups and info.leased and info.settings.max_leased_per_group is None:
        advice += " The command succeeds only while no job of the queue is running: pause the queue for that."
    return advice + _side_effect(conflicts, info)


def _conflicting_settings(wait: Wait, info: QueueInfo) -> dict[str, bool | int | float]:
    """Return the values that an operator's settings must get, so that the queue can take the declaration."""
    changes: dict[str, bool | int | float] = {}
    if "strict_order" in wait.missing and info.settings.max_leased_per_group not in (None, 1):
        changes["max_leased_per_group"] = 1
    if "strict_order" in wait.missing and info.settings.delay_ms:
        changes["delay_seconds"] = 0

    seconds = wait.declared.get("rate_seconds", RATE_MS / 1000)
    shares_window = "rate_limit" in wait.declared and "group_rate" in info.options
    if shares_window and seconds != info.options.get("rate_ms", RATE_MS) / 1000:
        # With only the new window, an older count would become an operator's value.
        changes["rate_limit"] = wait.declared["rate_limit"]
        changes["rate_seconds"] = seconds
    return changes


def _side_effect(changes: Settings, info: QueueInfo) -> str:
    text = ""
    if "delay_seconds" in changes:
        text += " First stop the producers until no message is delayed, since new messages would overtake those."
    if "rate_seconds" in changes:
        limit = info.options["group_rate"]
        text += f" The new window also applies to the `group_rate_limit` of {limit:,}, so adjust that."
    return text


def _flags(settings: Settings) -> str:
    values = {name: "yes" if value is True else f"{value:.12g}" for name, value in settings.items()}
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in values.items())
