"""Compares the settings that a worker's code declares with the queue's settings.

Only a declaration that no setting can make possible is an error. The check runs before `raftq apply`, which may remove
any other obstacle, and with another token than the worker's, so it cannot tell whether the worker may set them.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from raftq.cli.check.report import QueueReport
from raftq.cli.check.sources import Sources
from raftq.client.errors import Forbidden, NotFound
from raftq.worker.declaring.bindings import QueueBinding
from raftq.worker.declaring.declared_queue import command_to_set, keeps_order, missing_settings
from raftq.worker.failures.queue_setup import command_for
from raftq.worker.worker import Worker

_NOT_WITH_PARTITIONS = ("rate_limit", "fair")
_COUNTS = ("max_leased", "max_leased_per_group")


async def check_declared_settings(report: QueueReport, sources: Sources, worker: Worker, binding: QueueBinding) -> None:
    queue = report.queue
    declared = binding.handlers[0].declared_options.queue_settings()
    settings: Mapping[str, Any] = await sources.settings(queue) or {}
    if settings.get("strict_order") and "strict_order" not in declared and _has_outbox_tasks(worker, binding):
        report.note(
            "warning",
            "the queue has strict_order, but its tasks do not declare it, so a direct call can overtake a call in "
            "Django's outbox: write @worker.task(strict_order=True)",
        )
    if not declared:
        return

    whole = await sources.shared_name(queue)
    has_partitions = bool(settings.get("partitions")) or whole != queue
    if impossible := [name for name in _NOT_WITH_PARTITIONS if name in declared and has_partitions]:
        report.note(
            "error",
            f"the code declares {' and '.join(impossible)}, which a queue with partitions cannot have, so the worker "
            "would never run its jobs: remove the option, or use a queue without partitions",
        )
        return

    declarations = await sources.client._declarations(queue)
    from_code = {name for name, each in declarations.items() if each["state"] != "overridden"}
    of_operator = {name: value for name, value in settings.items() if value and name not in from_code}
    for text, changes in _conflicts(declared, settings, of_operator):
        report.note("warning", f"{text}: {command_for(sources.client, whole, changes)}")

    missing = missing_settings(declared, settings)
    if missing and whole != queue:
        command = command_to_set(sources.client, whole, declared, missing)
        problem = f"the worker would wait, and cannot set {' or '.join(missing)}, since this is a partition"
        report.note("warning", f"{problem}: run {command}")
    elif binding.handlers[0].declared_options.needs_groups and not settings.get("max_leased_per_group"):
        await _warn_of_leases(report, sources)


def _has_outbox_tasks(worker: Worker, binding: QueueBinding) -> bool:
    project = worker._client.project
    return binding.handlers[0].is_task and worker.outbox is None and project is not None and project.has_worker()


def _conflicts(
    declared: Mapping[str, Any], settings: Mapping[str, Any], of_operator: Mapping[str, Any]
) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield each setting of an operator that blocks or weakens a declaration, with the changes that would end that."""
    waits = "so the worker would wait. To let it run"
    if "strict_order" in declared:
        if (limit := of_operator.get("max_leased_per_group", 1)) > 1:
            text = f"the code declares strict_order, but an operator has set max_leased_per_group={limit}, {waits}"
            yield text, {"max_leased_per_group": "1"}
        if "delay_seconds" in of_operator:
            first = "stop the producers until no job is delayed, since new jobs would overtake those, and then"
            text = f"the code declares strict_order, but the queue has delay_seconds, {waits}, {first}"
            yield text, {"delay_seconds": "default"}

    if keeps_order(declared, settings):
        text = "the code declares a higher max_leased_per_group, but the queue's strict_order keeps it at 1"
        yield f"{text}. To end that, 30 seconds after the deployment", {"strict_order": "no"}

    wins = "which wins. To follow the code"
    for name in _COUNTS:
        if name in declared and of_operator.get(name, 0) > declared[name]:
            text = f"the code declares {name}={declared[name]}, but an operator has set {of_operator[name]}, {wins}"
            yield text, {name: str(declared[name])}

    if "rate_limit" not in declared:
        return
    count = declared["rate_limit"]
    seconds = declared["rate_seconds"]
    actual_seconds = settings.get("rate_seconds") or 1
    rate = f"the code declares a rate_limit of {count} in {seconds:g} s"
    if "rate_limit" in of_operator:
        actual = of_operator["rate_limit"]
        # A lower average with a larger count still allows a larger burst.
        if actual > count or actual * seconds > count * actual_seconds:
            text = f"{rate}, but an operator has set {actual} in {actual_seconds:g} s, {wins}"
            yield text, {"rate_limit": str(count), "rate_seconds": f"{seconds:g}"}
    elif "group_rate_limit" in of_operator and actual_seconds != seconds:
        present = settings.get("rate_limit")
        is_looser = present and (present * seconds, present) < (count * actual_seconds, count)
        effect = "so the present rate would stay. To follow the code" if is_looser else waits
        text = f"{rate}, but the queue's group_rate_limit has a window of {actual_seconds:g} s, {effect}"
        yield text, {"rate_limit": str(count), "rate_seconds": f"{seconds:g}"}


async def _warn_of_leases(report: QueueReport, sources: Sources) -> None:
    with suppress(Forbidden, NotFound):
        if (await sources.client.stats(report.queue))["leased"]:
            report.note(
                "warning",
                "the queue gets its first limit per group only while no job is leased, so the new workers will wait "
                "until the running ones hold none",
            )
