"""Compares how long the voters' log writes take, and moves the leadership away from a disk that stays much slower.

Every command waits for the leader's disk, but only for the faster followers. `raft.slow_disk_detector` handles a single
write that hangs.

Two rules prevent flapping. A disk counts as slow only if even its good seconds are much worse than another disk's bad
seconds, which is not so while all disks slow down or recover together. And a node waits longer after each transfer,
in case leading is what makes a disk slow.
"""

from collections import deque
from collections.abc import Collection
from typing import Final

import structlog

from raftq.replication.peer_messages import AppendResponse
from raftq.replication.raft.raft import Raft
from raftq.replication.stage_metrics import Histogram

#: A sample is the mean duration of the log writes in one second. Seconds without a write give no sample.
_SAMPLES: Final = 10
_SAMPLE_AGE_SECONDS_MAX: Final = 600.0
#: This many of the best samples are ignored, and as many of the worst.
_OUTLIERS: Final = 2
#: A slow disk takes at least this long for a write, and this many times as long as another disk.
_SLOW_US_MIN: Final = 20_000
_SLOW_FACTOR: Final = 5
#: Pause after a transfer that has failed, because each attempt holds up the commands.
_RETRY_SECONDS: Final = 15.0
#: Pause after a transfer that has succeeded. It doubles each time.
_PAUSE_SECONDS_MIN = 300.0
_PAUSE_SECONDS_MAX = 86_400.0

_log = structlog.get_logger("raftq.replica")


class DiskLatency:
    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        #: (time, microseconds) of the latest samples, and the count and the sum of the writes that were sampled.
        self._samples: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)
        self._sampled = 0, 0.0
        #: Microseconds of a log write on this node in a good second and in a bad one. None without enough samples.
        self.own: tuple[int, int] | None = None
        #: On the leader: follower -> its `own`.
        self._reports: dict[str, tuple[int, int] | None] = {}
        self._tried_at = self._paused_until = float("-inf")
        self._pause_seconds = _PAUSE_SECONDS_MIN
        #: Number of times that this node has given up the leadership.
        self.transfers = 0

    def on_report(self, node: str, message: AppendResponse) -> None:
        self._reports[node] = message.get("write_us")

    def update(self, now: float, writes: Histogram) -> None:
        """Take a sample from the histogram of this node's log writes. Call this every second."""
        samples = self._samples
        count, seconds = self._sampled
        self._sampled = sum(writes.counts), writes.sum
        if added := self._sampled[0] - count:
            samples.append((now, round(1e6 * (writes.sum - seconds) / added)))
        recent = sorted(value for at, value in samples if now - at <= _SAMPLE_AGE_SECONDS_MAX)
        self.own = (recent[_OUTLIERS], recent[-1 - _OUTLIERS]) if len(recent) == _SAMPLES else None
        if self._raft.is_leader:
            return
        self._reports.clear()
        if now - self._tried_at < _RETRY_SECONDS:
            self.transfers += 1
            self._tried_at = float("-inf")
            self._paused_until = now + self._pause_seconds
            self._pause_seconds = min(2 * self._pause_seconds, _PAUSE_SECONDS_MAX)

    def slow_voters(self) -> dict[str, tuple[int, list[str]]]:
        """Leader: return slow voter -> (milliseconds of its writes, the much faster voters with the fastest first)."""
        raft = self._raft
        reports = self._reports | {raft.id: self.own}
        known = {node: found for node in raft.active_nodes() if node in raft.voters and (found := reports.get(node))}
        ranked = sorted((bad_us, node) for node, (_, bad_us) in known.items())
        slow = {}
        for node, (good_us, _) in known.items():
            faster = [other for bad_us, other in ranked if _SLOW_FACTOR * bad_us <= good_us]
            if faster and good_us >= _SLOW_US_MIN:
                slow[node] = good_us // 1000, faster
        return slow

    def on_copy(self, now: float) -> None:
        """Leader: called while a member copies the data. That slows this disk, and a new leader would start again."""
        self._paused_until = max(self._paused_until, now + _SAMPLES)

    def transfer_if_slow(self, now: float, unfit: Collection[str | None]) -> None:
        """Leader: start a transfer if a majority can commit much faster without this node. `unfit` must not lead."""
        raft = self._raft
        if raft.transferring or now < max(self._paused_until, self._tried_at + _RETRY_SECONDS):
            return
        write_ms, faster = self.slow_voters().get(raft.id, (0, []))
        successor = next((node for node in faster if node not in unfit and raft.can_succeed(node)), None)
        if successor is not None and len(faster) >= raft.majority():
            _log.warning("transferring the leadership, because this disk is slow", peer=successor, write_ms=write_ms)
            self._tried_at = now
            raft.transfer(successor)
