"""Decides when a long read of the tables must stop. LMDB cannot reuse the pages that are freed while the read lasts."""

from typing import Final

from raftq.replication.disk_space import Disk, min_free_bytes
from raftq.storage.environment import Environment

#: Stopping a read that keeps less than this would not help a full disk.
_KEPT_BYTES_MIN: Final = 1 << 20


class LongRead:
    """Create it together with the read transaction."""

    def __init__(self, environment: Environment, reserve_bytes: int) -> None:
        self._environment = environment
        self._reserve_bytes = reserve_bytes
        self._first_freed_bytes = environment.freed_bytes

    @property
    def kept_bytes(self) -> int:
        return self._environment.freed_bytes - self._first_freed_bytes

    def affordable_bytes(self) -> int:
        """Return how much a read that can be repeated later may keep: as much as is left for new messages.

        A disk that is below its reserve already takes only leases and acks, and the read still gets a chance.
        """
        environment = self._environment
        reserve = self._reserve_bytes
        return max(Disk(environment.free_bytes(), environment.reusable_bytes, reserve).spare, reserve // 8)

    def should_yield(self) -> bool:
        return self.kept_bytes > self.affordable_bytes()

    def exhausts_disk(self) -> bool:
        """Return whether any read must stop, because the log will soon have no room, even without a reserve."""
        floor = min_free_bytes(self._reserve_bytes or 1) // 2
        return self.kept_bytes >= _KEPT_BYTES_MIN and self._environment.free_bytes() < floor
