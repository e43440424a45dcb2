"""Finds the queues of a backup whose messages a restored cluster would discard at once, for their retention."""

from collections.abc import Iterator
from typing import Final

from raftq.cli.backups.table_scan import TableScan
from raftq.cli.common.table_output import format_seconds
from raftq.queues import keys, records
from raftq.queues.inherited_retention import INHERITANCE, decode_inheritance
from raftq.queues.records import QueueRecord

#: A restore and the start of its nodes take time, so messages that expire this soon are reported too.
_SOON_MS: Final = 3_600_000
_LISTED_MAX: Final = 20


def _has_messages(queue: QueueRecord) -> bool:
    return queue.ready + queue.leased + queue.delayed > 0


class ExpiringQueues:
    def __init__(self, scan: TableScan) -> None:
        #: The queues that have messages.
        self._queues: list[QueueRecord] = []
        self._inherited_ms: dict[str, int | None] = {}
        scan.add_table(keys.QUEUE, self._on_queue)
        scan.add_table(INHERITANCE, self._on_inheritance)

    def _on_queue(self, _key: bytes, value: bytes) -> None:
        if _has_messages(queue := records.decode_queue(value)):
            self._queues.append(queue)

    def _on_inheritance(self, key: bytes, value: bytes) -> None:
        self._inherited_ms[key.decode()] = decode_inheritance(value).retention_ms

    def lines(self, backup_ms: int, now_ms: int, restarted_ms: int | None = None) -> list[str]:
        """Return a line for each affected queue. Call it once, after the scan.

        If the retention restarts at `restarted_ms`, only queues whose new period has already ended are affected.
        """
        self._queues = [queue for queue in self._queues if self._retention_ms(queue) is not None]
        if restarted_ms is not None:
            elapsed_ms = now_ms - restarted_ms
            self._queues = [queue for queue in self._queues if (self._retention_ms(queue) or 0) <= elapsed_ms]
        found = list(self._describe(backup_ms, now_ms + _SOON_MS))
        more = len(found) - _LISTED_MAX
        return found if more <= 0 else [*found[:_LISTED_MAX], f"  and {more:,} more queues"]

    def _retention_ms(self, queue: QueueRecord) -> int | None:
        own_ms = queue.settings.retention_ms
        return self._inherited_ms.get(queue.key) if own_ms is None else own_ms

    def _describe(self, backup_ms: int, until_ms: int) -> Iterator[str]:
        for queue in self._queues:
            retention_ms = self._retention_ms(queue) or 0
            target = queue.settings.dead_letter_queue
            are_all_old = backup_ms + retention_ms <= until_ms
            is_timer_due = queue.retention_due_ms is not None and queue.retention_due_ms <= until_ms
            count = queue.ready + queue.leased + queue.delayed
            if not (are_all_old or is_timer_due):
                continue
            amount = f"all {count:,}" if are_all_old and not queue.delayed else f"up to {count:,}"
            fate = "discarded" if target is None else f"moved to {target.removeprefix('default/')}"
            name = queue.key.removeprefix("default/")
            retention = format_seconds(retention_ms / 1000)
            yield f"  {name} (retention {retention}): {amount} messages will be {fate}"
