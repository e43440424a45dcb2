"""The values of the tables. Every byte that is written to a table is encoded here.

A value is a msgpack array of all fields of its struct. So a released record never gets another field: nodes with older
code would have other tables. A batch is its time and its blob, a bitmap its bytes. Reading returns a new record each
time: after a change, put it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

#: The queue `jobs` in the namespace `default` is `default/jobs` in commands and tables. Neither part contains a slash.
QueueKey = str
#: A key of the tables, or the end of one. For structs with a field named `bytes`.
Key = bytes


class Backoff(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """Delay after a nack that gives none.

    It is `initial_ms` after the first failure. Each further failure multiplies it by `factor_milli / 1000`, up to
    `max_ms`.
    """

    initial_ms: int
    factor_milli: int
    max_ms: int


#: Default of `max_failures` for queues with a dead-letter queue.
MAX_FAILURES = 20


class QueueSettings(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """Settings of a queue. None means no limit. Commands and records contain it, so it never gets another field."""

    lease_ms: int = 30_000
    delay_ms: int = 0
    dedup_window_ms: int = 300_000
    paused: bool = False
    #: Time from its enqueue for which a ready message is kept. After that it is dead-lettered.
    retention_ms: int | None = None
    #: Queue of the same namespace that gets dead letters. None: they are discarded.
    dead_letter_queue: QueueKey | None = None
    #: See `failures_max`. At least 1.
    max_failures: int | None = None
    backoff: Backoff | None = None
    #: Maximum number of live messages, and of their bytes as packed. Enqueues beyond it are refused.
    max_messages: int | None = None
    max_bytes: int | None = None
    #: Maximum number of leased messages for each group key, at least 1. None: group keys have no effect. It can be
    #: added or removed only while the queue is empty.
    max_leased_per_group: int | None = None

    def failures_max(self) -> int | None:
        """Return the number of failures at which a message is dead-lettered."""
        if self.max_failures is None and self.dead_letter_queue is not None:
            return MAX_FAILURES
        return self.max_failures


class Cluster(msgspec.Struct, array_like=True, gc=False):
    """Counters, clocks and version of the whole state machine. There is one such record."""

    last_queue: int = 0
    #: The last lease id, which is also the fence.
    last_lease: int = 0
    queues: int = 0
    #: Index of the last entry that contained a command.
    index: int = 0
    lease_ms: int = 0
    wall_ms: int = 0
    #: Version of the rules, see `commands.VERSION_MAX`.
    version: int = 1
    #: Number of `Incarnate` commands applied.
    incarnation: int = 0
    #: COUNTS and TOTALS of `tallies`, summed over all queues.
    sums: list[int] = []
    topics: int = 0
    schedules: int = 0


class Head(msgspec.Struct, array_like=True, gc=False):
    """The read position in one priority of a queue. Messages in line at `number` or after it were never leased."""

    priority: int
    number: int
    #: First number of the batch that contains `number`. Equal to `number` if the head is not within a batch.
    block: int
    #: Messages in line from the head on.
    unread: int = 0
    #: Messages in the table RETURNED.
    returned: int = 0


class QueueRecord(msgspec.Struct, array_like=True, gc=False):
    key: str
    number: int
    settings: QueueSettings
    created_index: int
    #: Number of the next message, whatever its priority.
    next_number: int = 1
    #: Highest priority first. Only priorities that were ever used.
    heads: list[Head] = []
    ready: int = 0
    leased: int = 0
    delayed: int = 0
    #: Size of the live messages as packed, with attributes and group keys.
    bytes: int = 0
    enqueued: int = 0
    delivered: int = 0
    acked: int = 0
    nacked: int = 0
    released: int = 0
    expired: int = 0
    duplicates: int = 0
    #: Messages moved to the dead-letter queue, and those discarded because there was none.
    dead_lettered: int = 0
    discarded: int = 0
    rejected: int = 0
    #: Wall time at which to look for messages past retention; also a moment in WALL.
    retention_due_ms: int | None = None
    #: The queue's first number. Dedup ids and requests are stored under it; a purge does not change it.
    ids_number: int = 0
    #: Messages that were purged, deleted or replaced.
    removed: int = 0
    #: Messages that a redrive moved to another queue.
    redriven: int = 0
    #: Live messages with a replace key.
    with_replace_key: int = 0
    #: Ready messages that cannot be leased now, because their group key has reached its limit.
    blocked: int = 0
    #: Wall time of the next step that applies a changed `max_leased_per_group`, or None. Group keys from `regrouped` on
    #: are still to be done.
    regroup_due_ms: int | None = None
    regroup_cursor: Key = b""

    def __post_init__(self) -> None:
        """Records from before there were purges do not have `ids_number`."""
        self.ids_number = self.ids_number or self.number

    @property
    def leasable(self) -> int:
        """Number of messages that a lease could take now."""
        return self.ready - self.blocked


class MessageRange(msgspec.Struct, array_like=True, gc=False):
    """Live messages `first` to `first + count - 1` of ONE batch, which are in the same state and have equal counters.

    A piece knows the key and count of its batch and its own size. So a whole batch can be leased again, acked or nacked
    without reading it.
    """

    priority: int
    #: First number of the batch. The batch is in the table ASIDE or BATCH.
    block: int
    in_side_table: bool
    block_count: int
    first: int
    count: int
    bytes: int
    #: Deliveries so far. For a leased piece, the current one is included.
    deliveries: int
    failures: int


class DelayedRange(msgspec.Struct, array_like=True, gc=False):
    #: Wall time.
    due_ms: int
    message_range: MessageRange


class LeaseRecord(msgspec.Struct, array_like=True, gc=False):
    """Bitmaps are little-endian, with bit i for slot i, and without trailing zero bytes."""

    count: int
    #: In the order of the slots. Empty when every slot is settled.
    ranges: list[MessageRange]
    #: (deadline in lease time, its slots), the earliest first; DEADLINE has that one. Every slot is in one of them.
    #: Usually there is one for all slots, with an empty bitmap. Extending only some slots creates more.
    deadlines: list[tuple[int, bytes]]
    #: Slots that the lease no longer holds.
    settled: bytes = b""
    #: The settled slots that this lease acked.
    acked: bytes = b""


class WorkerLeaseRecord(LeaseRecord, array_like=True, gc=False):
    """A lease whose worker is known."""

    #: Name of the worker, or else of its client. Empty when every slot is settled.
    worker: str = ""
    #: Wall time at which the lease began.
    since_ms: int = 0
    #: Wall time at which its worker last extended it, or `since_ms`.
    seen_ms: int = 0


#: A message: the number of its queue, its priority and its number.
MessagePosition = tuple[int, int, int]


encode = msgspec.msgpack.Encoder().encode
decode_cluster = msgspec.msgpack.Decoder(Cluster).decode
decode_queue = msgspec.msgpack.Decoder(QueueRecord).decode
decode_range = msgspec.msgpack.Decoder(MessageRange).decode
decode_delayed = msgspec.msgpack.Decoder(DelayedRange).decode
_decode_lease = msgspec.msgpack.Decoder(LeaseRecord).decode
_decode_worker_lease = msgspec.msgpack.Decoder(WorkerLeaseRecord).decode
decode_int = msgspec.msgpack.Decoder(int).decode

#: Value in tables that need only keys.
EMPTY = b""
#: Value in DELETED: keep the dedup ids and requests that are stored under this number.
KEEP_IDS = b"\1"


def encode_cluster(cluster: Cluster) -> bytes:
    """Leave out later fields while they are empty.

    In a cluster that is being upgraded, nodes with older code must have equal tables. The sums can be computed again.
    """
    if cluster.version == 1 and not cluster.incarnation and not cluster.topics and not cluster.schedules:
        return encode(msgspec.structs.astuple(cluster)[:6])
    return encode(cluster)


#: First byte of an encoded `WorkerLeaseRecord`: an array of that many fields.
_WORKER_LEASE = 0x90 + len(WorkerLeaseRecord.__struct_fields__)


def decode_lease(data: bytes) -> LeaseRecord:
    return _decode_worker_lease(data) if data[0] == _WORKER_LEASE else _decode_lease(data)


decode_bits: Callable[[bytes], int] = partial(int.from_bytes, byteorder="little")


def encode_bits(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def bit_runs(bits: int) -> Iterator[tuple[int, int]]:
    """Yield (first, count) for each run of set bits."""
    base = 0
    while bits:
        zeros = (bits & -bits).bit_length() - 1
        bits >>= zeros
        ones = (~bits & (bits + 1)).bit_length() - 1
        yield base + zeros, ones
        bits >>= ones
        base += zeros + ones


def deadlines(lease: LeaseRecord) -> list[tuple[int, int]]:
    """Return (deadline, slots), the earliest first. Every slot is in one of them."""
    if len(lease.deadlines) == 1:
        return [(lease.deadlines[0][0], (1 << lease.count) - 1)]
    return [(ms, decode_bits(bits)) for ms, bits in lease.deadlines]


def unsettled_slots(lease: LeaseRecord, slots: int = -1) -> Iterator[tuple[int, MessageRange, int]]:
    """Yield (slot, its piece, number of its message) for each of these slots (a bitmap) that the lease holds."""
    remaining = (1 << lease.count) - 1 & slots & ~decode_bits(lease.settled)
    first = 0
    for message_range in lease.ranges:
        for start, count in bit_runs(remaining & ((1 << message_range.count) - 1)):
            for offset in range(start, start + count):
                yield first + offset, message_range, message_range.first + offset
        remaining >>= message_range.count
        first += message_range.count
