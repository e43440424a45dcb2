"""Decides when the leader of a quiet cluster writes an entry only to store the time.

Lease time reaches the disk only in log entries. Without such an entry, a restart of all nodes would rewind the open
leases and rate windows to the last write, which may be hours ago.
"""

from typing import Final

from raftq.queues import keys
from raftq.queues.features.groups.tables import RATE_WINDOW
from raftq.queues.state import State
from raftq.replication.entries import Clocks

#: A crash loses at most this much lease time, plus the time of one commit.
INTERVAL_MS: Final = 8000


def is_time_needed(state: State) -> bool:
    """Return whether a lease holds messages, or a rate window is open. Settled leases have deadlines too."""
    tables = keys.ACTIVE_LEASE, RATE_WINDOW
    return any(next(state.txn.keys(table, table + b"\xff"), None) is not None for table in tables)


def next_due_ms(state: State, now: Clocks) -> int | None:
    """Return the lease time at which an entry may be due, or None. The tables are only searched at that time.

    Downtime counts too, because the deadlines that readers see are estimated from both times of the last entry.
    """
    if state.deadlines.earliest() is None:
        return None
    left_ms = INTERVAL_MS - max(now.lease_ms - state.cluster.lease_ms, now.wall_ms - state.cluster.wall_ms)
    return now.lease_ms + left_ms if left_ms > 0 or is_time_needed(state) else None
