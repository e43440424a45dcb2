"""Sends the pages of a restore whose copies cannot carry identities. `api.repairs.decisions` says when that is so.

Each request id is derived from the source and the position within it, so only the same backup can continue the restore.
The derivation must not change: the cluster stores the ids of unfinished restores.
"""

import hashlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.repairs.page_sender import Outgoing, PageSender
from raftq.api.repairs.queue_copy import CopyReport, as_new_message, message_fields
from raftq.api.routes.messages.copies import CopyResult
from raftq.cli.backups import restore_target
from raftq.cli.backups.restore_target import RestoreTarget
from raftq.cli.backups.shared_jobs import SharedJobs
from raftq.client.errors import Refused
from raftq.client.models import NewMessage, NextMessage
from raftq.node.exit_codes import Exit, Fatal
from raftq.queues.features.queue_export import MessageCopy
from raftq.queues.features.replay_states import KEEP_MS

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: How long the cluster remembers the id of an enqueue request, so that a rerun adds no duplicates. As for an undo.
_REQUEST_SECONDS: Final = KEEP_MS / 1000


@dataclass
class PositionalPages:
    _client: AsyncClient
    _target: RestoreTarget
    _source_name: str
    _report: CopyReport
    _shared_jobs: SharedJobs
    _: KW_ONLY
    again: bool
    is_stranded: bool

    def __post_init__(self) -> None:
        self._state = self._target.state
        #: False if the token may only enqueue.
        self._sends_copies = True
        #: For each queue number: the sequence number that the next message would have got before this run added any.
        self._first_new_sequence = {item.number: item.next_sequence for item in self._state.partitions}

    def fields(self, copy: MessageCopy) -> dict[str, Any]:
        return message_fields(copy, time.time() * 1000, self._target.kept_keys)

    async def send(
        self, page: Sequence[MessageCopy], outgoing: Sequence[Outgoing | None], page_id: str, partition: int | None
    ) -> None:
        suffix = self._state.suffix if partition is None else self._state.partitions[partition].suffix
        ids = await self._send_outgoing(page, outgoing, page_id, f"-{suffix}")
        newest = max(self._first_new_sequence)
        if any(int(new_id.partition("-")[0]) > newest for new_id in ids):
            raise restore_target.emptied_meanwhile(self._target.name, is_stranded=self.is_stranded)
        self._count_repeated(sum(map(self._existed_before, ids)))

    async def finish(self) -> None:
        """Without identities, there are no earlier copies to check."""

    def _count_repeated(self, count: int) -> None:
        self._report.messages -= count
        self._report.restored_before += count
        if not self.is_stranded:
            self._report.leave_out("unchecked", count)

    async def _send_outgoing(
        self, page: Sequence[MessageCopy], outgoing: Sequence[Outgoing | None], request_id: str, suffix: str
    ) -> list[str]:
        """Return the ids of the new messages.

        Each run decides anew which origins' dead letters it leaves out, so each origin has its own request id. They go
        first, because their jobs are older than the others.
        """
        enqueue = partial(self._enqueue_or_refill, has_expired=any(item.obsolete == "expired" for item in page))
        origins = [self._shared_jobs.origin(item.source) if item and item.source else None for item in outgoing]
        ids: list[str] = []
        for origin in [*dict.fromkeys(filter(None, origins)), None]:
            part = [item if own == origin else None for item, own in zip(outgoing, origins, strict=True)]
            part_id = request_id if origin is None else f"{request_id}-o{origin[1]}"
            ids += await PageSender(enqueue, Refused, self._report).send(part, part_id, suffix)
        return ids

    async def _enqueue_or_refill(
        self, queue: str, copies: list[dict[str, Any]], request_id: str, *, has_expired: bool
    ) -> list[CopyResult]:
        """Enqueue the copies, also those that an earlier run has put into a partition that was purged since.

        The request id stays the same if the target routes the messages itself, or if the purge came during that run.
        """
        results = await self._enqueue(queue, copies, request_id, has_expired=has_expired)
        purged: dict[int, list[int]] = {}
        newest = max(self._first_new_sequence)
        # Dedup ids outlast a purge, so a copy can count as a duplicate of the earlier run's purged copy.
        outcomes = ("enqueued", "duplicate") if self._state.continues else ("enqueued",)
        for index, result in enumerate(results):
            position = identifiers.parse_message_id(result.id or "") if result.outcome in outcomes else None
            if position is not None and position[0] < newest and position[0] not in self._first_new_sequence:
                purged.setdefault(position[0], []).append(index)
        if purged and len(results) > len(copies):  # messages have expired since, so the positions no longer match
            is_whole_page = [len(indexes) for indexes in purged.values()] == [len(results)]
            if not is_whole_page and not self.again:
                purge = f"the purge of {self._target.name}"
                line = f"messages have expired, so it is unknown which of a page {purge} has removed"
                raise Fatal(Exit.REFUSED, f"{line}: add --again, which may add some messages twice")
            request_id += "" if is_whole_page else " all"
            purged = {max(purged): list(range(len(copies)))}
        for number, indexes in purged.items():
            for index in indexes:
                if copies[index]["dedup_until"] is None:
                    copies[index]["dedup_id"] = None
            refill_id = hashlib.sha256(f"{request_id} {number}".encode()).hexdigest()
            refilled = await self._enqueue_or_refill(
                queue, [copies[index] for index in indexes], refill_id, has_expired=has_expired
            )
            for index, result in zip(indexes, refilled, strict=False):
                results[index] = result
        return results

    async def _enqueue(
        self, queue: str, copies: list[dict[str, Any]], request_id: str, *, has_expired: bool
    ) -> list[CopyResult]:
        # No ordinary enqueue can set a signal's value, or the origin of a dead letter.
        needs_copies = any("signal_json" in fields or fields["dead_letter"] for fields in copies)
        if self._sends_copies or needs_copies:
            try:
                results = await self._client.enqueue_copies(
                    queue, copies, source=self._source_name, request_id=request_id, request_seconds=_REQUEST_SECONDS
                )
                return msgspec.convert(results, list[CopyResult])
            except Refused as error:
                if needs_copies or error.status != HTTPStatus.FORBIDDEN:
                    raise
                self._sends_copies = False
        if has_expired and self._state.continues and not self.again:
            # An ordinary enqueue is recognized as a repetition only if both attempts have message options, or none.
            target = self._target.name
            line = f"messages have expired, so this token cannot tell what the earlier run has put into {target}"
            raise Fatal(Exit.REFUSED, f"{line}: use a token with admin, or add --again, which may add messages twice")
        for fields in copies:
            fields.pop("progress_json", None)
            fields["replace_key"] = None  # an ordinary enqueue would replace a newer message
        messages = [NewMessage(**_with_next_messages(as_new_message(fields))) for fields in copies]
        sent = await self._client.enqueue(queue, messages, request_id=request_id, request_seconds=_REQUEST_SECONDS)
        return [CopyResult("duplicate" if item.duplicate else "enqueued", item.id) for item in sent.messages]

    def _existed_before(self, message_id: str) -> bool:
        """Return whether an earlier run enqueued this message.

        A repeated request responds with the original message ids.
        """
        parsed_id = identifiers.parse_message_id(message_id)
        return parsed_id is not None and parsed_id[2] < self._first_new_sequence.get(parsed_id[0], 0)


def _with_next_messages(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {**fields, "then": [NextMessage(**_with_next_messages(item)) for item in fields.get("then", ())]}
