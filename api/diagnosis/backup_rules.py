"""The diagnostic rule for nightly backups: report each voter whose machine has missed one."""

from collections.abc import Iterable, Iterator
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_duration, make_finding
from raftq.queues.features.backups import BackupRecord

#: A day, and a margin for the timer's random delay, a change to or from summer time, and a slow backup.
MISSED_AFTER_MS: Final = 27 * 3_600_000


def missed_since_ms(record: BackupRecord, voter: str, now_ms: int) -> int | None:
    """Return since when the nightly backup of a voter is overdue, or None if it is not."""
    if record.nightly_since_ms is None:
        return None
    nightly = record.nightly.get(voter)
    due_ms = (record.nightly_since_ms if nightly is None else nightly.awaited_since_ms) + MISSED_AFTER_MS
    return due_ms if due_ms <= now_ms else None


def find(record: BackupRecord, voters: Iterable[str], now_ms: int) -> Iterator[Finding]:
    for node in voters:
        if (since_ms := missed_since_ms(record, node, now_ms)) is not None:
            state = (
                "The cluster has no record of any complete backup"
                if record.completed_ms is None
                else f"The cluster's last complete backup was {format_duration(now_ms - record.completed_ms)} ago"
            )
            yield make_finding("missed-backup", None, since_ms, node=node, last_backup=state)
