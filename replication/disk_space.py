"""Room for new messages on the disks of this node and of the connected ones.

A new message uses free disk, or free pages of the tables. Together they stay above the reserve. The log and snapshots
need free disk, so a part of the reserve must be free disk (`min_free_bytes`).

Invariant: a command that adds messages is accepted only if each disk can hold it and all that wait before it, and then
still has room for leases and acks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftq.replication.replica import DiskReserve, Overloaded, ReplicaError
from raftq.storage.environment import Environment
from raftq.storage.log import SEGMENT_BYTES

#: Maximum disk space for one byte of a command in the tables: a value of more than 2 KB fills whole pages.
_TABLES_AMPLIFICATION: Final = 2
#: The same for a command that is not in the log yet.
_TOTAL_AMPLIFICATION: Final = _TABLES_AMPLIFICATION + 1
#: More than this seldom waits at once. A disk that can hold it is not looked at for each command.
_WAITING_BYTES: Final = 128 * 1024 * 1024
#: A look takes about 10 µs.
_POLL_SECONDS: Final = 0.05
#: While a disk is almost full, members that lack more than half of such a log get a snapshot. So it has up to three
#: segments.
_SHORT_LOG_BYTES: Final = 2 * SEGMENT_BYTES


def min_free_bytes(reserve_bytes: int) -> int:
    """Return how much disk must be free for enqueues. Snapshots stop at half of that."""
    return max(reserve_bytes // 2, 3 * SEGMENT_BYTES) if reserve_bytes else 0


class Disk(NamedTuple):
    """Bytes of one node's disk."""

    free: int
    #: Free pages of the tables, less what the tables still get from the log. A negative value counts from `free`.
    pages: int
    reserve: int

    @property
    def spare(self) -> int:
        """Room for new messages. A negative value is the shortage."""
        return min(self.free + self.pages - self.reserve, self.free - min_free_bytes(self.reserve))

    @property
    def is_low(self) -> bool:
        return self.spare < 0

    def has_room(self, waiting_bytes: int) -> bool:
        """Return whether commands of this size fit. They may take a part of the reserve."""
        return not self.is_low and _TOTAL_AMPLIFICATION * waiting_bytes <= self.spare + self.reserve // 4

    def shortage(self) -> str:
        left, free, reserve = (size >> 20 for size in (self.free + self.pages, self.free, self.reserve))
        if self.free < (least := min_free_bytes(self.reserve)):
            return f"{free} MiB of free disk, but needs {least >> 20} MiB for its log and snapshots"
        room = f"{max(left, 0)} MiB left for messages ({free} MiB of free disk)"
        if self.is_low:
            return f"{room}, less than its reserve of {reserve} MiB"
        return f"{room}: too little for its reserve of {reserve} MiB and this request"


class DiskSpace:
    def __init__(self, node: str, environment: Environment, reserve_bytes: int, monotonic: Callable[[], float]) -> None:
        self._node, self._environment = node, environment
        self._reserve_bytes, self._monotonic = int(reserve_bytes), monotonic
        self._polled_at = float("-inf")
        #: Disks that are almost full. None: an older version says only that it is.
        self.almost_full: dict[str, Disk | None] = {}
        #: Node -> free bytes of its disk, if that is near the reserve. Older versions do not say it.
        self.near_reserve: dict[str, int] = {}

    def due(self, now: float) -> bool:
        return now - self._polled_at >= _POLL_SECONDS

    def poll(self, log_bytes: int) -> None:
        """Look at this node's disk. `log_bytes` is the size of the entries that its tables on disk lack."""
        self._polled_at = self._monotonic()
        environment = self._environment
        pages = environment.reusable_bytes - _TABLES_AMPLIFICATION * log_bytes
        free = environment.free_bytes()
        self._update(self._node, Disk(free, pages, self._reserve_bytes))
        self._update_near_reserve(self._node, free if self._is_near_reserve(free) else None)

    def _is_near_reserve(self, free: int) -> bool:
        """The alert RaftqDiskAlmostFull has the same rule: a small disk may never have 4 times the reserve free."""
        reserve = self._reserve_bytes
        return free < 4 * reserve and 2 * free <= reserve + self._environment.disk_bytes()

    def _update_near_reserve(self, node: str, free: int | None) -> None:
        if free is None:
            self.near_reserve.pop(node, None)
        else:
            self.near_reserve[node] = free

    def _update(self, node: str, disk: Disk) -> None:
        if disk.has_room(_WAITING_BYTES):
            self.almost_full.pop(node, None)
        else:
            self.almost_full[node] = disk

    def report(self) -> dict[str, Any]:
        """Return what the leader needs to know about this node's disk."""
        disk = self.almost_full.get(self._node)
        fields = {"low": False} if disk is None else {"low": disk.is_low, "disk": disk}
        return {**fields, "near": self.near_reserve[self._node]} if self._node in self.near_reserve else fields

    def on_report(self, node: str, message: dict[str, Any]) -> None:
        """`message` contains what `node` told."""
        self._update_near_reserve(node, message.get("near"))
        if (disk := message.get("disk")) is not None:
            self._update(node, Disk(*disk))
        elif message["low"]:
            self.almost_full[node] = None
        else:
            self.almost_full.pop(node, None)

    def on_disconnected(self, node: str) -> None:
        self.almost_full.pop(node, None)
        self.near_reserve.pop(node, None)

    def low_nodes(self) -> list[str]:
        """Return the nodes that have no room for new messages."""
        return sorted(node for node, disk in self.almost_full.items() if disk is None or disk.is_low)

    def refusal(self, size: int, waiting_bytes: int) -> ReplicaError | None:
        """Return why a command of this size may not add data: DiskReserve, or Overloaded if it may later. None while no
        disk is `short`."""
        if full := self._without_room(size):
            return DiskReserve(", and ".join(map(self.describe, full)))
        if self._without_room(waiting_bytes + size):
            return Overloaded(f"{waiting_bytes} bytes wait, and a disk is almost full")
        return None

    def _without_room(self, size: int) -> list[str]:
        return sorted(node for node, disk in self.almost_full.items() if disk is None or not disk.has_room(size))

    def describe(self, node: str) -> str:
        """Return the name of a node that is short of disk, and the numbers."""
        where = f" ({self._environment.folder})" if node == self._node else ""
        return f"{node}{where} has {self.shortage(node)}"

    def shortage(self, node: str) -> str:
        """Return how much room a node has that is short of disk, and how much it needs."""
        disk = self.almost_full.get(node)
        return disk.shortage() if disk else "less free disk than its reserve"

    def log_bytes_max(self) -> float:
        """Return how long the log may be because a member lags."""
        return _SHORT_LOG_BYTES if self.almost_full else float("inf")
