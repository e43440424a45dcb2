"""Decides when the leader of a quiet cluster writes an entry only to store the time.

Lease time reaches the disk only in log entries. Without such an entry, a restart of all nodes would rewind the open
leases and rate windows to the last write, which may be hours ago.
"""

from __future__ import annotations

from typing import Final

from raftq.queues import keys
from raftq.queues.features.groups.tables import RATE_WINDOW
from raftq.queues.state import State

#: A crash loses at most this much lease time, plus the time of one commit.
INTERVAL_MS: Final = 8000


def is_time_needed(state: State) -> bool:
    """Return whether a lease holds messages, or a rate window is open. Settled leases have deadlines too."""
    tables = keys.ACTIVE_LEASE, RATE_WINDOW
    return any(next(state.txn.keys(table, table + b"\xff"), None) is not None for table in tables)


def next_due_ms(state: State, now_ms: int) -> int | None:
    """Return the lease time at which an entry may be due, or None. The tables are only searched at that time."""
    due_ms = state.cluster.lease_ms + INTERVAL_MS
    if state.deadlines.earliest() is None or (due_ms <= now_ms and not is_time_needed(state)):
        return None
    return due_ms
