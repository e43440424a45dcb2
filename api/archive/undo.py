"""The route that undoes a purge or a deletion, with the code of `raftq restore --queue` (`api.queue_copy`).

An undo first defines a deleted queue again, then enqueues the messages as `runs` explains, and subscribes it last.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from raftq.api import queue_copy
from raftq.api.archive import purge_cache, run_schemas, runs
from raftq.api.archive.internal_requests import InternalRequests
from raftq.api.archive.purge_cache import PurgedQueue, position_of
from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.archive.routes import archived_name, describe_purge
from raftq.api.archive.run_schemas import UndoProgress, UndoRequest
from raftq.api.archive.runs import Outgoing, Run, RunStore
from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.queue_copy import DefinitionCopier
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, linearizable_view
from raftq.api.routes.queues import queue_response
from raftq.queues.archive.queries import Span
from raftq.queues.archive.records import PURGED
from raftq.queues.commands import QueueSettings
from raftq.queues.features.batches.follow_ups import has_failure_message
from raftq.queues.features.queue_export import MessageCopy
from raftq.queues.views.view import QueueInfo

#: How long the client should wait while the purge is being archived or rebuilt.
_POLL_SECONDS: Final = 0.25
_START: Final = (-1, 0)
_NOT_KEPT: Final = {
    "no-bodies": "the queue kept no bodies in the archive",
    "too-large": "it was larger than the archive's budget for purges",
}


class UndoRun(Run, kw_only=True):
    #: Which messages this pass enqueues. A pass with only the parts follows a plain pass if they are requested later.
    takes: Literal["plain", "all", "parts"]
    #: Whether the undo gives the queue its old settings, and whether that step is behind it.
    defines_queue: bool
    is_prepared: bool = False
    keeps_dedup_ids: bool
    keeps_replace_keys: bool
    #: Number of messages that this pass has read.
    passed: int = 0
    #: The wall time that decides which messages of the saved page have expired.
    page_ms: int = 0


async def undo(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/archive/undo: Take the next step of undoing a purge or a deletion. Repeat the request
    until `done` is true: no message is enqueued twice. Also needs `read`, and the rights of each enqueue.

    A deleted queue gets its settings and subscriptions back. The cluster remembers the progress for 7 days.
    """
    request = await ctx.decode(run_schemas.UNDO)
    ctx.activity = RequestActivity("")
    view = await linearizable_view(ctx)
    archive = runs.check_preconditions(ctx, view)
    key, partition = archived_name(view, ctx.queue)
    if partition is not None:
        raise problems.invalid("queue", f"is a partition: name {identifiers.queue_name(key)}, which has their purges")
    reader, mode = ArchiveReader(ctx.node, archive, view, key), view.archive_mode(key)
    with ctx.shared.scanner.permit(ctx):
        purges = await reader.purges(PAGE_MAX)
        purge = _choose(ctx.parameters[0], purges, reader.gaps([PURGED]), request)
        event = purge.events[0]
        was_off = mode.mode == "off" or mode.off_until_ms > event.at_ms
        is_named = request.purge is not None or request.at_ms is not None
        if not is_named and (was_off or any(gap.after >= event.index for gap in reader.gaps([PURGED]))):
            detail = f"The latest purge in the archive is from {runs.time_text(event.at_ms)}, but the archive may lack "
            raise Problem(
                "conflict", f"{detail}a later one. To undo it, name it: --purge {event.purge_id}.", reason="archive-gap"
            )
        return ctx.respond(await _Step(ctx, request, reader, purge).take())


def _choose(name: str, purges: list[Purge], gaps: list[Span], request: UndoRequest) -> Purge:
    """Return the purge that the request means. Raises Problem 409 if there is none, or more than one."""
    if request.purge is not None:
        found = [purge for purge in purges if purge.events[0].purge_id == request.purge]
    elif (at_ms := request.at_ms) is not None:
        end_ms = at_ms + (1000 if at_ms % 60_000 else 60_000)
        found = [purge for purge in purges if at_ms <= purge.events[0].at_ms < end_ms]
    else:
        found = [purge for purge in purges if purge.messages or purge.events[0].kind == "queue-deleted"][:1]
    if len(found) == 1:
        return found[0]
    if not purges:
        detail = f"The archive has no purge or deletion of {name}. "
        if gaps:
            detail += f"It is complete only since {runs.time_text(gaps[-1].last_ms)}: if nodes are down, start them. "
        detail += f"A backup may have the queue: raftq restore FILE --queue {name}."
    else:
        listed = [
            f"--purge {purge.events[0].purge_id} ({runs.time_text(purge.events[0].at_ms)}, "
            f"{purge.messages:,} {'message' if purge.messages == 1 else 'messages'})"
            for purge in (found or purges)[:10]
        ]
        detail = f"{'Several purges' if found else 'No purge'} of {name} matched. Choose one: {', '.join(listed)}."
    raise Problem("conflict", detail, reason="unknown-purge")


class _Step:
    def __init__(self, ctx: RequestContext, request: UndoRequest, reader: ArchiveReader, purge: Purge) -> None:
        self._ctx, self._request, self._reader, self._purge = ctx, request, reader, purge
        self._event, self._name, self._cache = purge.events[0], ctx.parameters[0], purge_cache.cache_of(ctx.shared)
        identity = [ctx.queue, self._event.purge_id, self._event.index]
        self._store = RunStore(ctx, ctx.node.replica.stale(), UndoRun, identity)

    def _target(self) -> QueueInfo | None:
        return self._ctx.node.replica.stale().queue(self._ctx.queue)

    async def take(self) -> UndoProgress:
        request, run = self._request, self._store.latest
        if run is not None and self._lacks_parts(run):
            run = msgspec.structs.replace(run, takes="parts", is_done=False, cursor=_START, passed=0)
            del run.report.counts["part"]
        elif run is None or (run.is_done and request.run > run.number):
            run = self._new_run()
        if run.is_done:
            return self._progress(run)
        if self._purge.state in _NOT_KEPT and not request.partial:
            detail = f"The messages of {self._name} cannot return, because {_NOT_KEPT[self._purge.state]}. Restore a "
            raise Problem(
                "conflict", f"{detail}backup. --partial brings a deleted queue back empty.", reason="not-kept"
            )
        self._check_complete(has_gap=self._purge.state == "incomplete")
        if request.dry_run or self._purge.state == "recording":
            return self._progress(run, _POLL_SECONDS)
        queue = await self._cache.get(self._reader, self._purge, run.cursor)
        if queue is None:
            return self._progress(run, _POLL_SECONDS)
        self._check_complete(has_gap=queue.has_gap or queue.missing > 0)
        if (copies := queue.read(run.cursor)) is None:  # other nodes have taken steps meanwhile
            self._cache.drop(self._event.purge_id)
            return self._progress(run)
        before = run.report.messages
        await self._advance(run, queue, copies)
        assert self._store.latest is not None
        return self._progress(self._store.latest, runs.pause_seconds(request, run.report.messages - before))

    def _lacks_parts(self, run: UndoRun) -> bool:
        return (
            run.is_done and self._request.with_parts and self._request.run <= run.number and "part" in run.report.counts
        )

    def _new_run(self) -> UndoRun:
        info = self._target()
        # A producer that goes on sending creates a deleted queue again, with default settings.
        is_default = info is not None and info.settings == QueueSettings() and not info.options
        return UndoRun(
            number=self._request.run,
            start_index=self._reader.whole.last,
            cursor=_START,
            takes="all" if self._request.with_parts else "plain",
            defines_queue=info is None or (is_default and self._event.kind == "queue-deleted"),
            keeps_dedup_ids=info is None or not info.enqueued,  # dedup ids are remembered even after a purge
            keeps_replace_keys=info is None or not info.ready + info.delayed + info.leased,
        )

    def _check_complete(self, *, has_gap: bool) -> None:
        if has_gap and not self._request.partial:
            self._cache.drop(self._event.purge_id)
            raise runs.incomplete(
                f"The archive lacks a part of what {self._name} had at {runs.time_text(self._event.at_ms)}"
            )

    async def _advance(self, run: UndoRun, queue: PurgedQueue, copies: list[MessageCopy]) -> None:
        definition = DefinitionCopier(InternalRequests(self._ctx), Problem, queue.source, self._name, run.report)
        if self._store.latest is None or run.start_index != self._store.latest.start_index:
            if await self._store.save(run):
                self._ctx.activity = RequestActivity("undo started", {"purge": self._event.purge_id})
        elif not run.is_prepared or self._target() is None:
            await self._prepare(run, queue, definition)
        elif run.page_end is not None:
            await self._enqueue(run, queue, [copy for copy in copies if position_of(copy) <= run.page_end])
        elif copies:
            page = next(queue_copy.paginate(copies))[: runs.page_messages_max(self._ctx, self._request)]
            run.page_ms = self._ctx.node.replica.wall_ms()
            page = page[: runs.count_fitting(self._ctx, [self._outgoing(run, queue, copy) for copy in page])]
            run.page_end = position_of(page[-1])
            if await self._store.save(run):
                await self._enqueue(run, queue, page)
        else:
            await self._finish(run, definition)

    async def _prepare(self, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> None:
        """Define the queue. A queue that was only purged has kept its definition, which may have changed since."""
        info = self._target()
        run.defines_queue = info is None or (run.defines_queue and info.partitions == queue.source.info.partitions)
        if run.defines_queue:
            await definition.create(self._ctx.node.replica.wall_ms())
            self._ctx.changed = True
        elif info is not None and self._event.kind == "queue-deleted":
            existing = msgspec.to_builtins(queue_response(info.key, info.settings, info.options, info.partitions))
            definition.report_differences(existing, self._ctx.node.replica.stale().archive_mode(info.key).mode)
        if run.defines_queue or self._event.kind == "queue-deleted":
            await definition.copy_metadata()
        run.is_prepared = True
        await self._store.save(run)

    def _skip_reason(self, run: UndoRun, copy: MessageCopy) -> str | None:
        """Return the kind of `LEFT_OUT` for a message that must not return, or "" if an earlier pass has handled it."""
        if run.takes == "parts" and (copy.obsolete or not _is_part(copy)):
            return ""
        if copy.obsolete:
            return copy.obsolete
        if run.takes == "plain" and _is_part(copy):
            return "part"
        return "expired" if copy.expires_ms is not None and copy.expires_ms <= run.page_ms else None

    def _outgoing(self, run: UndoRun, queue: PurgedQueue, copy: MessageCopy) -> Outgoing | None:
        if self._skip_reason(run, copy) is not None:
            return None
        view, now_ms = self._ctx.node.replica.stale(), self._ctx.node.replica.wall_ms()
        # A producer may have sent a newer message with this replace key since the undo began.
        keeps_key = run.keeps_replace_keys and not (
            copy.replace_key is not None and view.has_replace_key(self._ctx.queue, copy.replace_key)
        )
        fields = queue_copy.message_fields(
            copy, now_ms, keeps_dedup_id=run.keeps_dedup_ids, keeps_replace_key=keeps_key
        )
        if _is_part(copy):
            fields["then"] = []
        keeps_partition = (
            copy.partition is not None and view.partitions(self._ctx.queue) == queue.source.info.partitions
        )
        name = f"{self._name}.{copy.partition}" if keeps_partition else self._name
        return Outgoing(_id_of(copy), len(copy.message.data), name, fields)

    async def _enqueue(self, run: UndoRun, queue: PurgedQueue, copies: list[MessageCopy]) -> None:
        assert run.page_end is not None
        page = [self._outgoing(run, queue, copy) for copy in copies]
        duplicates = await self._store.enqueue(run, [item for item in page if item is not None])
        for copy, item in zip(copies, page, strict=True):
            if reason := self._skip_reason(run, copy):
                run.report.leave_out(reason)
            elif item is not None and item.id in duplicates:
                # The chain of a part is dropped on request, and is no chain of a dead letter.
                source = copy._replace(then=[]) if _is_part(copy) else copy
                run.report.add_enqueued(source, item.fields, is_duplicate=duplicates[item.id])
        run.cursor, run.page_end, run.passed = run.page_end, None, run.passed + len(copies)
        await self._store.save(run)

    async def _finish(self, run: UndoRun, definition: DefinitionCopier) -> None:
        if run.takes != "parts":
            if run.defines_queue:
                await definition.set_deferred_limits()
            if run.defines_queue or self._event.kind == "queue-deleted":
                await definition.copy_subscriptions()
                definition.report_history()
            missing = max(self._purge.messages - run.passed, 0)
            run.report.leave_out("body" if self._purge.state in _NOT_KEPT else "gap", missing)
        run.is_done = True
        self._cache.drop(self._event.purge_id)
        if await self._store.save(run):
            action = "undid a purge" if self._event.kind == "purged" else "undid a deletion"
            self._ctx.activity = RequestActivity(
                action, {"messages": run.report.messages, "purge": self._event.purge_id}
            )

    def _progress(self, run: UndoRun, wait_seconds: float = 0.0) -> UndoProgress:
        return UndoProgress(
            **run.progress(wait_seconds) | {"done": run.is_done and not self._lacks_parts(run)},
            purge=describe_purge(self._purge),
            left=0 if run.is_done else max(self._purge.messages - run.passed, 0),
            defines_queue=run.defines_queue,
            subscribed=run.report.subscribed,
        )


def _is_part(copy: MessageCopy) -> bool:
    """Return whether the purge has told others that the message is lost. For a dead letter, they knew that before."""
    return not queue_copy.is_dead_letter(copy) and (copy.batch is not None or has_failure_message(copy.then))


def _id_of(copy: MessageCopy) -> str:
    return identifiers.message_id(copy.queue_number, copy.message.priority, copy.message.number)
