"""Measures in memory how long the jobs of each queue wait and run, for the percentiles in its statistics.

The wait time of a message lasts from its enqueue, or the end of its initial delay, until its first lease. The run time
lasts from a lease until its ack. Both are computed from the timestamps of log entries, never from a clock. So every
node gets the same times, a new leader knows what the old one knew, and an entry that is applied late counts in the
minute in which it was written. A new state machine starts without measurements, so no entry is counted twice.

Invariants: the tracker only reads the tables, and no command depends on it. The tracker runs while commands are
applied, where an exception would stop every node. So it catches `OBSERVER_BUGS` wherever it reads the tables.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, repeat
from typing import Final, NamedTuple

from raftq.queues import keys, leases
from raftq.queues.features.transactions import Transact
from raftq.queues.invariants import OBSERVER_BUGS
from raftq.queues.leases import Ack, Leased
from raftq.queues.reads.base import BaseReads
from raftq.queues.records import WorkerLeaseRecord, decode_bits
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: The percentiles cover the current minute and this many complete minutes before it.
WINDOW_MINUTES: Final = 5
_MINUTE_MS: Final = 60_000
#: Maximum size of one minute's measurements, in histogram bins of about 50 bytes. A queue costs `_QUEUE_BINS` more.
#: Beyond this size, the minute's further jobs count only in the sum over all queues.
BINS_MAX: Final = 100_000
_QUEUE_BINS: Final = 10
#: Maximum number of queues whose commands are counted for sampling. The counts then start again.
_COUNTED_QUEUES_MAX: Final = 20_000
#: Maximum number of message ranges of one lease, and of leases of one ack, that are measured.
_ITEMS_MAX: Final = 8
#: Sampling: the first 64 leases and the first 64 acks of a queue in each minute are all measured. After them, one
#: command in `_WEIGHTS[count // 64]` is measured and counts that many times, and finally one in `_BUSY_WEIGHT`.
_WEIGHTS: Final = (1, 2, 4, 4, *[8] * 4, *[16] * 8)
_BUSY_WEIGHT: Final = 32
#: The multiples of the golden ratio, in 16 bits, choose the samples. Unlike "every 32nd command", they do not keep
#: choosing the same worker when workers take turns.
_GOLDEN_RATIO: Final = 40_503
#: The key that stands for all queues together. No queue has this number.
_ALL: Final = 0

#: Bin -> number of messages. A bin is the middle of the durations that agree in their 5 highest bits, in ms. So it
#: differs from each of these durations by at most 1/32.
_Histogram = dict[int, int]
_WAIT = 0
_RUN = 1
#: One measurement: (`QueueRecord.ids_number`, duration in ms, number of messages that it stands for).
Sample = tuple[int, int, int]


class Percentiles(NamedTuple):
    p50_ms: int
    p99_ms: int


class Timings(NamedTuple):
    """The recent wait time and run time of a queue. None if no job was measured."""

    wait: Percentiles | None
    run: Percentiles | None


class _Minute:
    """The measurements of one minute of wall time."""

    __slots__ = ("bins", "end_ms", "histograms")

    def __init__(self, now_ms: int) -> None:
        self.end_ms = (now_ms // _MINUTE_MS + 1) * _MINUTE_MS
        #: `QueueRecord.ids_number` -> the queue's histograms, at `_WAIT` and `_RUN`. That number survives a purge, and
        #: a queue that is deleted and created again gets another.
        self.histograms: dict[int, tuple[_Histogram, _Histogram]] = {_ALL: ({}, {})}
        self.bins = 0

    def add(self, kind: int, samples: Iterable[Sample]) -> None:
        for queue, duration_ms, messages in samples:
            shift = duration_ms.bit_length() - 5
            if duration_ms < 0:
                bin_ms = 0
            elif shift <= 0:
                bin_ms = duration_ms
            else:
                bin_ms = (duration_ms >> shift << 1 | 1) << shift - 1
            total = self.histograms[_ALL][kind]
            total[bin_ms] = total.get(bin_ms, 0) + messages
            if self.bins >= BINS_MAX:
                continue
            if queue not in self.histograms:
                self.histograms[queue] = {}, {}
                self.bins += _QUEUE_BINS
            histogram = self.histograms[queue][kind]
            self.bins += bin_ms not in histogram
            histogram[bin_ms] = histogram.get(bin_ms, 0) + messages


def _weight_of(count: int) -> int:
    """Return the weight of a queue's command after `count` others in the minute, or 0 if it is not measured."""
    weight = _WEIGHTS[count >> 6] if count >> 6 < len(_WEIGHTS) else _BUSY_WEIGHT
    return weight if (count * _GOLDEN_RATIO & 0xFFFF) * weight <= 0xFFFF else 0


_FIRST_WEIGHTS: Final = bytes(map(_weight_of, range(1024)))
#: These weights are repeated. Their number is a prime, so that it is no multiple of the number of workers.
_LATER_WEIGHTS: Final = bytes(map(_weight_of, range(1024, 1024 + 1597)))


class _Weights(dict[int, Iterator[int]]):
    """Queue number -> the weights of its next commands. So a command that is not measured calls no Python function."""

    def __missing__(self, number: int) -> Iterator[int]:
        if len(self) >= _COUNTED_QUEUES_MAX:
            self.clear()
        weights = self[number] = chain(_FIRST_WEIGHTS, chain.from_iterable(repeat(_LATER_WEIGHTS)))
        return weights


class JobTimings:
    """Samples the leases and acks that `QueueMachine` applies."""

    def __init__(self, state: State) -> None:
        self._state = state
        #: The latest minutes in which commands were applied, the oldest first. `_current` is the last of them.
        self._current = _Minute(0)
        self.minutes = deque([self._current], maxlen=WINDOW_MINUTES + 1)
        self.minute_end_ms = self._current.end_ms
        self.lease_weights = _Weights()
        self.ack_weights = _Weights()
        #: Gets (wall time, queue key, run time in ms) for one job of each sampled ack.
        self.on_run_time: Callable[[int, str, int, int], None] = lambda _now_ms, _key, _run_ms, _jobs: None
        self._has_logged_bug = False

    def _on_bug(self, error: Exception) -> None:
        if not self._has_logged_bug:
            self._has_logged_bug = True
            import structlog  # `raftq apply` imports this module, also where only the client is installed

            log = structlog.get_logger("raftq.stats")
            log.error("a job was not timed because of an internal error: please report it", exc_info=error)

    def start_minute(self, now_ms: int) -> None:
        """Call this when `minute_end_ms` has come."""
        self._current = _Minute(now_ms)
        self.minute_end_ms = self._current.end_ms
        self.minutes.append(self._current)
        self.lease_weights.clear()
        self.ack_weights.clear()

    def after_lease(self, meta: Meta, leased: Leased, weight: int) -> None:
        """Measure the wait time of the messages that the latest command has leased for the first time."""
        try:
            self._current.add(_WAIT, self._wait_times(meta, leased.queue_number, weight))
        except OBSERVER_BUGS as error:
            self._on_bug(error)

    def _wait_times(self, meta: Meta, queue_number: int, weight: int) -> list[Sample]:
        state = self._state
        last = self._state.last_lease
        queue = state.queues.peek_number(queue_number)
        assert queue is not None, queue_number
        offsets, step = _spread(range(len(last.ranges)), meta)
        samples = []
        for offset in offsets:
            message_range = last.ranges[offset]
            block = last.blocks[offset]
            if message_range.deliveries > 1:
                continue
            # An auto-ack has already deleted the end of its messages' delay, so their wait counts from the enqueue.
            if block is not None and (last.auto_ack_reasons is not None or not message_range.in_side_table):
                start_ms = block.enqueued_at_ms
            else:
                start_ms = state.waiting.ages.start_ms(queue_number, message_range)
            samples.append((queue.ids_number, meta.wall_ms - start_ms, message_range.count * step * weight))
        return samples

    def before_ack(self, meta: Meta, ack: Ack, weight: int) -> list[Sample]:
        """Return run times of the messages that the command is about to ack. Pass them to `after_ack` if it does."""
        try:
            return self._run_times(meta, ack, weight)
        except OBSERVER_BUGS as error:
            self._on_bug(error)
            return []

    def before_transaction(self, meta: Meta, command: Transact) -> list[Sample]:
        """Like `before_ack`, for the acks of a transaction."""
        acks, step = _spread([item for item in command.operations if isinstance(item, Ack)], meta)
        return [
            sample
            for ack in acks
            if (weight := next(self.ack_weights[ack.queue_number]))
            for sample in self.before_ack(meta, ack, weight * step)
        ]

    def _run_times(self, meta: Meta, ack: Ack, weight: int) -> list[Sample]:
        queue = self._state.queues.peek_number(ack.queue_number) if 0 < ack.queue_number < keys.QUEUE_MAX else None
        name = self._state.partitioned.get(ack.queue)
        if queue is None or (queue.key != ack.queue and (name is None or queue.key not in name.queues)):
            return []  # the receipts belong to no queue, or to another one than the command names
        chosen, step = _spread(ack.leases, meta)
        samples = []
        for receipts in chosen:
            lease = leases.find(self._state, queue, ack.queue_number, receipts)
            if isinstance(lease, WorkerLeaseRecord):
                held = leases.bits_of(receipts.slots, lease.count) & ~decode_bits(lease.settled)
                if held:
                    samples.append((queue.ids_number, meta.wall_ms - lease.since_ms, held.bit_count() * step * weight))
        if samples:
            _, run_ms, jobs = samples[meta.index % len(samples)]
            self.on_run_time(meta.wall_ms, queue.key, run_ms, jobs * len(samples))
        return samples

    def after_ack(self, samples: list[Sample]) -> None:
        self._current.add(_RUN, samples)


def _spread[T](items: Sequence[T], meta: Meta) -> tuple[Sequence[T], int]:
    """Return at most `_ITEMS_MAX` evenly spaced items, and the number of items that each stands for."""
    if len(items) <= _ITEMS_MAX:
        return items, 1
    step = -(-len(items) // _ITEMS_MAX)
    return items[(meta.index + meta.position) % step :: step], step


def _percentiles(histograms: Iterable[_Histogram]) -> Percentiles | None:
    """Return the percentiles of the sum of the histograms, by the nearest-rank method."""
    merged: _Histogram = {}
    for histogram in histograms:
        for bin_ms, messages in histogram.items():
            merged[bin_ms] = merged.get(bin_ms, 0) + messages
    total = sum(merged.values())
    seen = 0
    median_ms = None
    for bin_ms in sorted(merged):
        seen += merged[bin_ms]
        if median_ms is None and 2 * seen >= total:
            median_ms = bin_ms
        if median_ms is not None and 100 * seen >= 99 * total:
            return Percentiles(median_ms, bin_ms)
    return None


class TimingReads(BaseReads):
    """The query for the percentiles of wait time and run time."""

    __slots__ = ()

    def timings(self, key: str | None, now_ms: int) -> Timings:
        """Return the recent timings of a queue, of all its partitions, or of all queues if `key` is None."""
        numbers = [_ALL] if key is None else [queue.ids_number for queue in self._queue_records(key)]
        found = [
            minute.histograms[number]
            for minute in self._state.component(JobTimings).minutes
            if minute.end_ms > now_ms - WINDOW_MINUTES * _MINUTE_MS
            for number in numbers
            if number in minute.histograms
        ]
        if not found:
            return Timings(None, None)
        return Timings(*(_percentiles(pair[kind] for pair in found) for kind in (_WAIT, _RUN)))
