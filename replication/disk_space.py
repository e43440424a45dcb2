"""Tracks the disk space left for new messages, on this node and on its connected peers.

A new message uses either free disk space or free LMDB pages. The sum of both must stay above the configured reserve.
The log and snapshots cannot use LMDB pages, so part of the reserve must be free disk space (`min_free_bytes`).

Invariant: a command that adds messages is accepted only if every disk can hold it and all commands waiting before it,
and then still has room for leases and acks.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.replication.peer_messages import DiskReport
from raftq.replication.replica import DiskReserve, Overloaded, ReplicaError
from raftq.replication.state_machine import RewritePace
from raftq.storage.environment import Environment
from raftq.storage.log import SEGMENT_BYTES

#: Worst-case bytes of disk that one byte of a command takes in the tables. A value of more than 2 KB fills whole LMDB
#: pages.
_TABLES_AMPLIFICATION: Final = 2
#: Worst-case bytes of disk per byte of a command that still has to be written to both the log and the tables.
_TOTAL_AMPLIFICATION: Final = _TABLES_AMPLIFICATION + 1
#: The commands that wait for a commit seldom exceed this total size. So as long as a disk has room for this many bytes,
#: commands are accepted without checking each against the free space.
_WAITING_BYTES: Final = 128 * 1024 * 1024
#: Interval between checks of the free disk space. One check takes about 10 µs.
_POLL_SECONDS: Final = 0.05
#: Log size limit while a disk is almost full. Above it, compaction no longer waits for members that lack more than half
#: of the log, and they get a snapshot. So the log has at most three segment files.
_SHORT_LOG_BYTES: Final = 2 * SEGMENT_BYTES
#: Room that rewrites at full pace may take before the checkpoints show their effect.
_REWRITE_BYTES: Final = 128 * 1024 * 1024


def min_free_bytes(reserve_bytes: int) -> int:
    """Return the free disk space below which enqueues are refused. Snapshots stop at half of this amount."""
    return max(reserve_bytes // 2, 3 * SEGMENT_BYTES) if reserve_bytes else 0


def kept_free_bytes(reserve_bytes: int) -> int:
    """Return the free disk space that a node with newly loaded tables needs to accept enqueues."""
    return max(reserve_bytes, min_free_bytes(reserve_bytes))


class Disk(NamedTuple):
    """The space on one node's disk, in bytes."""

    free: int
    #: Bytes in free LMDB pages, minus the bytes that the log entries after the last checkpoint will take in LMDB. If
    #: this is negative, the LMDB file will have to grow by that much, at the expense of `free`.
    pages: int
    reserve: int

    @property
    def spare(self) -> int:
        """Bytes available for new messages above the reserve. A negative value is the shortfall."""
        return min(self.free + self.pages - self.reserve, self.free - min_free_bytes(self.reserve))

    @property
    def is_low(self) -> bool:
        return self.spare < 0

    def has_room(self, waiting_bytes: int) -> bool:
        """Return whether commands of `waiting_bytes` in total fit on this disk. They may use part of the reserve."""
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
        self._node = node
        self._environment = environment
        self._reserve_bytes = int(reserve_bytes)
        self._monotonic = monotonic
        self._polled_at = float("-inf")
        #: Node id -> its disk, if that is almost full.
        self.almost_full: dict[str, Disk] = {}
        #: Node id -> free bytes, for disks that are approaching their reserve.
        self.near_reserve: dict[str, int] = {}
        #: The nodes on which a long read keeps freed pages, so that rewrites would use up the room for new messages.
        self._without_rewrites: set[str] = set()

    def due(self, now: float) -> bool:
        return now - self._polled_at >= _POLL_SECONDS

    def poll(self, log_bytes: int) -> None:
        """Measure the space on this node's disk.

        `log_bytes` is the size of the log entries after the last checkpoint.
        """
        self._polled_at = self._monotonic()
        environment = self._environment
        pages = environment.reusable_bytes - _TABLES_AMPLIFICATION * log_bytes
        free = environment.free_bytes()
        self._update(self._node, disk := Disk(free, pages, self._reserve_bytes))
        # Rewrites stop well before `LongRead.should_yield`, because the clients' changes also add to the kept pages.
        kept = environment.kept_bytes()
        self._update_rewrites(self._node, is_paused=kept > 0 and disk.spare < 2 * kept + _REWRITE_BYTES)
        self._update_near_reserve(self._node, free if self._is_near_reserve(free) else None)

    def _is_near_reserve(self, free: int) -> bool:
        """Return whether `free` bytes of disk are close enough to the configured reserve for a warning.

        That is below four times the reserve. A small disk may never have that much free, so half of its space above the
        reserve must also be in use. The Prometheus alert RaftqDiskAlmostFull uses the same rule.
        """
        reserve = self._reserve_bytes
        return free < 4 * reserve and 2 * free <= reserve + self._environment.disk_bytes()

    def _update_near_reserve(self, node: str, free: int | None) -> None:
        if free is None:
            self.near_reserve.pop(node, None)
        else:
            self.near_reserve[node] = free

    def _update_rewrites(self, node: str, *, is_paused: bool) -> None:
        if is_paused:
            self._without_rewrites.add(node)
        else:
            self._without_rewrites.discard(node)

    def _update(self, node: str, disk: Disk) -> None:
        if disk.has_room(_WAITING_BYTES):
            self.almost_full.pop(node, None)
        else:
            self.almost_full[node] = disk

    def report(self) -> DiskReport:
        """Return the fields with which this node reports its disk space to the leader."""
        disk = self.almost_full.get(self._node)
        fields: DiskReport = {"low": False} if disk is None else {"low": disk.is_low, "disk": disk}
        if self._node in self._without_rewrites:
            fields["no_rewrites"] = True
        return {**fields, "near": self.near_reserve[self._node]} if self._node in self.near_reserve else fields

    def on_report(self, node: str, message: DiskReport) -> None:
        """Record the disk space of `node`. `message` contains the fields from that node's `report`."""
        if self._without_rewrites or "no_rewrites" in message:
            self._update_rewrites(node, is_paused="no_rewrites" in message)
        if not (self.almost_full or self.near_reserve or "near" in message or "disk" in message):
            return  # the usual case: every disk has room
        self._update_near_reserve(node, message.get("near"))
        if (disk := message.get("disk")) is not None:
            self._update(node, Disk(*disk))
        else:
            self.almost_full.pop(node, None)

    def forget(self, node: str) -> None:
        """Stop counting the disk of `node`, because it is disconnected or does not vote."""
        self.almost_full.pop(node, None)
        self.near_reserve.pop(node, None)
        self._without_rewrites.discard(node)

    def rewrite_pace(self) -> RewritePace:
        """A full disk alone pauses nothing: without a long read, slow rewrites reuse their own pages, and free more."""
        if self._without_rewrites:
            return "paused"
        is_tight = any(disk.spare < _REWRITE_BYTES for disk in self.almost_full.values())
        return "slow" if is_tight else "full"

    def low_nodes(self) -> list[str]:
        """Return the nodes that have no disk space for new messages."""
        return sorted(node for node, disk in self.almost_full.items() if disk.is_low)

    def refusal(self, size: int, waiting_bytes: int) -> ReplicaError | None:
        """Return the error with which to refuse a command of `size` bytes that adds data, or None if it fits on all
        disks.

        The error is DiskReserve, or Overloaded if the command may fit once the waiting commands are applied.
        """
        if full := self._without_room(size):
            return DiskReserve(", and ".join(map(self.describe, full)))
        if self._without_room(waiting_bytes + size):
            return Overloaded(f"{waiting_bytes} bytes wait, and a disk is almost full")
        return None

    def _without_room(self, size: int) -> list[str]:
        return sorted(node for node, disk in self.almost_full.items() if not disk.has_room(size))

    def describe(self, node: str) -> str:
        """Return a text for users with the name of a node that is low on disk space, and its numbers."""
        where = f" ({self._environment.folder})" if node == self._node else ""
        return f"{node}{where} has {self.shortage(node)}"

    def shortage(self, node: str) -> str:
        """Return a text that says how much disk space `node` has left, and how much it needs."""
        return self.almost_full[node].shortage()

    def log_bytes_max(self) -> float:
        """Return how large the log may grow for the sake of a lagging member.

        The limit applies only while a disk is almost full.
        """
        return _SHORT_LOG_BYTES if self.almost_full else float("inf")
