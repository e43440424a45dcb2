"""Builds the warning that every restore and recovery prints: how old the data is, and what that means for users."""

import time
from typing import TYPE_CHECKING

from raftq.cli.common.table_output import format_seconds, format_utc, format_utc_ms
from raftq.replication.raft.metadata_keys import decode_clocks

if TYPE_CHECKING:
    from raftq.storage.snapshot import SnapshotHead

#: The clocks of two sites may differ by this much without a warning.
_CLOCK_TOLERANCE_SECONDS = 2.0
#: A restored cluster that is ahead of the clocks by less than this has caught up within minutes.
_AHEAD_SECONDS_MAX = 60.0


def backup_time_ms(head: SnapshotHead) -> int:
    """Return the wall time of the last change in a backup, or 0 if the backup contains no change."""
    return decode_clocks(head.clocks).wall_ms


def is_ahead(wall_ms: int) -> bool:
    """Return whether this time of a backup is so far ahead that a full restore advises --reset-clock."""
    return wall_ms / 1000 - time.time() > _AHEAD_SECONDS_MAX


def future_backup_warning(head: SnapshotHead, *, resets_clock: bool, is_single_node: bool) -> str:
    """Return what it means that the backup's time is ahead of this machine's clock, or "" if it is not."""
    if not is_ahead(backup_time_ms(head)):
        return ""

    now = time.time()
    ahead = format_seconds(backup_time_ms(head) / 1000 - now)
    if resets_clock:
        return (
            f"Cluster time goes back by {ahead}. Delays, expiries, pauses and deduplication windows keep the time that "
            "they had left, and schedules continue from now. Timestamps and the expiry dates of tokens stay, so the "
            "messages and results of that time are retained for longer."
        )
    flags = f"--reset-clock --at-ms {now * 1000:.0f} on every node" if is_single_node else "--reset-clock"
    return (
        f"Warning: the new cluster starts {ahead} ahead of this machine's clock. Until the clocks have caught up, "
        "delays take twice as long, and schedules tick at wrong times. If this machine's clock is right, restore into "
        f"empty folders again, with {flags}."
    )


def standby_warning(node: str, recovery_point_ms: int | None) -> str:
    """Return the statement up to which time a standby has the data. The time is exact to the millisecond."""
    if recovery_point_ms is None:
        return f"The standby {node} has not received any data yet: restore a backup instead."
    age_seconds = time.time() - recovery_point_ms / 1000
    clock_warning = (
        f"\nWarning: this machine's clock is {format_seconds(-age_seconds)} behind that time. Correct the clock "
        "before you recover, because new message ids and fences are derived from it."
        if age_seconds < -_CLOCK_TOLERANCE_SECONDS
        else ""
    )
    age = f" ({format_seconds(age_seconds)} ago)" if age_seconds >= 0 else ""
    return (
        f"The standby {node} has every change that was acknowledged before {format_utc_ms(recovery_point_ms)}{age}.\n"
        "Messages that were enqueued later may be missing, and work that was finished later may run again."
        f"{clock_warning}"
    )


def voter_warning(node: str, committed_ms: int) -> str:
    return (
        f"The folder has the state of {_when(committed_ms)}, which is the last that {node} knew to be committed. "
        "Messages that were enqueued later may be missing, and work that was finished later may run again."
    )


def backup_warning(head: SnapshotHead) -> str:
    return (
        f"The backup has the state of {_when(backup_time_ms(head))}. Work that was finished after that will run again, "
        "and messages that were enqueued after that are not in it."
    )


def _when(wall_ms: int) -> str:
    """Describe the time of the last change, which is 0 if there was none."""
    age = time.time() - wall_ms / 1000
    if not wall_ms:
        return "before the first write"
    if age < -60:
        return f"{format_utc(wall_ms)}, which is in the future"
    return f"{format_utc(wall_ms)}, {format_seconds(max(age, 0))} ago"
