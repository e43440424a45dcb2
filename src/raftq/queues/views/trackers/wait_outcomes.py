"""Notices in memory when the waits of a queue time out although they should not.

In many queues most waits time out by design. So timeouts count only if signals arrive that wake no job, or if the
timeouts are far more frequent than before.
"""

from typing import Final
from zlib import crc32

import msgspec

from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.queues.views.trackers.failure_shares import linger_ms
from raftq.queues.views.trackers.observer import QueueObserver, guarded

#: Thresholds for the timeouts and unused signals since a signal last woke a job.
_TIMEOUTS_MIN: Final = 5
_UNUSED_MIN: Final = 3
#: Fewer unused signals than one for this many timeouts are probably just late.
_TIMEOUTS_PER_UNUSED: Final = 4
#: A surge needs this many timeouts, which must be this many times as frequent as before.
_SURGE_TIMEOUTS: Final = 8
_SURGE_FACTOR: Final = 4
#: In a surge, this many woken jobs offset one timeout, and `_SURGE_CREDIT` in a row end every surge.
_WOKEN_PER_TIMEOUT: Final = 2
_SURGE_CREDIT: Final = 60
_AGE_MS: Final = 15_000
#: Number of ended waits whose late or repeated signals are recognized.
_NAMES_MAX: Final = 1_024
_CHECKSUM_SIZE: Final = 4


class Timeouts(msgspec.Struct, gc=False):
    since_ms: int
    last_ms: int
    count: int = 0
    longest_gap_ms: int = 0

    def add(self, now_ms: int) -> None:
        self.count += 1
        self.longest_gap_ms = max(self.longest_gap_ms, now_ms - self.last_ms)
        self.last_ms = now_ms

    def is_current(self, now_ms: int) -> bool:
        return now_ms - self.since_ms >= _AGE_MS and now_ms - self.last_ms < linger_ms(self.longest_gap_ms)


class Surge(msgspec.Struct, gc=False):
    """Compares the latest timeouts of one queue or partition with the earlier ones.

    Frequencies are per enqueued message, measured by sequence numbers. The share among the waits that end would
    mislead: after a burst, all signals come first and all timeouts last.
    """

    lowest_number: int
    earlier_timeouts: int = 0
    #: Number of messages in past incidents, which say nothing about what is usual.
    excluded: int = 0
    timeouts: Timeouts | None = None
    #: The range of the sequence numbers of `timeouts`.
    first: int = 0
    last: int = 0
    credit: int = 0

    def add_timeout(self, now_ms: int, number: int) -> None:
        if self.timeouts is not None:
            usual = (self.earlier_timeouts + 1) / (max(self.first - self.lowest_number - self.excluded, 0) + 1)
            span = max(self.last, number) - min(self.first, number)
            if self.timeouts.count < _SURGE_FACTOR * usual * span:
                self._end()
        if self.timeouts is None:
            self.timeouts = Timeouts(now_ms, now_ms)
            self.first = self.last = number
        self.timeouts.add(now_ms)
        self.first = min(self.first, number)
        self.last = max(self.last, number)
        self.credit = min(self.credit + _WOKEN_PER_TIMEOUT, _SURGE_CREDIT)

    def add_woken(self) -> None:
        self.credit -= 1
        if self.credit < 0:
            self._end()

    def _end(self) -> None:
        if self.timeouts is not None and self.timeouts.count >= _SURGE_TIMEOUTS:
            self.excluded += self.last - self.first
        elif self.timeouts is not None:
            self.earlier_timeouts += self.timeouts.count
        self.timeouts = None
        self.credit = 0


class QueueWaits(msgspec.Struct):
    #: The timeouts and the signals since a signal last woke a job, and the latest name of each.
    timeouts: Timeouts | None = None
    unused: int = 0
    awaited_name: str = ""
    unused_name: str = ""
    #: Checksums of the names of the latest waits that have ended.
    ended_names: bytearray = msgspec.field(default_factory=bytearray)
    #: By the key of the queue or partition.
    surges: dict[str, Surge] = {}

    def missed(self, now_ms: int) -> Timeouts | None:
        """Return the current timeouts if signals went unused meanwhile."""
        timeouts = self.timeouts
        if timeouts is None or timeouts.count < _TIMEOUTS_MIN or self.unused < _UNUSED_MIN:
            return None
        if self.unused * _TIMEOUTS_PER_UNUSED < timeouts.count:
            return None
        return timeouts if timeouts.is_current(now_ms) else None

    def surging(self, now_ms: int) -> list[Timeouts]:
        found = [surge.timeouts for surge in self.surges.values() if surge.timeouts is not None]
        return [timeouts for timeouts in found if timeouts.count >= _SURGE_TIMEOUTS and timeouts.is_current(now_ms)]


def _checksum(name: str) -> bytes:
    return crc32(name.encode()).to_bytes(_CHECKSUM_SIZE, "big")


class WaitOutcomes(QueueObserver[QueueWaits]):
    def __init__(self, state: State) -> None:
        super().__init__(state, QueueWaits)

    @guarded
    def erase_texts(self, key: str) -> None:
        if (record := self.by_key.get(key)) is not None:
            record.awaited_name = record.unused_name = ""

    @guarded
    def before_signal(self, key: str, name: str) -> None:
        record = self._record_of(key)
        if _checksum(name) not in record.ended_names:
            record.unused += 1
            record.unused_name = name

    @guarded
    def on_wait_end(self, queue: QueueRecord, number: int, name: str, has_timed_out: bool) -> None:
        now_ms = self._state.cluster.wall_ms
        record = self._record_of(queue.key)
        record.ended_names.extend(_checksum(name))
        del record.ended_names[: -_NAMES_MAX * _CHECKSUM_SIZE]
        surge = record.surges.setdefault(queue.key, Surge(number))
        surge.lowest_number = min(surge.lowest_number, number)
        if has_timed_out:
            record.timeouts = record.timeouts or Timeouts(now_ms, now_ms)
            record.timeouts.add(now_ms)
            record.awaited_name = name
            surge.add_timeout(now_ms, number)
        else:
            record.timeouts = None
            record.unused = 0
            record.unused_name = ""
            surge.add_woken()
