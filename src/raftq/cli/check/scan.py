"""Checks each queue of the given workers against all its sources, and finds the queues that no worker handles."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from functools import partial

from raftq.cli.check.declared_settings import check_declared_settings
from raftq.cli.check.inspection import Inspector
from raftq.cli.check.report import HandlerReport, Origin, Problem, QueueReport, Source, Verdict
from raftq.cli.check.sample import Sample
from raftq.cli.check.sources import Incomplete, Sources
from raftq.cli.common.foreign_refusals import for_commands
from raftq.client.errors import Forbidden, NotFound
from raftq.client.models import Message
from raftq.client.operations.queues import dead_letters_to
from raftq.worker.declaring.bindings import QueueBinding
from raftq.worker.declaring.schedules import describe_undeclared
from raftq.worker.worker import Worker

LIMIT = 100_000

#: Returns the problems of a message, or None if the message is not to be checked.
Inspect = Callable[[Message], Verdict | None]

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
        for caller in {it.client._caller for bindings in bound.values() for it in bindings if it.client}:
            stack.callback(setattr, caller, "convert_foreign", caller.convert_foreign)
            caller.convert_foreign = for_commands
        handled = dict.fromkeys(binding.queue for bindings in bound.values() for binding in bindings)
        if unknown := [queue for queue in queues if queue not in handled]:
            raise ValueError(f"no task or handler for {', '.join(unknown)}: the worker serves {', '.join(handled)}")
        reports = []
        #: (cluster, namespace) -> its sources, and the bindings of all workers in it.
        namespaces: dict[tuple[str, str], tuple[Sources, list[QueueBinding]]] = {}
        for name, bindings in bound.items():
            by_client = {each.client: Sources(each.client, prefix, since, limit) for each in bindings if each.client}
            by_queue: dict[str, list[QueueBinding]] = {}
            for binding in bindings:
                by_queue.setdefault(binding.queue, []).append(binding)
            by_dead_letter_queue: dict[tuple[Sources, str], list[tuple[QueueReport, Inspect]]] = {}
            for queue, own in by_queue.items():
                client = own[0].client
                assert client is not None
                sources = by_client[client]
                key = (repr(client), await client.resolve_namespace())
                namespaces.setdefault(key, (sources, []))[1].extend(own)
                if not queues or queue in queues:
                    reports.append(report := QueueReport(queue, client.namespace, name))
                    inspector = Inspector(workers[name], own)
                    if dead := await _check_handled(report, sources, inspector):
                        by_dead_letter_queue.setdefault((sources, dead), []).append((report, inspector))
                    await _check_schedules(report, sources, workers.values())
                    await check_declared_settings(report, sources, workers[name], own[0])
            for (sources, dead), checks in by_dead_letter_queue.items():
                await _check_dead_letters(sources, dead, checks)
        for report in () if any(report.exists for report in reports) else reports:
            report.note("incomplete", "none of the queues exists: check the namespace and the URL")
        for sources, bindings in namespaces.values() if prefix is not None else ():
            reports += await _check_unhandled(sources, bindings, prefix or "")
        return reports


async def _check_handled(report: QueueReport, sources: Sources, inspector: Inspector) -> str | None:
    """Check everything except the dead letters, and return the name of the dead-letter queue."""
    settings = await sources.settings(report.queue)
    report.exists = settings is not None
    await _check_traffic(report, sources, inspector)
    for name in await asyncio.to_thread(inspector.handler_names):
        report.handlers.setdefault(name, HandlerReport())
    return dead_letters_to(settings) if settings else None


async def _check_schedules(report: QueueReport, sources: Sources, workers: Collection[Worker]) -> None:
    """Warn of each schedule of the queue whose decorator none of the workers has."""
    with suppress(Incomplete, Forbidden, NotFound):  # the check of the schedules' messages has reported it
        async for ticks in sources.scheduled(report.queue):
            for tick in ticks:
                if all(worker._schedules.is_undeclared(tick.id, tick.attributes) for worker in workers):
                    report.note("warning", describe_undeclared(tick.id, sources.client))


async def _check_dead_letters(sources: Sources, dead: str, checks: Sequence[tuple[QueueReport, Inspect]]) -> None:
    """Scan a dead-letter queue once, for all the queues that share it."""
    by_origin: dict[str, list[tuple[QueueReport, Inspect]]] = {}
    for report, inspect in checks:
        for origin in {report.queue, *await sources.partitions(report.queue)}:
            by_origin.setdefault(origin, []).append((report, inspect))

    def check(message: Message) -> None:
        for report, inspect in by_origin.get(message.dead_letter.queue, ()) if message.dead_letter else ():
            if (verdict := inspect(message)) is not None:
                report.count(Origin("dead", dead, message.id), verdict)

    if (text := await _scan("dead", sources.stored(dead), check)) is not None:
        for report, _ in checks:
            report.note("incomplete", text)


async def _check_unhandled(sources: Sources, bindings: Sequence[QueueBinding], prefix: str) -> list[QueueReport]:
    def inspect(message: Message) -> Verdict | None:
        return (
            None if message.dead_letter else Verdict([Problem("error", "none of the given workers handles this queue")])
        )

    listed = await sources.client._queues_in_detail(prefix)
    exempt = {binding.queue for binding in bindings} | set(map(dead_letters_to, listed))
    exempt |= {handler.dead_letter_queue for binding in bindings for handler in binding.handlers}
    exempt |= set((await sources.all_holding_queues()).values())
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
    for name in sorted({binding.queue for binding in bindings if binding.queue.startswith(prefix)}):
        related = {name, await sources.shared_name(name), *await sources.partitions(name)}
        if all(groups := [binding.options["groups"] or () for binding in bindings if binding.queue in related]):
            report = QueueReport(name, sources.client.namespace, None)
            await _check_traffic(report, sources, partial(_inspect_group, set[str]().union(*groups)))
            if report.status == "error":  # the report of the queue's handlers has the other findings
                reports.append(report)
    return [report for report in reports if report.findings]


def _inspect_group(handled: set[str], message: Message) -> Verdict:
    if message.group in handled or message.dead_letter:
        return Verdict([])
    return Verdict([Problem("error", "none of the given workers handles the group", f"group: {message.group}")])


async def _check_traffic(report: QueueReport, sources: Sources, inspect: Inspect) -> None:
    """Read the archive after the queue, so that a message that is acked meanwhile is in at least one of them."""
    sample = Sample(report, inspect if isinstance(inspect, Inspector) else None)

    def check(source: Source, queue: str, message: Message) -> None:
        if (source != "recent" or sample.admit(message)) and (verdict := inspect(message)) is not None:
            has_failed = source == "waiting" and message.failures and report.worker is not None
            report.count(Origin("failed" if has_failed else source, queue, message.id), verdict)

    async def scan(source: Source, queue: str, read: Callable[[str], AsyncIterator[Sequence[Message]]]) -> None:
        if (text := await _scan(source, read(queue), partial(check, source, queue))) is not None:
            report.note("incomplete", text)

    await scan("waiting", report.queue, sources.stored)
    for holding in await sources.holding_queues(report.queue):
        try:
            await scan("waiting", holding, sources.stored)
        except Forbidden as error:
            report.note("incomplete", f"cannot check the messages that wait in {holding}: {error.detail}")
    await scan("recent", report.queue, partial(sources.recent, is_enough=sample.is_complete))
    await scan("schedule", report.queue, sources.scheduled)
    report.has_all_schedules = sources.has_all_schedules


async def _scan(
    source: Source, pages: AsyncIterator[Sequence[Message]], check: Callable[[Message], None]
) -> str | None:
    """Call `check` for each message. If the scan is incomplete, return a text that says why."""

    def check_page(messages: Sequence[Message]) -> None:
        for message in messages:
            check(message)

    try:
        async for page in pages:
            if page:  # Django refuses queries in an event loop, also during an import
                await asyncio.to_thread(check_page, page)
    except (Incomplete, Forbidden, NotFound) as error:
        if source == "waiting" and isinstance(error, Forbidden):
            raise  # otherwise a token that can read nothing would pass every check
        reason = error if isinstance(error, Incomplete) else error.detail or error.title
        return f"cannot check all {_SOURCE_NAMES.get(source, 'schedules')}: {reason}"
    return None
