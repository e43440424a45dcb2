"""Keeps the log for an absent voter or learner, in proportion to the data, so that a reboot costs no copy of it all.

Without this, the leader drops what a member lacks once the log exceeds `Flow.lag_bytes`. The other nodes compact only
as far as the leader has, so a later leader has these entries too.

The same limits apply to a member that needs a snapshot. It may be loading one that this node did not send, or has
already deleted, and that copy is useless without the log after it.
"""

from collections.abc import Callable
from typing import Final

from raftq.replication.disk_space import DiskSpace
from raftq.replication.extended_raft import ExtendedRaft

#: Smaller tables are copied within seconds, and so get no longer log.
TABLES_BYTES_MIN: Final = 256 << 20
#: A member may lack log of half the size of the tables, up to this size, and for this long. Each GiB of log needs about
#: 2 MiB of memory for its index.
BYTES_MAX: Final = 16 << 30
SECONDS_MAX: Final = 6 * 3600.0


class AbsentMembers:
    def __init__(self, raft: ExtendedRaft, disks: DiskSpace, tables_bytes: Callable[[], int]) -> None:
        self._raft = raft
        self._disks = disks
        self._tables_bytes = tables_bytes
        self._term = 0
        #: Member that lags -> the time until which this leader keeps its entries. It is in the past once the leader has
        #: given up, so that a member that never returns makes the log grow only once.
        self._kept_until: dict[str, float] = {}

    def pinned_indexes(self) -> list[int]:
        """Return the log indexes after which entries are kept for lagging members."""
        raft = self._raft
        journal = self._raft.journal
        if raft.term != self._term:
            self._term = raft.term
            self._kept_until = {}
        if not raft.is_leader or journal.log_bytes <= raft.flow.lag_bytes // 2:
            self._kept_until = {node: until for node, until in self._kept_until.items() if not self._match_index(node)}
            return []
        pinned = []
        kept_until = {}
        now = raft.clock()
        for node in raft.others:
            # A new leader does not know what an absent member has. It has at least what the old leader compacted.
            index = self._match_index(node) or journal.first_index
            missing_bytes = journal.bytes_after(index)
            if node in raft.standbys or index + 1 < journal.first_index:
                continue
            if missing_bytes > raft.flow.lag_bytes // 4 or not self._match_index(node):
                until = self._kept_until.get(node, now + SECONDS_MAX)
                kept_until[node] = until if now < until and self._is_affordable(missing_bytes) else now
                if now < kept_until[node]:
                    pinned.append(index)
        self._kept_until = kept_until
        return pinned

    def _match_index(self, node: str) -> int | None:
        """Return the index after which `node` needs the log, or None or 0 if that is unknown."""
        return None if node in self._raft.snapshot_candidates() else self._raft.match_index(node)

    def _is_affordable(self, log_bytes: int) -> bool:
        """The log gives way when any disk approaches its reserve, which is well before that refuses writes."""
        if self._disks.near_reserve or self._disks.almost_full:
            return False
        tables_bytes = self._tables_bytes()
        return tables_bytes >= TABLES_BYTES_MIN and log_bytes <= min(tables_bytes // 2, BYTES_MAX)
