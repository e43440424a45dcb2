"""Finds out what has happened to the target queue of a repair since an earlier run. `decisions` has the rule.

A purged or deleted target forgets its copies, also those that have run. So a run marks its target before it begins.
Later, the target's counters and the archived purges say how many messages have left it in any other way since: acked,
cancelled, deleted, moved or dead. If there is none, the run may fill the target again. Otherwise it stops.
"""

from typing import Final

from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.repairs import decisions
from raftq.api.repairs.decisions import Change, PurgeFacts, TargetFacts, TargetMark
from raftq.api.repairs.run_schemas import RunRequest
from raftq.api.repairs.runs import Run
from raftq.api.repairs.undo_runs import store_of_purge
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX
from raftq.queues.views.view import QueueInfo

#: The reason of the refusal of a second run.
EMPTIED: Final = "target-emptied"


def _live(queue: QueueInfo) -> int:
    return queue.ready + queue.leased + queue.delayed


def _finished(info: QueueInfo) -> int:
    return info.acked + info.dead_lettered + info.discarded + info.redriven


class Target:
    """The queue that a run fills, as it is at the time of this object's creation."""

    def __init__(self, ctx: RequestContext, key: str) -> None:
        view = ctx.node.replica.stale()
        archive = ctx.shared.archive
        self._ctx = ctx
        self._key = view.names(key)[-1]
        self.name = identifiers.queue_name(key)
        self.info = info = view.queue(self._key)
        self.created_index = None if info is None else info.created_index
        self._reader = ArchiveReader(ctx.node, archive, view, self._key) if archive and archive.enabled else None
        self._is_archived = view.archive_mode(self._key).mode != "off"
        self.mark = TargetMark(view.index, [], 0, 0)
        if info is not None:
            keys = [f"{self._key}.{at}" for at in range(info.partitions)] if info.partitions else [self._key]
            self.mark = TargetMark(
                view.index, [*map(view.number_of, keys)], info.enqueued - _live(info), _finished(info)
            )

    async def change_since(self, mark: TargetMark) -> Change:
        """Gather the facts for `decisions.change_since`, and return its result."""
        reader = self._reader
        is_erased = reader is not None and reader.whole.after > mark.index
        purges: list[Purge] = []
        if reader is not None and not is_erased and not self.is_kept_since(mark):
            purges = await reader.purges(PAGE_MAX)

        # The counters and the purges are both from the log entry of this object's creation, whatever has happened to
        # the queue during the wait. Reading can find a gap, and an undo can begin meanwhile, so both are read after it.
        facts = TargetFacts(
            now=self.mark,
            created_index=self.created_index,
            has_removed=self.info is not None and bool(self.info.removed),
            is_erased=is_erased,
            has_gap=reader is None or not self._is_archived or reader.has_gap(mark.index + 1, None),
            purges=[self._facts_of(purge) for purge in purges if purge.events[0].index > mark.index],
        )
        return decisions.change_since(mark, facts)

    def _facts_of(self, purge: Purge) -> PurgeFacts:
        undo = store_of_purge(self._ctx, self._key, purge).latest
        deleted = [event.queue for event in purge.events if event.queue and event.kind == "queue-deleted"]
        return PurgeFacts(
            numbers=[event.queue_number for event in purge.events],
            messages=purge.messages,
            ended_enqueued=sum(queue.enqueued for queue in deleted),
            has_copies=undo is not None and undo.may_have_enqueued,
            is_undone=undo is not None and undo.is_done and undo.to is None,
        )

    async def must_start_again(self, run: Run, request: RunRequest) -> bool:
        """Apply the rule to an unfinished undo or replay, and keep its mark up to date. Raises Problem 409."""
        if not run.may_have_enqueued:
            before = run.target
            run.target = self.mark
            return before is not None and not set(before.numbers) <= set(self.mark.numbers)

        change = await self.change_since(run.target or TargetMark(run.start_index, [], 0, 0))
        has_messages = self.info is not None and _live(self.info) > 0
        action = decisions.decide_archive_run(change, has_messages=has_messages, again=request.run > run.number)

        if action == "stop":
            again = f'add --again (in the API, `"run": {run.number + 1}`)'
            advice = (
                f"Or bring back what {self.name} had with raftq queues undelete {self.name}, and repeat this command."
            )
            raise Problem("conflict", f"{self.refusal(again)} {advice}", reason=EMPTIED, run=run.number)

        if action == "continue" and (change == "undone" or run.target is None):
            run.target = TargetMark(self.mark.index, self.mark.numbers, 0 if change == "kept" else None, 0)
        return action == "refill"

    def is_created_by(self, created_index: int | None) -> bool:
        """Return whether this is the queue that a run has created, and whose `created_index` it has saved."""
        return decisions.owns_target(created_index, self.created_index)

    def refusal(self, again: str) -> str:
        return (
            f"{self.name} was purged or deleted after an earlier run had put messages there, and it is unknown which "
            f"of them have run, were cancelled or are back. To enqueue these messages too, {again}."
        )

    def refill_warning(self, *, keeps_identities: bool) -> str:
        warning = f"{self.name} was purged or deleted after an earlier run had put messages there, so they are enqueued"
        risk = "" if keeps_identities else " If you also undo that purge or deletion, they run twice."
        return f"{warning} again.{risk}"

    def is_kept_since(self, mark: TargetMark | None) -> bool:
        """Return whether the queue is known to be neither purged nor deleted, so that it remembers its copies."""
        return mark is not None and decisions.is_kept(mark, self.mark)

    def finished_run_warnings(self, run: Run) -> list[str]:
        if run.target is None or not run.report.messages or set(run.target.numbers) <= set(self.mark.numbers):
            return []
        return [f"{self.name} was purged or deleted since, so it may no longer have the messages of that run."]
