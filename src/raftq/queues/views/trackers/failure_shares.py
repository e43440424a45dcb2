"""Counts in memory which share of the attempts fails, in each queue and for each of its handlers.

A failure opens a *tally*, and enough acks close it again. This is a CUSUM test between 2 % of failed attempts, which is
healthy, and 20 %. It counts attempts instead of minutes, so it works at every rate. The acks of a queue without a tally
never reach the tracker.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, override

import msgspec

from raftq.queues import keys, leases, message_format
from raftq.queues.hooks import AttemptOutcome
from raftq.queues.leases import Ack
from raftq.queues.message_format import UnpackedMessage
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord, decode_bits
from raftq.queues.state import State
from raftq.queues.views.handler_names import handler_of
from raftq.queues.views.trackers.observer import QueueObserver, guarded
from raftq.replication.state_machine import Meta

#: This many acks offset one failure: ln(20 / 2) / ln(98 / 80).
_ACKS_PER_FAILURE: Final = 11
#: A tally is an incident when this many failures are not offset, and it has lasted for `_AGE_MS`.
_EXCESS_FAILURES: Final = 4.5
_AGE_MS: Final = 20_000
#: The leases of a killed worker expire within 30 seconds by default. So expired leases count only if they have come in
#: this many waves, which begin at least `_WAVE_MS` apart, and if the tally has this many failures.
_EXPIRY_WAVES: Final = 4
_EXPIRY_FAILURES: Final = 9
_WAVE_MS: Final = 12_000
#: A tally also closes after a window of this length and this many attempts, if less than 5 % of them have failed.
_WINDOW_MS: Final = 30_000
_WINDOW_ATTEMPTS: Final = 60
_RECOVERED_SHARE: Final = 0.05
#: Without a further failure, an incident lasts three times its longest gap, within these bounds.
_LINGER_MS: Final = 360_000
_IDLE_MS: Final = 86_400_000
#: A message is a suspect of a crash loop from this many failures on.
CRASHES_MIN: Final = 3
#: Maximum number of handlers with a tally, and of suspects, in one queue.
HANDLERS_MAX: Final = 20
_SUSPECTS_MAX: Final = 16
#: When this many messages of a queue were read within a minute, the sample of its leases is halved.
_READS_MAX: Final = 20_000
_MINUTE_MS: Final = 60_000
#: As in `job_timings`, the multiples of the golden ratio choose the sample.
_GOLDEN_RATIO: Final = 40_503
_REASON_CHARACTERS_MAX: Final = 200


def linger_ms(longest_gap_ms: int) -> int:
    """Return for how long an incident is reported after its last event."""
    return min(max(_LINGER_MS, 3 * longest_gap_ms), _IDLE_MS)


class Tally(msgspec.Struct, gc=False):
    """The attempts of a queue or handler since a failure. Times are wall time."""

    since_ms: int
    last_ms: int
    window_ms: int
    first_message: MessagePosition
    has_other_messages: bool = False
    failed: int = 0
    expired: int = 0
    expiry_waves: int = 0
    wave_ms: int = 0
    acked: int = 0
    #: Acks that came after their lease had expired. Their attempts are already counted in `expired`.
    late_acks: int = 0
    window_failed: int = 0
    window_acked: int = 0
    longest_gap_ms: int = 0
    #: When the failures first were too many. Unlike `since_ms`, an earlier stray failure does not move this time.
    onset_ms: int = 0
    was_incident: bool = False
    #: True if some attempts were not counted.
    is_sample: bool = False
    reason: str = ""
    #: The group key that leads a majority vote among the failures, and its lead.
    group: str = ""
    group_lead: int = 0

    @property
    def excess(self) -> float:
        return self.failed - self.acked / _ACKS_PER_FAILURE

    def is_incident(self, now_ms: int) -> bool:
        if now_ms - self.last_ms >= linger_ms(self.longest_gap_ms):
            return False
        return self.was_incident or (self._has_too_many_failures() and now_ms - self.since_ms >= _AGE_MS)

    def _has_too_many_failures(self) -> bool:
        excess = self.excess
        if self.expiry_waves < _EXPIRY_WAVES or self.failed < _EXPIRY_FAILURES:
            excess -= self.expired
        return excess >= _EXCESS_FAILURES and self.has_other_messages

    def is_over(self, now_ms: int) -> bool:
        idle_ms = now_ms - self.last_ms
        if idle_ms < linger_ms(self.longest_gap_ms):
            return False
        # A short burst becomes an incident only after its last failure, so `was_incident` does not show that.
        return self.was_incident or self._has_too_many_failures() or idle_ms >= _IDLE_MS

    def add_failures(self, now_ms: int, message: MessagePosition, count: int, outcome: str, reason: str) -> None:
        self.failed += count
        self.window_failed += count
        if outcome == "expired":
            self.expired += count
            if now_ms - self.wave_ms >= _WAVE_MS:
                self.expiry_waves += 1
                self.wave_ms = now_ms
        self.has_other_messages |= count > 1 or message != self.first_message
        self.longest_gap_ms = max(self.longest_gap_ms, now_ms - self.last_ms)
        self.last_ms = now_ms
        self.reason = reason[:_REASON_CHARACTERS_MAX] or self.reason
        if not self.onset_ms and self.excess >= _EXCESS_FAILURES:
            self.onset_ms = now_ms
        self.was_incident = self.is_incident(now_ms)

    def vote(self, group: str) -> None:
        if not self.group_lead:
            self.group = group
        self.group_lead += 1 if group == self.group else -1

    def add_acks(self, now_ms: int, count: int) -> bool:
        """Return whether the tally stays open."""
        self.acked += count
        self.window_acked += count
        attempts = self.window_failed + self.window_acked
        if attempts >= _WINDOW_ATTEMPTS and now_ms - self.window_ms >= _WINDOW_MS:
            if self.window_failed < _RECOVERED_SHARE * attempts:
                return False
            self.window_ms = now_ms
            self.window_failed = self.window_acked = 0
        return self.excess > 0 and not self.is_over(now_ms)


class QueueShares(msgspec.Struct):
    total: Tally | None = None
    #: The handler that has failed most recently is last.
    handlers: dict[str, Tally] = {}
    #: Messages whose lease has expired after earlier failures -> their handler. The latest is last.
    suspects: dict[MessagePosition, str | None] = {}
    #: The keys under which this record is in `FailureShares.watched`.
    watched_keys: list[str] = []
    #: The messages of one lease in `stride` are read. Acks and failures use the same sample, so shares stay right.
    stride: int = 1
    reads: int = 0
    reads_since_ms: int = 0

    def is_sampled(self, lease_id: int, now_ms: int) -> bool:
        if self.reads >= _READS_MAX or now_ms - self.reads_since_ms >= _MINUTE_MS:
            if self.reads >= _READS_MAX:
                self.stride *= 2
            elif self.reads < _READS_MAX // 4:
                self.stride = max(2 * self.stride * self.reads // _READS_MAX, 1)
            self.reads = 0
            self.reads_since_ms = now_ms
        return (lease_id * _GOLDEN_RATIO & 0xFFFF) * self.stride <= 0xFFFF


class FailureShares(QueueObserver[QueueShares]):
    def __init__(self, state: State) -> None:
        super().__init__(state, QueueShares)
        #: The records that have a tally, by each key that an ack may name.
        self.watched: dict[str, QueueShares] = {}

    @override
    def _forget(self, key: str) -> None:
        if (record := self.by_key.pop(key, None)) is not None:
            self._unwatch(record)

    @guarded
    def erase_texts(self, key: str) -> None:
        if (record := self.by_key.get(key)) is not None:
            for tally in filter(None, [record.total, *record.handlers.values()]):
                tally.reason = tally.group = ""
                tally.group_lead = 0

    def _unwatch(self, record: QueueShares) -> None:
        for key in record.watched_keys:
            self.watched.pop(key, None)
        record.watched_keys = []

    @override
    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        if ranges and (outcome != "released" or reason):
            self._add_failures(meta.wall_ms, queue, ranges, lease_id, outcome, reason)

    @guarded
    def _add_failures(
        self, now_ms: int, queue: QueueRecord, ranges: list[MessageRange], lease_id: int, outcome: str, reason: str
    ) -> None:
        record = self._record_of(queue.key)
        if not record.watched_keys:
            key = self._state.whole_queue_key(queue.key)
            name = self._state.partitioned.get(key)
            record.watched_keys = [key] if name is None else [key, *name.queues]
            self.watched.update(dict.fromkeys(record.watched_keys, record))
        first = queue.number, ranges[0].priority, ranges[0].first
        total = record.total = _open(record.total, now_ms, first)
        total.add_failures(now_ms, first, sum([item.count for item in ranges]), outcome, reason)
        if outcome == "expired":
            self._add_suspects(record, queue, [item for item in ranges if item.failures + 1 >= CRASHES_MIN])
        if not record.is_sampled(lease_id, now_ms):
            return
        for position, message in self._read(record, queue, ranges):
            total.vote(message.group)
            if not (handler := handler_of(message)):
                continue
            if handler not in record.handlers and len(record.handlers) >= HANDLERS_MAX:
                _evict_handler(record.handlers, now_ms)
            tally = record.handlers[handler] = _open(record.handlers.pop(handler, None), now_ms, position)
            tally.add_failures(now_ms, position, 1, outcome, reason)
            tally.vote(message.group)
            tally.is_sample |= record.stride > 1

    def _add_suspects(self, record: QueueShares, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        for position, message in islice(self._read(record, queue, ranges), _SUSPECTS_MAX):
            record.suspects.pop(position, None)
            record.suspects[position] = handler_of(message)
            if len(record.suspects) > _SUSPECTS_MAX:
                del record.suspects[next(iter(record.suspects))]

    @guarded
    def before_ack(self, now_ms: int, ack: Ack) -> None:
        """Call this for the queues in `watched`."""
        record = self.watched[ack.queue]
        queue = self._state.queues.peek_number(ack.queue_number) if 0 < ack.queue_number < keys.QUEUE_MAX else None
        if queue is None or self.watched.get(queue.key) is not record:
            return  # the receipts belong to another queue than the command names
        if total := record.total:
            count = sum([len(item.slots) for item in ack.leases])
            if total.late_acks < total.expired:
                late = sum([self._count_late(queue, receipts) for receipts in ack.leases])
                total.late_acks = min(total.late_acks + late, total.expired)
                count -= late
            if not total.add_acks(now_ms, count):
                record.total = None
        if now_ms - record.reads_since_ms >= _MINUTE_MS and record.handlers:
            record.handlers = {name: tally for name, tally in record.handlers.items() if not tally.is_over(now_ms)}
        for receipts in ack.leases:
            if record.handlers and record.is_sampled(receipts.lease_id, now_ms):
                self._add_handler_acks(now_ms, record, queue, receipts)
        if record.total is None and not record.handlers:
            self._unwatch(record)

    def _count_late(self, queue: QueueRecord, receipts: leases.LeaseSlots) -> int:
        """Return how many of these messages have lost their lease without an ack."""
        state = self._state
        if (lease := leases.find(state, queue, queue.number, receipts)) is not None:
            lost = decode_bits(lease.settled) & ~decode_bits(lease.acked)
            return (leases.bits_of(receipts.slots, lease.count) & lost).bit_count()
        is_known = 0 < receipts.lease_id <= state.cluster.last_lease
        return (
            len(receipts.slots) if is_known and not state.acked_leases.contains(queue.number, receipts.lease_id) else 0
        )

    def _add_handler_acks(
        self, now_ms: int, record: QueueShares, queue: QueueRecord, receipts: leases.LeaseSlots
    ) -> None:
        lease = leases.find(self._state, queue, queue.number, receipts)
        if lease is None:
            return
        held = leases.bits_of(receipts.slots, lease.count) & ~decode_bits(lease.settled)
        for _, message in self._read(record, queue, leases.ranges_of_slots(self._state, queue.number, lease, held)):
            handler = handler_of(message) or ""
            if handler in record.handlers and not record.handlers[handler].add_acks(now_ms, 1):
                del record.handlers[handler]

    def _read(
        self, record: QueueShares, queue: QueueRecord, ranges: list[MessageRange]
    ) -> Iterator[tuple[MessagePosition, UnpackedMessage]]:
        for item in ranges:
            record.reads += item.count
            headers = self._state.blocks.block_of(queue.number, item).headers(item.first - item.block, item.count)
            for number, data in enumerate(headers, item.first):
                yield (queue.number, item.priority, number), message_format.unpack_message(data)


def _open(tally: Tally | None, now_ms: int, message: MessagePosition) -> Tally:
    if tally is None or tally.is_over(now_ms):
        return Tally(now_ms, now_ms, now_ms, message)
    return tally


def _evict_handler(handlers: dict[str, Tally], now_ms: int) -> None:
    """This runs for every failure if the attribute `task` is an id, so it stops at the first candidate."""
    harmless = (name for name, tally in handlers.items() if not tally.is_incident(now_ms))
    del handlers[next(harmless, next(iter(handlers)))]
