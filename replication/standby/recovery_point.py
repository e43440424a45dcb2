"""The recovery point of a standby: the cluster time up to which its data folder has everything that was acknowledged.

Each AppendEntries to a standby names the leader's commit index, and a time at which a majority still followed this
leader. Whatever was acknowledged before that time is at or below that index. The standby never reads its own wall
clock, so a wrong clock does not affect the result.

Invariant: a recovery point is stored in the same log record as the entries that it covers, or in a later record.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.peer_messages import AppendEntries
from raftq.replication.raft import metadata_keys
from raftq.replication.raft.journal import REGULAR
from raftq.replication.registry import StoredState
from raftq.storage.database import from_u64, u64
from raftq.storage.log_format import Record

#: While no entries arrive, a standby writes a log record for its recovery point at most this often.
_IDLE_WRITE_SECONDS: Final = 1.0


def stored_ms(named: Mapping[str, bytes], applied: Clocks) -> int | None:
    """Return the recovery point of a standby's data folder, or None if the standby has no data yet.

    `named` has the named values of its log, and `applied` the timestamps of the last entry in its tables.
    """
    return max(from_u64(named.get(metadata_keys.RECOVERY_POINT) or u64(0)), applied.wall_ms - 1) or None


class RecoveryPoint(StoredState):
    def __init__(self, named: Mapping[str, bytes], monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._wall_ms = stored_ms(named, Clocks(0, 0)) or 0
        self._saved_at = float("-inf")

    def on_append(self, message: AppendEntries) -> None:
        """Called when the entries of an AppendEntries for a standby are in this node's log."""
        commit_index, wall_ms = message["acknowledged"]
        if message["prev_index"] + len(message["entries"]) < commit_index:
            # Later entries are missing, but none of them was appended before the last one that has arrived.
            timed = (command for _, command in reversed(message["entries"]) if command[:1] == REGULAR)
            wall_ms = next((entries.clocks(command, 1).wall_ms - 1 for command in timed), 0)
        # An earlier time also counts: the stored one may be from clocks that were ahead, and have been corrected.
        if wall_ms and wall_ms != self._wall_ms:
            self._wall_ms = wall_ms
            self.save(now=self._monotonic() - self._saved_at >= _IDLE_WRITE_SECONDS)

    def add_to(self, record: Record) -> None:
        record.named[metadata_keys.RECOVERY_POINT] = u64(self._wall_ms)
        self._saved_at = self._monotonic()
