"""The route that undoes a purge or a deletion, with the code of `raftq restore --queue` (`api.repairs.queue_copy`).

An undo first defines a deleted queue again, and copies its stored signals. Then it enqueues the messages as `runs`
explains, and subscribes the queue last.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Iterator, Sequence
from copy import deepcopy
from functools import cached_property, partial
from typing import Final

import msgspec

from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.archive.routes import archived_name, describe_purge
from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.repairs import (
    copy_identities,
    purge_cache,
    queue_copy,
    restore_runs,
    run_schemas,
    runs,
    signal_copy,
    undo_counts,
)
from raftq.api.repairs.internal_requests import InternalRequests
from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.purge_cache import PurgedQueue, SignalProgress, position_of
from raftq.api.repairs.queue_copy import DefinitionCopier
from raftq.api.repairs.run_schemas import UndoProgress, UndoRequest
from raftq.api.repairs.runs import RunStore
from raftq.api.repairs.targets import Target
from raftq.api.repairs.undo_runs import UndoRun, store_of_purge
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, linearizable_view, up_to_date_view
from raftq.api.routes.messages.copies import CopyResult
from raftq.queues import records, versions
from raftq.queues.archive import withheld
from raftq.queues.archive.queries import Span
from raftq.queues.archive.records import PURGED
from raftq.queues.features.batches.follow_ups import has_failure_message
from raftq.queues.features.copy_records import KEEP_MS
from raftq.queues.features.queue_export import MessageCopy, SubscriptionCopy
from raftq.queues.features.replace_keys import UNKNOWN_CLOCK, FirstEnqueue
from raftq.queues.features.signal_copies import STEP_SIGNALS_MAX
from raftq.queues.views.view import QueueInfo

#: How long the client should wait while the purge is being archived or rebuilt.
_POLL_SECONDS: Final = 0.25
_START: Final = (-1, 0)
#: How long a partial undo can be completed. The records of its first part must outlast the second pass.
_COMPLETION_MS: Final = KEEP_MS - 86_400_000
#: Number of earlier purges that an undo names.
_NAMED_PURGES_MAX: Final = 5
_NOT_KEPT: Final = {
    "no-bodies": "the queue kept no bodies in the archive",
    "too-large": "it was larger than the archive's budget for purges",
}


async def undo(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/archive/undo: Take the next step of undoing a purge or a deletion. Repeat the request
    until `done` is true: no message is enqueued twice. Also needs `read`, and the rights of each enqueue.

    A deleted queue gets its settings, signals and subscriptions back. The cluster remembers the progress for 7 days.
    """
    request = await ctx.decode(run_schemas.UNDO)
    ctx.activity = RequestActivity("")
    view = await linearizable_view(ctx)
    if request.to == ctx.parameters[0]:
        request.to = None
    if request.to is not None:
        auth.require(ctx, "admin", request.to)
        auth.require(ctx, "produce", request.to)
    archive = runs.check_preconditions(ctx, view, request.to)
    key, partition = archived_name(view, ctx.queue)
    if partition is not None:
        raise problems.invalid("queue", f"is a partition: name {identifiers.queue_name(key)}, which has their purges")
    reader = ArchiveReader(ctx.node, archive, view, key)
    mode = view.archive_mode(key)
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
        return ctx.respond(await _Step(ctx, request, reader, purge, purges).take())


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


def _store_of(ctx: RequestContext, purge: Purge) -> RunStore[UndoRun]:
    return store_of_purge(ctx, ctx.queue, purge)


def _partitions_of(purge: Purge) -> set[int]:
    """Return the partitions that a purge has emptied. A deletion and the purge of a plain queue have none."""
    return {event.partition for event in purge.events if event.kind == "purged" and event.partition is not None}


def _next_steps(name: str, to: str, subscriptions: Sequence[SubscriptionCopy]) -> list[str]:
    steps = [
        f"Stop the workers of {name}, and put its newer messages behind the old ones: raftq move {name} --to {to}",
        f"Then send producers and workers to {to}. Or, to keep the name, stop the producers and run:",
        f"raftq move {name} --to {to} && raftq queues delete {name} && raftq move {to} --to {name}",
    ]
    if subscriptions:
        steps.append("These commands keep no subscriptions. Stop the publishers too, and subscribe again afterwards:")
    for item in subscriptions:
        topic = identifiers.queue_name(item.topic)
        queue = identifiers.queue_name(item.queue)
        if item.metadata:
            steps.append(f"With an SNS client, subscribe {queue} to {topic}.")
        else:
            option = "" if item.filter == b"{}" else f" --filter {shlex.quote(item.filter.decode())}"
            steps.append(f"raftq topics subscribe {topic} {queue}{option}")
    return steps


class _Step:
    def __init__(
        self, ctx: RequestContext, request: UndoRequest, reader: ArchiveReader, purge: Purge, purges: list[Purge]
    ) -> None:
        self._ctx = ctx
        self._request = request
        self._reader = reader
        self._purge = purge
        self._purges = purges
        self._event = purge.events[0]
        self._name = ctx.parameters[0]
        self._cache = purge_cache.cache_of(ctx.shared)
        self._store = _store_of(ctx, purge)
        self._to = request.to or self._name
        self._to_key = identifiers.queue_key(self._to)
        self._requests = InternalRequests(ctx)
        #: A queue that was only purged has kept its definition, which may have changed since.
        self._restores_definition = self._event.kind == "queue-deleted" or request.to is not None
        #: Warnings about target queues that were purged or deleted after an earlier run.
        self._target_warnings: list[str] = []

    def _target(self) -> QueueInfo | None:
        return self._ctx.node.replica.stale().queue(self._to_key)

    def _keeps_dedup_ids(self, run: UndoRun) -> bool:
        """Return False if the target's producers may use the same dedup ids and replace keys for other jobs."""
        return run.to is None or Target(self._ctx, self._to_key).is_created_by(run.created_index)

    async def take(self) -> UndoProgress:
        request = self._request
        run = self._store.latest
        if run is not None and self._can_fill_gap(run):
            run = self._second_pass(run)
        elif run is not None and self._lacks_parts(run):
            run = msgspec.structs.replace(run, takes="parts", is_done=False, cursor=_START, passed=0)
            del run.report.counts["part"]
        elif run is None or (run.is_done and request.run > run.number):
            run = self._new_run(request.run)
        target = Target(self._ctx, identifiers.queue_key(run.to or self._name))
        if run.is_done:
            self._target_warnings = target.finished_run_warnings(run)
            return self._progress(run)
        if await target.must_start_again(run, request):
            earlier = run
            run = self._started_again(earlier)
            if earlier.report.messages:
                self._target_warnings = [target.refill_warning(keeps_identities=run.salt == earlier.salt)]
        if run.to != request.to:
            if run.passed or run.may_have_enqueued or run.takes == "parts":
                advice = f"with --to {run.to}" if run.to else "without --to"
                detail = f"This undo has begun to fill {run.to or self._name}: continue it {advice}."
                raise Problem("conflict", detail, reason="other-target")
            run = self._new_run(request.run)
        if not run.is_prepared and not request.partial and (names := self._unaddable_settings()):
            raise self._needs_new_queue(names)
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

    def _can_fill_gap(self, run: UndoRun) -> bool:
        """Return whether a partial undo can be completed: the gap has closed, and the target knows the first part."""
        request = self._request
        if not run.is_done or "gap" not in run.report.counts or request.run > run.number or request.partial:
            return False
        is_recent = self._ctx.node.replica.wall_ms() < run.started_ms + _COMPLETION_MS
        is_kept = Target(self._ctx, identifiers.queue_key(run.to or self._name)).is_kept_since(run.target)
        return self._purge.state == "complete" and is_recent and is_kept

    def _second_pass(self, earlier: UndoRun) -> UndoRun:
        run = msgspec.structs.replace(earlier, is_done=False, cursor=_START, passed=0, has_signals=False)
        run.takes = "plain" if earlier.takes == "plain" and not self._request.with_parts else "all"
        run.report = msgspec.structs.replace(earlier.report, counts={}, details={})
        run.enqueued_before = earlier.report.messages
        return run

    def _new_run(self, number: int) -> UndoRun:
        replica = self._ctx.node.replica
        return UndoRun(
            number=number,
            salt=self._salt(number),
            cluster_id=replica.status().cluster_id,
            started_ms=replica.wall_ms(),
            start_index=self._reader.whole.last,
            cursor=_START,
            takes="all" if self._request.with_parts else "plain",
            to=self._request.to,
            defines_queue=self._target() is None or self._restores_definition,
        )

    def _salt(self, number: int) -> str:
        return "" if number == 1 else f"{self._store.name} {number}"

    def _started_again(self, earlier: UndoRun) -> UndoRun:
        run = self._new_run(max(earlier.number, self._request.run))
        run.takes = run.takes if earlier.takes == "plain" else "all"
        return run

    def _unaddable_settings(self) -> list[str]:
        info = self._target()
        old = self._event.queue
        definition = self._event.definition
        if info is None or old is None or definition is None or not self._restores_definition:
            return []
        return queue_copy.unaddable_settings(old.settings, definition.partitions, info)

    def _needs_new_queue(self, names: list[str]) -> Problem:
        new = f"restored-{self._to}"  # a prefix, because the name of a FIFO queue must keep its end
        detail = (
            f"The queue {self._to} exists, and cannot get {' and '.join(names)} of the old queue any more. Restore "
            f"into a new queue: raftq queues undelete {self._name} --purge {self._event.purge_id} --to {new}. Then put "
            f"the newer messages behind the old ones: raftq move {self._to} --to {new}. Or add --partial, to restore "
            f"the messages into {self._to} without that setting."
        )
        return Problem("conflict", detail, reason="needs-new-queue")

    def _warnings(self, run: UndoRun) -> Iterator[str]:
        info = self._target()
        count = 0 if info is None else info.ready + info.delayed + info.leased
        if count and self._purge.messages and not run.report.messages:
            yield f"The restored messages go behind the {count:,} that {self._to} has now, also within a group."
        if info is not None and not self._keeps_dedup_ids(run):
            yield queue_copy.replace_key_warning(self._to)
        yield from restore_runs.warnings_for_undo(self._ctx, self._to_key)
        if self._follows_older_release:
            yield (
                "The copies of an earlier repair can look newer than they are, so a message with a replace key returns "
                "even if a newer one exists or has run."
            )
        if self._purge.state == "incomplete":
            yield "If the gap closes within 6 days, run this command without --partial to restore the rest."
        earlier = self._store.latest
        if earlier is not None and earlier.is_done and earlier.number < run.number and earlier.report.messages:
            yield f"An earlier undo has restored {earlier.report.messages:,} of these messages, which this repeats."
        if not run.is_prepared and (names := self._unaddable_settings()):
            yield f"{self._to} does not get {' and '.join(names)} back."

    def _other_purge_warnings(self) -> Iterator[str]:
        """Name the purges that the operator may also mean, and that are not undone yet."""
        for other in self._purges:
            if other is not self._purge and (state := _store_of(self._ctx, other).latest) and not state.is_done:
                event = other.events[0]
                to = f" --to {state.to}" if state.to else ""
                yield (
                    f"This does not continue the unfinished undo of what {self._name} lost at "
                    f"{runs.time_text(event.at_ms)}, which stopped after {state.passed:,} of {other.messages:,} "
                    f"messages. To continue it: raftq queues undelete {self._name} --purge {event.purge_id}{to}"
                )

        own_partitions = _partitions_of(self._purge)
        earlier: list[Purge] = []
        for other in self._purges:
            is_kept = other.messages > 0 and other.state not in _NOT_KEPT
            if other is self._purge or not is_kept or _store_of(self._ctx, other).latest is not None:
                continue
            event = other.events[0]
            if own_partitions and (numbers := _partitions_of(other) - own_partitions):
                own_partitions |= numbers
                listed = ", ".join(sorted(f"{self._name}.{number}" for number in numbers))
                when = f"at {runs.time_text(event.at_ms)}"
                yield f"This leaves out the purge of {listed} {when}: undo that too, with --purge {event.purge_id}."
            elif event.index < self._event.index:
                earlier.append(other)

        for other in earlier[:_NAMED_PURGES_MAX]:
            event = other.events[0]
            kind = "purge" if event.kind == "purged" else "deletion"
            removed = f"{other.messages:,} {'message' if other.messages == 1 else 'messages'}"
            yield (
                f"An earlier {kind} removed {removed} of {self._name} at {runs.time_text(event.at_ms)}. "
                f"To undo it: raftq queues undelete {self._name} --purge {event.purge_id}"
            )
        if (unnamed := len(earlier) - _NAMED_PURGES_MAX) > 0:
            yield f"Older purges that can be undone: {unnamed:,}. The undo of the oldest one above names the next."

    def _check_complete(self, *, has_gap: bool) -> None:
        if has_gap and not self._request.partial:
            self._cache.drop(self._event.purge_id)
            raise runs.incomplete(
                f"The archive lacks a part of what {self._name} had at {runs.time_text(self._event.at_ms)}"
            )

    async def _advance(self, run: UndoRun, queue: PurgedQueue, copies: list[MessageCopy]) -> None:
        definition = DefinitionCopier(self._requests, Problem, queue.source, self._to, run.report)
        if self._store.latest is None or run.start_index != self._store.latest.start_index:
            if await self._store.save(run):
                self._ctx.activity = RequestActivity("undo started", {"purge": self._event.purge_id})
        elif not run.is_prepared or (target := self._target()) is None:
            await self._prepare(run, definition)
        elif not run.has_signals and run.page_end is None and (queue.source.signals or self._has_live_signals()):
            await self._copy_signals(run, queue, target)
        elif run.page_end is not None or copies:
            await self._send_page(run, queue, copies)
        else:
            await self._finish(run, queue, definition)

    def _has_live_signals(self) -> bool:
        """Return whether the old name stores signals that the restored messages would miss in another queue."""
        return self._request.to is not None and self._ctx.node.replica.stale().has_signals(self._ctx.queue)

    async def _copy_signals(self, run: UndoRun, queue: PurgedQueue, target: QueueInfo) -> None:
        """Copy the next page of signals. The archived signals are older than the live signals, so they go first."""
        view = self._ctx.node.replica.stale()
        key = run.start_index, target.number
        progress = deepcopy(queue.signal_progress.get(key) or SignalProgress(run.report))
        send = partial(self._requests.copy_signals, self._to, partial=self._request.partial)
        if progress.archived < len(queue.source.signals):
            archived = await signal_copy.send_page(send, queue.source.signals, progress.archived, progress.report)
            queue.signal_progress[key] = progress._replace(archived=archived)
            return
        if run.to and (live := view.signals(self._ctx.queue, "", progress.last_live_name, STEP_SIGNALS_MAX)):
            count = await signal_copy.send_page(send, live, 0, progress.report)
            queue.signal_progress[key] = progress._replace(last_live_name=live[count - 1].name)
            return
        run.report = progress.report
        run.has_signals = True
        await self._store.save(run)

    def _report_unarchived_signals(self, run: UndoRun, queue: PurgedQueue) -> None:
        definition = self._event.definition
        if self._event.kind != "queue-deleted" or definition is None or definition.has_signals is False:
            return
        version = records.decode_cluster(definition.cluster).version
        if version < versions.SIGNALS:
            return
        if version < versions.SIGNAL_COPIES:
            run.report.leave_out("signal", detail="any that it had: the archive keeps them only from version 0.9.0 on")
        elif self._purge.state in _NOT_KEPT:
            run.report.leave_out("signal", detail=f"all, because {_NOT_KEPT[self._purge.state]}")
        elif self._event.omits_signals:
            run.report.leave_out("signal", detail="all, because the archive's budget for purges had no room for them")
        elif queue.has_gap or queue.missing:
            run.report.leave_out("signal", detail="any that are in a gap of the archive")

    async def _send_page(self, run: UndoRun, queue: PurgedQueue, copies: list[MessageCopy]) -> None:
        if run.page_end is None:
            copies = queue.about_one_page(copies[: runs.page_messages_max(self._ctx, self._request)])
        else:
            copies = [copy for copy in copies if position_of(copy) <= run.page_end]
        page = await queue.with_content(self._reader, copies)
        await queue.update_finished_keys(self._reader)
        if page is None:
            self._cache.drop(self._event.purge_id)  # the next step finds the gap
            return
        if run.page_end is None:
            page = next(queue_copy.paginate(page))
            run.page_ms = self._ctx.node.replica.wall_ms()
        await asyncio.sleep(0)
        keeps_ids = self._keeps_dedup_ids(run)
        outgoing = [self._outgoing(run, queue, copy, keeps_id=keeps_ids) for copy in page]
        if run.page_end is None:
            page = page[: runs.count_fitting(self._ctx, outgoing)]
            run.page_end = position_of(page[-1])
            run.page_rivals = self._find_rivals(run, queue, outgoing[: len(page)])
            if not await self._store.save(run):
                return

        await self._enqueue(run, outgoing[: len(page)])
        for copy in page:
            if reason := self._skip_reason(run, copy):
                run.report.leave_out(reason)
        run.cursor = run.page_end
        run.page_end = None
        run.page_rivals = {}
        run.passed += len(page)
        await self._store.save(run)

    def _find_rivals(self, run: UndoRun, queue: PurgedQueue, page: list[Outgoing | None]) -> dict[str, list[int]]:
        view = self._ctx.node.replica.stale()
        merges_partitions = queue.source.info.partitions not in (None, view.partitions(self._to_key))
        return undo_counts.find_rivals(view, self._to_key, run, page) if merges_partitions else {}

    async def _enqueue(self, run: UndoRun, page: list[Outgoing | None]) -> None:
        results: list[tuple[Outgoing, CopyResult]] = []
        await self._store.enqueue(run, page, lambda item, result: results.append((item, result)))

        undo_counts.count_replaced(run, results)
        undo_counts.count_gone(await up_to_date_view(self._ctx), self._to_key, run, results)

    async def _prepare(self, run: UndoRun, definition: DefinitionCopier) -> None:
        """Define the queue, or complete the definition of a queue that a running program has created again."""
        info = self._target()
        replica = self._ctx.node.replica
        # An earlier attempt of this step may have created the queue.
        run.defines_queue = run.defines_queue or info is None or self._restores_definition
        if info is None:
            if not await self._create_target(run, definition):
                return
        elif run.defines_queue:
            await definition.restore_defaults(info, replica.stale().archive_mode(info.key).mode, replica.wall_ms())
        if run.defines_queue:
            self._ctx.changed = True
            await definition.copy_metadata()
        run.is_prepared = True
        await self._store.save(run)

    async def _create_target(self, run: UndoRun, definition: DefinitionCopier) -> bool:
        """Create the queue, and save at once that it is this undo's. Return False if another step has saved first.

        A later step cannot tell who has created the queue. So after an interruption here, the undo does not own it.
        """
        has_created = await definition.create(self._ctx.node.replica.wall_ms())

        await up_to_date_view(self._ctx)
        target = Target(self._ctx, self._to_key)
        run.created_index = target.created_index if has_created else None
        run.has_signals = False
        if not run.may_have_enqueued:  # otherwise the old mark must show the next step that those copies are gone
            run.target = target.mark
        return await self._store.save(run)

    def _skip_reason(self, run: UndoRun, copy: MessageCopy) -> str | None:
        """Return the kind of `LEFT_OUT` for a message that must not return, or "" if an earlier pass has handled it."""
        if run.takes == "parts" and (copy.obsolete or not _is_part(copy)):
            return ""
        if copy.obsolete:
            return copy.obsolete
        if withheld.mode_of(copy.message.data) != "on":
            return "" if run.takes == "parts" else "body"
        if run.takes == "plain" and _is_part(copy):
            return "part"
        return "expired" if copy.expires_ms is not None and copy.expires_ms <= run.page_ms else None

    @cached_property
    def _follows_older_release(self) -> bool:
        """Whether the purged queue or the target may have copies from a repair without identities, as in releases up to
        0.10.0. Such copies can look newer than they are.
        """
        index = self._event.index
        # The purge has removed earlier copies only from its own queue.
        first_indexes = {self._to_key: 0} | {self._ctx.queue: index}
        if any(restore_runs.has_run_without_identities(self._ctx, key, first) for key, first in first_indexes.items()):
            return True
        undos = [_store_of(self._ctx, other).latest for other in self._purges if other.events[0].index < index]
        return any(
            run.start_index >= first_indexes.get(identifiers.queue_key(run.to or self._name), index)
            for run in undos
            if run is not None and run.salt is None
        )

    def _outgoing(self, run: UndoRun, queue: PurgedQueue, copy: MessageCopy, *, keeps_id: bool) -> Outgoing | None:
        if self._skip_reason(run, copy) is not None:
            return None
        if _is_part(copy):  # its chain is dropped on request, and does not count as a loss
            copy = copy._replace(then=[])
        view = self._ctx.node.replica.stale()
        now_ms = self._ctx.node.replica.wall_ms()
        if copy.dedup_expires_ms is not None and copy.dedup_expires_ms <= now_ms:  # a producer may use the id again
            copy = copy._replace(dedup_id=None)
        first = copy.first_enqueue(view.own_clock)
        if copy.replace_key is not None and self._follows_older_release:
            first = FirstEnqueue(UNKNOWN_CLOCK, first.at_ms)
        run.cluster_id = run.cluster_id or self._ctx.node.replica.status().cluster_id
        is_again = run.number > 1
        identity = copy_identities.of_copy(copy, run.cluster_id, queue.source.info.key, self._salt(run.number))
        fields = queue_copy.identified_fields(copy, now_ms, identity, first, is_again=is_again)
        fields["dedup_expires_at_ms"] = copy.dedup_expires_ms
        if not keeps_id:
            queue_copy.drop_dedup_id(fields)
        partitions = view.partitions(self._to_key)
        has_same_partitions = partitions == queue.source.info.partitions
        # A live successor may finish before the copy arrives. With other partitions, the two may never meet.
        counts_live = has_same_partitions or run.to is not None
        fields["has_successor"] = queue.has_successor(view, copy, first, counts_live=counts_live)
        keeps_partition = copy.partition is not None and has_same_partitions
        return Outgoing.of(copy, f"{self._to}.{copy.partition}" if keeps_partition else self._to, fields)

    async def _finish(self, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> None:
        if run.takes != "parts":
            if run.defines_queue and (info := self._target()) is not None:
                await definition.restore_size_limits(info)
            if run.defines_queue or self._event.kind == "queue-deleted":
                await definition.copy_subscriptions()
                definition.report_history()
            else:
                run.report.leave_out("redrive", queue.source.is_redriving)
            if queue.source.info.options.get("result_ms"):
                run.report.leave_out("result", detail="any that it had: the archive does not keep them")
            self._report_unarchived_signals(run, queue)
            missing = max(self._purge.messages - run.passed, 0)
            run.report.leave_out("body" if self._purge.state in _NOT_KEPT else "gap", missing)
            by_others = run.report.counts.pop("repeated", 0) - run.enqueued_before
            run.report.leave_out("repeated", max(by_others, 0))
        run.is_done = True
        self._cache.drop(self._event.purge_id)
        if await self._store.save(run):
            action = "undid a purge" if self._event.kind == "purged" else "undid a deletion"
            self._ctx.activity = RequestActivity(
                action, {"messages": run.report.messages, "purge": self._event.purge_id}
            )

    def _subscriptions(self) -> list[SubscriptionCopy]:
        """Return the subscriptions that the deletion has removed, and those that the queue has now."""
        definition = self._event.definition if self._event.kind == "queue-deleted" else None
        removed = [] if definition is None else definition.subscriptions
        current = self._ctx.node.replica.stale().subscription_copies(self._ctx.queue)
        return list({(item.topic, item.queue): item for item in (*removed, *current)}.values())

    def _next_steps(self, to: str) -> list[str]:
        name = self._name
        signals = (
            f"If programs send signals to {name}, switch them to {to}, and copy those that came meanwhile: "
            f"raftq move {name} --to {to}. Until then, a signal to {name} wakes no restored job, which can time out."
        )
        if self._ctx.node.replica.stale().queue(self._ctx.queue) is None:
            return [signals]
        first, *others = _next_steps(name, to, self._subscriptions())
        return [first, signals, *others]

    def _dry_run_warnings(self, run: UndoRun) -> list[str]:
        if not self._request.dry_run:
            return []
        if run.is_done:
            return [*self._target_warnings, *self._other_purge_warnings()]
        return [*self._target_warnings, *self._warnings(run), *self._other_purge_warnings()]

    def _progress(self, run: UndoRun, wait_seconds: float = 0.0) -> UndoProgress:
        return UndoProgress(
            **run.progress(wait_seconds) | {"done": run.is_done and not self._lacks_parts(run)},
            purge=describe_purge(self._purge),
            left=0 if run.is_done else max(self._purge.messages - run.passed, 0),
            defines_queue=run.defines_queue,
            signals=run.report.signals,
            subscribed=run.report.subscribed,
            warnings=self._dry_run_warnings(run),
            to=run.to,
            next_steps=self._next_steps(run.to) if run.to and run.is_done else [],
        )


def _is_part(copy: MessageCopy) -> bool:
    """Return whether the purge has told others that the message is lost. For a dead letter, they knew that before."""
    return not queue_copy.is_dead_letter(copy) and (copy.batch is not None or has_failure_message(copy.then))
