"""Finds the messages of a restore that have got a copy, and still are not in the target when the restore ends."""

from typing import TYPE_CHECKING, NamedTuple

from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.queue_copy import CopyReport
from raftq.api.repairs.restore_schemas import LOOKUP_COPIES_MAX
from raftq.api.routes.messages.copies import CopyResult

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


class _SkippedMessage(NamedTuple):
    #: Its id in the backup.
    id: str
    identity: str
    priority: int


class CopyTracker:
    def __init__(self, report: CopyReport) -> None:
        self._report = report
        self._skipped: list[_SkippedMessage] = []
        #: (number of the target's queue or partition, replace key) of the copies that this run has stored.
        self._replace_keys: set[tuple[str, str]] = set()

    def on_result(self, item: Outgoing, result: CopyResult) -> None:
        if result.outcome == "repeated":
            self._skipped.append(_SkippedMessage(item.id, item.fields["identity"], item.fields["priority"]))
        elif result.outcome == "enqueued":
            self._count_replacement(item, result)

    def _count_replacement(self, item: Outgoing, result: CopyResult) -> None:
        """Several partitions of the source can have one replace key. Where their copies meet, only the newest stays."""
        is_from_partition = item.source is not None and item.source.partition is not None
        holds_key = item.fields["replace_key"] is not None and "replace_key" not in (result.without or ())
        if not is_from_partition or not holds_key:
            return

        queue_number = (result.id or "").partition("-")[0]
        key = queue_number, item.fields["replace_key"]
        if key in self._replace_keys:
            self._report.messages -= 1
            self._report.leave_out("replaced")
        self._replace_keys.add(key)

    async def check_earlier_copies(self, client: AsyncClient, target: str, restore_id: str) -> None:
        """Report each skipped message whose copy is gone. Call this after the last page, which can replace a copy."""
        for start in range(0, len(self._skipped), LOOKUP_COPIES_MAX):
            page = self._skipped[start : start + LOOKUP_COPIES_MAX]
            copies = [{"identity": item.identity, "priority": item.priority} for item in page]
            found = (await client.begin_restore(target, restore_id, find=copies))["found"]

            for item, is_found in zip(page, found, strict=True):
                if not is_found:
                    self._report.leave_out("gone", detail=item.id)
