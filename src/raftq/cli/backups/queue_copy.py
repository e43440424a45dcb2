"""Recreates a queue from a backup (a `QueueCopy`) in a running cluster, with the requests of `api.repairs.queue_copy`.

The copied messages are new messages in the target, which recognizes a second copy by its identity. So rerunning an
interrupted copy is idempotent. After a purge of the target, `api.repairs.targets` decides whether the copy may go on.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from raftq.api.http import identifiers
from raftq.api.repairs import signal_copy
from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.queue_copy import (
    CopyReport,
    DefinitionCopier,
    drop_dedup_id,
    paginate,
    replace_key_warning,
)
from raftq.cli.backups import restore_target
from raftq.cli.backups.identified_pages import IdentifiedPages
from raftq.cli.backups.positional_pages import PositionalPages
from raftq.cli.backups.provenance import Provenance
from raftq.cli.backups.restore_report import RestoreReport
from raftq.cli.backups.shared_jobs import SharedJobs, may_be_shared
from raftq.cli.common.output import echo
from raftq.client.errors import Forbidden, NotFound, Refused
from raftq.queues.features.queue_export import MessageCopy, QueueCopy
from raftq.queues.features.signals import SignalCopy

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_Pages = IdentifiedPages | PositionalPages


class QueueCopier:
    """Copies one queue into the queue `target`.

    With `is_partial`, refused signals are left out, instead of stopping the copy. With `again`, a purged or deleted
    target is filled in any case, and a finished restore of a single queue is repeated.
    """

    def __init__(
        self,
        client: AsyncClient,
        source: QueueCopy,
        target: str,
        provenance: Provenance,
        *,
        is_partial: bool = False,
        again: bool = False,
    ) -> None:
        self._client = client
        self._source = source
        self._target = target
        self._again = again
        self._provenance = provenance
        self._id = f"restore-{provenance.content_id}-{source.info.number}"
        #: The messages to copy, by the start of their request ids.
        self._series: dict[str, Iterable[MessageCopy]] = {self._id: source.messages}
        self.report = RestoreReport()
        self._is_partial = is_partial
        self._source_name = identifiers.queue_name(source.info.key)
        #: The target's messages from before this wall time are also messages of the source.
        self._shared_until_ms = 0
        self._shared_jobs = SharedJobs(0)
        #: Whether the target was missing when this run began.
        self.is_new = False
        #: Whether the target is known to be the queue of the backup, neither purged nor deleted since.
        self.is_intact = False
        self._definition = DefinitionCopier(client, Refused, source, target, self.report)
        self._keeps_partitions = True
        #: True for an existing target of another name, whose producers may use the same ids and keys for other jobs.
        self._has_own_producers = False
        #: Whether an earlier run of this restore, or this run, is known to have created the target.
        self._has_created_target = False
        self._has_warned_of_keys = False

    @property
    def has_other_name(self) -> bool:
        return self._target not in (self._source_name, identifiers.queue_name(self._provenance.queue))

    @property
    def _is_foreign_target(self) -> bool:
        """Whether the target is a queue of another name that this restore has not created."""
        return self._has_own_producers and not self._has_created_target

    @property
    def _is_stranded(self) -> bool:
        return bool(self._shared_until_ms)

    def share_history(self, last_shared_ms: int, name: str, older: Iterable[MessageCopy], jobs: SharedJobs) -> None:
        """Note that the target has parted from the source, and may have its messages up to `last_shared_ms`.

        The `older` messages are copied first. They have request ids of their own, which `name` must identify.
        """
        self._shared_until_ms = last_shared_ms + 1
        self._shared_jobs = jobs
        self._series = {f"{self._id}-{name}": older, **self._series}

    async def create(self, *, continues: bool) -> None:
        """Create the target queue, which must not exist, and copy into it. See `restore_target.check_missing`."""
        await restore_target.check_missing(
            self._client,
            self._target,
            self._id,
            source=self._provenance,
            again=self._again,
            continues=continues,
        )
        self.is_new = True
        has_created = await self._definition.create(time.time() * 1000)
        self._has_own_producers = self.has_other_name and not has_created

        await self._copy_content(await self._begin(None, has_created=has_created))
        await self._definition.set_deferred_limits()

    async def add_stranded(self) -> None:
        """Copy only the messages and signals into a queue that has parted from the source."""
        whole_definition = self._definition
        enqueued = (await self._client.stats(self._target))["totals"]["enqueued"]
        self._source = self._source._replace(metadata={}, subscriptions=[])
        self._definition = DefinitionCopier(self._client, Refused, self._source, self._target, CopyReport())
        await self.add()
        # A queue that has had no other messages may be from an interrupted run, so finish its definition.
        if enqueued == self.report.restored_before:
            await whole_definition.copy_metadata()
            await whole_definition.copy_subscriptions()
            await whole_definition.set_deferred_limits()

    async def add(self) -> None:
        """Copy into an existing queue, which keeps its own settings and messages."""
        stats = await self._client.stats(self._target)
        existing = await self._client.read(f"/v1/queues/{self._target}", dict[str, Any])
        mode = "on" if self._source.archive_mode == "on" else (await self._client.archive_settings(self._target)).mode
        self._definition.report_differences(existing, mode)
        self._keeps_partitions = existing.get("partitions") == self._source.info.partitions
        self._has_own_producers = self.has_other_name
        await self._copy_content(await self._begin(stats))

    async def _begin(self, stats: Mapping[str, Any] | None, *, has_created: bool = False) -> _Pages:
        """`stats` is None if the target was missing when this run began."""
        is_stranded = self._is_stranded
        # `--stranded` covers many queues, so lifting the stop of one queue must not double the others.
        repeats = self._again and not is_stranded
        state = await restore_target.begin(
            self._client,
            self._target,
            self._id,
            source=self._provenance,
            again=self._again,
            repeats=repeats,
            is_new=stats is None,
            has_created=has_created,
        )
        if not state.partitions:
            raise restore_target.emptied_meanwhile(self._target)
        self._has_created_target = state.created is True
        common = self._client, self._target, self._source_name, state, self.report
        pages: _Pages
        if state.salt is UNSET:
            pages = PositionalPages(*common, self._shared_jobs, again=self._again, is_stranded=is_stranded, stats=stats)
        else:
            pages = IdentifiedPages(*common, self._id, self._provenance, "stranded" if is_stranded else "restore")

        numbers = {partition.number for partition in state.partitions}
        self.is_intact = pages.is_own_backup and self._provenance.numbers <= numbers
        # A message keeps its queue number across a recovery or a full restore.
        may_have_originals = not numbers.isdisjoint(self._provenance.numbers)
        if stats is not None and may_have_originals and not is_stranded and not state.salt:  # --again has its warning
            self._warn_of_originals(pages, stats)
        return pages

    def _warn_of_originals(self, pages: _Pages, stats: Mapping[str, Any]) -> None:
        """Warn if the target may still have messages of the backup, and would not recognize them."""
        info = self._source.info
        source_count = info.ready + info.delayed + info.leased
        target_count = stats["ready"] + stats["delayed"] + stats["leased"]
        if pages.is_own_backup or not source_count or not target_count:
            return

        reason = "that needs a token with admin, from the first run on"
        if isinstance(pages, IdentifiedPages):
            reason = "the backup is of another cluster, or from before a recovery or a full restore"
        echo(
            f"This restore cannot recognize the messages of the backup that {self._target} still has, "
            f"so they may run twice: {reason}.",
            err=True,
        )

    async def _copy_content(self, pages: _Pages) -> None:
        try:
            await self._copy_all(pages)
        except NotFound as error:
            if error.type.endswith("/unknown-queue") and error.fields.get("queue") == self._target:
                raise restore_target.emptied_meanwhile(self._target) from error
            raise

    async def _copy_all(self, pages: _Pages) -> None:
        # The definition of stranded messages reports to nobody, but these pauses must be reported.
        await DefinitionCopier(self._client, Refused, self._source, self._target, self.report).pause_stopped_groups()
        await self._definition.copy_metadata()
        await self._copy_signals()
        for start, messages in self._series.items():
            position = 0
            for page in paginate(messages):
                await self._send(pages, page, f"{start}-{position}")
                position += len(page)
        await self._definition.copy_subscriptions()
        await pages.finish()
        self._definition.report_history()

    async def _copy_signals(self) -> None:
        """Raises Refused, which lists all signals that other messages wait for."""
        signals = list(self._source.signals)
        awaited = list[tuple[Refused, SignalCopy]]()
        send = partial(
            self._client.copy_signals,
            self._target,
            shared_until_ms=self._shared_until_ms,
            partial=self._is_partial,
            source=self._source_name,
        )
        position = 0
        try:
            while position < len(signals):
                try:
                    position = await signal_copy.send_page(send, signals, position, self.report)
                except Refused as error:
                    if error.fields.get("reason") != "signal_awaited":
                        raise
                    names = (at for at in range(position, len(signals)) if signals[at].name == error.fields["signal"])
                    awaited.append((error, signals.pop(next(names))))
        except Refused as error:
            if isinstance(error, Forbidden) and self._is_partial:
                self.report.leave_out("signal", len(signals) - position, detail=error.detail)
            else:
                raise
        if awaited:
            first = awaited[0][0]
            others = [
                f"\nThe same holds for {item.name}, with the value {item.value.decode()}" for _, item in awaited[1:]
            ]
            raise type(first)(first.status, first.fields | {"detail": first.detail + "".join(others)})

    async def _send(self, pages: _Pages, page: Sequence[MessageCopy], page_id: str) -> None:
        """Enqueue a page of messages of one partition."""
        partition = page[0].partition if self._keeps_partitions else None
        queue = self._target if partition is None else f"{self._target}.{partition}"
        outgoing: list[Outgoing | None] = []
        for item in page:
            if self._shared_jobs.is_redundant(item):
                self.report.redundant += 1
                outgoing.append(None)
            elif item.obsolete is None and item.has_started and isinstance(pages, PositionalPages):
                self.report.leave_out("started_job")  # such a request could only make the job ready
                outgoing.append(None)
            elif item.obsolete is None:
                outgoing.append(Outgoing.of(item, queue, self._fields(pages, item)))
            else:
                self.report.leave_out(item.obsolete)
                self.report.superseded += item.obsolete == "replaced"
                outgoing.append(None)
        self.report.batches.update(item.batch for item in page if item.batch is not None)
        self._note_chains(outgoing)
        self._warn_of_keys(outgoing)
        before = self.report.messages
        await pages.send(page, outgoing, page_id, partition)
        shared = [item for item in outgoing if item and item.source and self._may_be_in_target(item.source)]
        self.report.added_from_shared_time += min(len(shared), self.report.messages - before)

    def _note_chains(self, outgoing: Sequence[Outgoing | None]) -> None:
        for item in filter(None, outgoing):
            self.report.has_later_steps |= bool(item.fields["then"] or item.fields.get("dead_letter_then"))

    def _warn_of_keys(self, outgoing: Sequence[Outgoing | None]) -> None:
        if not self._is_foreign_target or self._has_warned_of_keys:
            return
        if any(item is not None and item.fields["replace_key"] is not None for item in outgoing):
            echo(replace_key_warning(self._target), err=True)
            self._has_warned_of_keys = True

    def _fields(self, pages: _Pages, item: MessageCopy) -> dict[str, Any]:
        """Return the fields of a copy, without an id or a key that could cost the target a job."""
        fields = pages.fields(item)
        has_identity = isinstance(pages, IdentifiedPages)

        # Without an identity, the target takes a lost job for a duplicate of itself. A stranded job never was in
        # the target, and needs its id to meet a producer's repetition.
        keeps_plain_id = self._is_stranded or has_identity
        keeps_id = keeps_plain_id or item.dedup_until is not None
        if self._is_foreign_target or not keeps_id:
            drop_dedup_id(fields)

        if self._has_own_producers and not has_identity:  # the copy could replace a producer's message
            fields["replace_key"] = None
        return fields

    def _may_be_in_target(self, item: MessageCopy) -> bool:
        """The copy of an older job cannot be left out: the purge before its undo may have reached the target too."""
        first_ms = item.first_enqueue(self._provenance.clock).at_ms
        is_copy_of_older = item.identity is not None and first_ms < self._shared_until_ms
        return is_copy_of_older or may_be_shared(item, self._shared_until_ms)
