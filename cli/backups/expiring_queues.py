"""Finds the queues of a backup whose messages a restored cluster would discard at once, for their retention."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftq.cli.common.table_output import format_seconds
from raftq.queues import keys, records
from raftq.queues.records import QueueRecord
from raftq.storage import digest

#: A restore and the start of its nodes take time, so messages that expire this soon are reported too.
_SOON_MS: Final = 3_600_000
_LISTED_MAX: Final = 20


class ExpiringQueues:
    def __init__(self) -> None:
        self._queues: list[QueueRecord] = []
        self._previous = b""

    def on_chunk(self, chunk: bytes) -> None:
        """Take the next chunk of the backup. Only those that can contain queue records are unpacked."""
        if chunk and digest.first_key(chunk) >= keys.QUEUE:
            self._read(self._previous)
        self._previous = chunk

    def _read(self, chunk: bytes) -> None:
        if chunk and digest.first_key(chunk)[:1] <= keys.QUEUE:
            queues = (records.decode_queue(value) for key, value in digest.unpack_chunk(chunk) if key[:1] == keys.QUEUE)
            self._queues += [queue for queue in queues if queue.settings.retention_ms is not None]

    def lines(self, backup_ms: int, now_ms: int, restarted_ms: int | None = None) -> list[str]:
        """Return a line for each affected queue. Call it once, after the last chunk.

        If the retention restarts at `restarted_ms`, only queues whose new period has already ended are affected.
        """
        self._read(self._previous)
        if restarted_ms is not None:
            elapsed_ms = now_ms - restarted_ms
            self._queues = [queue for queue in self._queues if (queue.settings.retention_ms or 0) <= elapsed_ms]
        found = list(self._describe(backup_ms, now_ms + _SOON_MS))
        more = len(found) - _LISTED_MAX
        return found if more <= 0 else [*found[:_LISTED_MAX], f"  and {more:,} more queues"]

    def _describe(self, backup_ms: int, until_ms: int) -> Iterator[str]:
        for queue in self._queues:
            retention_ms = queue.settings.retention_ms or 0
            target = queue.settings.dead_letter_queue
            are_all_old = backup_ms + retention_ms <= until_ms
            is_timer_due = queue.retention_due_ms is not None and queue.retention_due_ms <= until_ms
            count = queue.ready + queue.leased + queue.delayed
            if not (count and (are_all_old or is_timer_due)):
                continue
            amount = f"all {count:,}" if are_all_old and not queue.delayed else f"up to {count:,}"
            fate = "discarded" if target is None else f"moved to {target.removeprefix('default/')}"
            name = queue.key.removeprefix("default/")
            retention = format_seconds(retention_ms / 1000)
            yield f"  {name} (retention {retention}): {amount} messages will be {fate}"
