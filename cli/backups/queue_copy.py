"""Recreates a queue from a backup (a `QueueCopy`) in a running cluster, by sending the requests of `api.queue_copy`.

The copied messages are new messages in the target. Each request id is derived from the source and the position within
it, so rerunning an interrupted copy is idempotent. After a purge of the target, the request ids differ.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftq.api import signal_copy
from raftq.api.http import identifiers
from raftq.api.page_sender import Outgoing, PageSender
from raftq.api.queue_copy import CopyReport, DefinitionCopier, as_new_message, message_fields, paginate
from raftq.api.routes.messages.copies import CopyResult
from raftq.client.errors import Forbidden, Refused
from raftq.client.models import NewMessage, NextMessage
from raftq.queues.features.queue_export import MessageCopy, QueueCopy
from raftq.queues.features.replay_states import KEEP_MS
from raftq.queues.reads import END

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: How long the cluster remembers the id of an enqueue request, so that a rerun adds no duplicates. As for an undo.
_REQUEST_SECONDS: Final = KEEP_MS / 1000


class QueueCopier:
    """Copies one queue into the queue `target`.

    `source_id` identifies the source's content: equal ids mean equal messages. With `is_partial`, refused signals are
    left out, instead of stopping the copy.
    """

    def __init__(
        self, client: AsyncClient, source: QueueCopy, target: str, source_id: str, *, is_partial: bool = False
    ) -> None:
        self._client, self._source, self._target, self._source_id = client, source, target, source_id
        self.report = CopyReport()
        self._is_partial = is_partial
        self._source_name = identifiers.queue_name(source.info.key)
        #: The target's messages from before this wall time are also messages of the source.
        self._shared_until_ms = 0
        self._definition = DefinitionCopier(client, Refused, source, target, self.report)
        self._keeps_partitions = self._keeps_dedup_ids = self._keeps_replace_keys = True
        #: False if the nodes are too old for the route of copies, or if the token may only enqueue.
        self._sends_copies = True
        self._is_target_partitioned = source.info.partitions is not None
        #: Cache of the internal queue number of the target or of its partitions, by name.
        self._queue_numbers: dict[str, str] = {}
        #: For each queue number: the sequence number that the next message would have got before this copy added any.
        self._first_new_sequence: dict[int, int] = {}

    async def create(self) -> None:
        """Create the target queue, which must not exist, and copy into it."""
        await self._definition.create(time.time() * 1000)
        await self._copy_content()
        await self._definition.set_deferred_limits()

    async def add_stranded(self, since_ms: int) -> None:
        """Copy only the messages and signals into a queue that has parted from the source at `since_ms`.

        The messages keep their dedup ids, so that a message which its producer has sent again is not added twice.
        """
        self._shared_until_ms = since_ms
        whole_definition = self._definition
        enqueued = (await self._client.stats(self._target))["totals"]["enqueued"]
        self._source = self._source._replace(metadata={}, subscriptions=[])
        self._definition = DefinitionCopier(self._client, Refused, self._source, self._target, CopyReport())
        await self.add(keeps_dedup_ids=True)
        # A queue that has had no other messages may be from an interrupted run, so finish its definition.
        if enqueued == self.report.restored_before:
            await whole_definition.copy_metadata()
            await whole_definition.copy_subscriptions()
            await whole_definition.set_deferred_limits()

    async def add(self, *, keeps_dedup_ids: bool = False) -> None:
        """Copy into an existing queue, which keeps its own settings and messages."""
        stats = await self._client.stats(self._target)
        existing = await self._client.read(f"/v1/queues/{self._target}", dict[str, Any])
        # Older nodes have no archive, so ask only if the mode matters.
        mode = "on" if self._source.archive_mode == "on" else (await self._client.archive_settings(self._target)).mode
        self._definition.report_differences(existing, mode)
        self._keeps_partitions = existing.get("partitions") == self._source.info.partitions
        self._is_target_partitioned = existing.get("partitions") is not None
        # Dedup ids are remembered even after a purge.
        self._keeps_dedup_ids = keeps_dedup_ids or not stats["totals"]["enqueued"]
        self._keeps_replace_keys = not stats["ready"] + stats["delayed"] + stats["leased"]
        for partition in range(existing.get("partitions") or 1):
            await self._target_queue_number(partition)  # fills `_first_new_sequence`
        await self._copy_content()
        # the token cannot read messages, so use the `enqueued` counter to tell how many are new
        if not self._first_new_sequence:
            added = (await self._client.stats(self._target))["totals"]["enqueued"] - stats["totals"]["enqueued"]
            repeated = max(self.report.messages - max(added, 0), 0)
            self.report.messages -= repeated
            self.report.restored_before += repeated

    async def _copy_content(self) -> None:
        await self._definition.copy_metadata()
        await self._copy_signals()
        position = 0
        for page in paginate(self._source.messages):
            await self._send(page, f"restore-{self._source_id}-{self._source.info.number}-{position}")
            position += len(page)
        await self._definition.copy_subscriptions()
        self._definition.report_history()

    async def _copy_signals(self) -> None:
        signals = self._source.signals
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
                position = await signal_copy.send_page(send, signals, position, self.report)
        except Refused as error:
            if error.fields.get("reason") == "version":
                signal_copy.leave_out_before_upgrade(len(signals) - position, self.report)
            elif isinstance(error, Forbidden) and self._is_partial:
                self.report.leave_out("signal", len(signals) - position, detail=error.detail)
            else:
                raise

    async def _send(self, page: Sequence[MessageCopy], request_id: str) -> None:
        """Enqueue a page of messages of one partition."""
        partition = page[0].partition if self._keeps_partitions else None
        queue = self._target if partition is None else f"{self._target}.{partition}"
        outgoing: list[Outgoing | None] = []
        for item in page:
            if item.obsolete is None:
                fields = message_fields(item, time.time() * 1000, keeps_dedup_id=self._keeps_dedup_ids)
                outgoing.append(Outgoing.of(item, queue, fields))
            else:
                self.report.leave_out(item.obsolete)
                outgoing.append(None)
        suffix = f"-{await self._target_queue_number(partition)}"
        ids = await PageSender(self._enqueue_or_refill, Refused, self.report).send(outgoing, request_id, suffix)
        repeated = sum(map(self._existed_before, ids))
        self.report.messages -= repeated
        self.report.restored_before += repeated

    async def _enqueue_or_refill(self, queue: str, copies: list[dict[str, Any]], request_id: str) -> list[CopyResult]:
        """Enqueue the copies, also those that an earlier run has put into a partition that was purged since.

        If the target routes the messages itself, the request id has only the number of its first partition.
        """
        results = await self._enqueue(queue, copies, request_id)
        if self._keeps_partitions:
            return results
        purged: dict[int, list[int]] = {}
        newest = max(self._first_new_sequence, default=0)
        for index, result in enumerate(results[: len(copies)]):
            position = identifiers.parse_message_id(result.id or "") if result.outcome == "enqueued" else None
            if position is not None and position[0] < newest and position[0] not in self._first_new_sequence:
                purged.setdefault(position[0], []).append(index)
        for number, indexes in purged.items():
            refill_id = hashlib.sha256(f"{request_id} {number}".encode()).hexdigest()
            refilled = await self._enqueue_or_refill(queue, [copies[index] for index in indexes], refill_id)
            for index, result in zip(indexes, refilled, strict=True):
                results[index] = result
        return results

    async def _enqueue(self, queue: str, copies: list[dict[str, Any]], request_id: str) -> list[CopyResult]:
        needs_copies = any("signal_json" in fields for fields in copies)  # no enqueue can set a signal's value
        if self._sends_copies or needs_copies:
            try:
                results = await self._client.enqueue_copies(
                    queue, copies, source=self._source_name, request_id=request_id, request_seconds=_REQUEST_SECONDS
                )
                return msgspec.convert(results, list[CopyResult])
            except Refused as error:
                if needs_copies or error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                    raise
                self._sends_copies = False
        for fields in copies:
            fields["dead_letter"] = None
            fields.pop("progress_json", None)
            if not self._keeps_replace_keys:  # an ordinary enqueue would replace a newer message
                fields["replace_key"] = None
        messages = [NewMessage(**_with_next_messages(as_new_message(fields))) for fields in copies]
        sent = await self._client.enqueue(queue, messages, request_id=request_id, request_seconds=_REQUEST_SECONDS)
        return [CopyResult("duplicate" if item.duplicate else "enqueued", item.id) for item in sent.messages]

    def _existed_before(self, message_id: str) -> bool:
        """Return whether an earlier run enqueued this message.

        A repeated request responds with the original message ids.
        """
        parsed_id = identifiers.parse_message_id(message_id)
        return parsed_id is not None and parsed_id[2] < self._first_new_sequence.get(parsed_id[0], 0)

    async def _target_queue_number(self, partition: int | None) -> str:
        """Return the internal queue number of the target or of its partition.

        The number goes into the request ids, because a purge changes it. The cluster remembers request ids across a
        purge, so without the number, the requests of an earlier copy would count as already done. If the token may
        not read messages, the count of removed messages stands in for the number.
        """
        queue = f"{self._target}.{partition or 0}" if self._is_target_partitioned else self._target
        if queue not in self._queue_numbers:
            try:
                page = await self._client.peek(queue, state="any", limit=1, cursor=END)
            except Forbidden:
                stats = await self._client.stats(queue if self._keeps_partitions else self._target)
                removed = stats["totals"]["removed"]
                self._queue_numbers[queue] = f"r{removed}" if removed else ""
            else:
                number, _, next_message = (page.cursor or "").partition("-")
                self._queue_numbers[queue] = number
                if next_message.isdecimal():
                    self._first_new_sequence[int(number)] = int(next_message)
        return self._queue_numbers[queue]


def _with_next_messages(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {**fields, "then": [NextMessage(**_with_next_messages(item)) for item in fields.get("then", ())]}
