"""Checks each queue of the given workers against all its sources, and finds the queues that no worker handles."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from datetime import datetime

from raftq.cli.check.inspection import Inspector
from raftq.cli.check.report import Origin, Problem, QueueReport, Source
from raftq.cli.check.sources import Incomplete, Sources
from raftq.client.errors import Forbidden, NotFound
from raftq.client.models import Message
from raftq.client.worker.run_loop import QueueBinding
from raftq.client.worker.worker import Worker

LIMIT = 100_000

#: Returns the problems of a message, or None if the message is not to be checked.
Inspect = Callable[[Message], list[Problem] | None]

_SOURCE_NAMES = {"waiting": "waiting messages", "recent": "recent messages", "dead": "dead letters"}


async def check_workers(
    workers: Mapping[str, Worker],
    *,
    queues: Sequence[str] = (),
    prefix: str | None = None,
    since: datetime | None = None,
    limit: int = LIMIT,
) -> list[QueueReport]:
    """Return a report for each queue of each worker. Raises ValueError, and the errors of the client."""
    async with AsyncExitStack() as stack:
        bound = {
            name: await stack.enter_async_context(each._connected_bindings(queues)) for name, each in workers.items()
        }
        handled = dict.fromkeys(binding.queue for bindings in bound.values() for binding in bindings)
        if unknown := [queue for queue in queues if queue not in handled]:
            raise ValueError(f"no handler for {', '.join(unknown)}: there are handlers for {', '.join(handled)}")
        reports = []
        #: (cluster, namespace) -> its sources, and the bindings of all workers in it.
        namespaces: dict[tuple[str, str], tuple[Sources, list[QueueBinding]]] = {}
        for name, bindings in bound.items():
            by_client = {each.client: Sources(each.client, prefix, since, limit) for each in bindings if each.client}
            for queue in dict.fromkeys(binding.queue for binding in bindings):
                own = [binding for binding in bindings if binding.queue == queue]
                client = own[0].client
                assert client is not None
                key = repr(client), await client.resolve_namespace()
                namespaces.setdefault(key, (by_client[client], []))[1].extend(own)
                if not queues or queue in queues:
                    reports.append(report := QueueReport(queue, client.namespace, name))
                    await _check_handled(report, by_client[client], Inspector(workers[name], own))
        for sources, bindings in namespaces.values() if prefix is not None else ():
            reports += await _check_unhandled(sources, bindings, prefix or "")
        return reports


async def _check_handled(report: QueueReport, sources: Sources, inspector: Inspector) -> None:
    queue, settings = report.queue, await sources.settings(report.queue)
    report.exists = settings is not None
    await _check_traffic(report, sources, inspector)
    if dead := settings and settings["dead_letter_queue"]:
        origins = {queue, *await sources.partitions(queue)}

        def inspect_own(message: Message) -> list[Problem] | None:
            return inspector(message) if message.dead_letter and message.dead_letter.queue in origins else None

        await _check_source(report, "dead", dead, sources.stored(dead), inspect_own)
    elif not any(handler.dead_letter_queue for handler in inspector.handlers):
        failures = settings and settings["max_failures"]
        fate = f"discarded after {failures} failures" if failures else "retried forever"
        for handler in inspector.handlers:
            if handler.retries.maximum is not None:
                text = f"`{handler.name}` has retries but no dead-letter queue, so a failing message is {fate}"
                report.note("warning", f"{text}: set dead_letter_queue")


async def _check_unhandled(sources: Sources, bindings: Sequence[QueueBinding], prefix: str) -> list[QueueReport]:
    def inspect(message: Message) -> list[Problem] | None:
        return None if message.dead_letter else [Problem("error", "none of the given workers handles this queue")]

    listed = await sources.client.queues(prefix=prefix)
    exempt = {binding.queue for binding in bindings} | {queue["dead_letter_queue"] for queue in listed}
    exempt |= {handler.dead_letter_queue for binding in bindings for handler in binding.handlers}
    # A schedule's queue may not exist before the first tick.
    names = {queue["name"] for queue in listed} | {each["queue"] or "" for each in await sources.schedules()}
    unhandled = set[str]()
    for name in [name for name in names - exempt if name and name.startswith(prefix)]:
        if (shared := await sources.shared_name(name)) not in exempt:
            unhandled.add(shared if exempt.isdisjoint(await sources.partitions(shared)) else name)
    reports = []
    for name in sorted(unhandled):
        if exempt.isdisjoint(await sources.partitions(name)):
            reports.append(report := QueueReport(name, sources.client.namespace, None))
            await _check_traffic(report, sources, inspect)
    return [report for report in reports if report.findings]


async def _check_traffic(report: QueueReport, sources: Sources, inspect: Inspect) -> None:
    """Read the archive after the queue, so that a message that is acked meanwhile is in at least one of them."""
    await _check_source(report, "waiting", report.queue, sources.stored(report.queue), inspect)
    await _check_source(report, "recent", report.queue, sources.recent(report.queue), inspect)
    await _check_source(report, "schedule", report.queue, sources.scheduled(report.queue), inspect)


async def _check_source(
    report: QueueReport, source: Source, queue: str, pages: AsyncIterator[Sequence[Message]], inspect: Inspect
) -> None:
    def check_page(messages: Sequence[Message]) -> None:
        for message in messages:
            if (problems := inspect(message)) is not None:
                has_failed = source == "waiting" and message.failures and report.worker is not None
                report.count(Origin("failed" if has_failed else source, queue, message.id), problems)

    try:
        async for page in pages:
            await asyncio.to_thread(check_page, page)  # Django refuses queries in an event loop, also during an import
    except (Incomplete, Forbidden, NotFound) as error:
        if source == "waiting" and isinstance(error, Forbidden):
            raise  # otherwise a token that can read nothing would pass every check
        reason = error if isinstance(error, Incomplete) else error.detail or error.title
        if source == "recent" and isinstance(error, NotFound):
            reason = "the node is too old to have an archive"
        report.note("incomplete", f"cannot check all {_SOURCE_NAMES.get(source, 'schedules')}: {reason}")
