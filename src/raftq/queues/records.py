"""The record types that the core stores in its tables, and their encoders and decoders.

A record is a msgpack array of all fields of its struct. So a released record never gets another field: nodes with older
code would write different bytes. A block is stored as its enqueue time and its blob, and a bitmap as its bytes. Each
read decodes a new object, so write a record back after changing it.
"""

from collections.abc import Iterator

import msgspec

#: The queue `jobs` in the namespace `default` is `default/jobs` in commands and tables. Neither part contains a slash.
QueueKey = str
#: A table key, or a suffix of one. This alias is needed in structs where a field named `bytes` shadows the type.
Key = bytes


class Backoff(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """Exponential backoff: the retry delay after a nack that specifies no delay.

    The delay is `initial_ms` after the first failure. Each further failure multiplies it by `factor_milli / 1000`, up
    to `max_ms`.
    """

    initial_ms: int
    factor_milli: int
    max_ms: int


#: Default of `max_failures` for queues with a dead-letter queue.
MAX_FAILURES = 20


class QueueSettings(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """Settings of a queue. None means no limit.

    Released commands and records contain this struct, so it can never get another field.
    """

    lease_ms: int = 30_000
    delay_ms: int = 0
    dedup_window_ms: int = 300_000
    paused: bool = False
    #: Maximum age of a ready message (see `message_age`). An older message is dead-lettered.
    retention_ms: int | None = None
    #: Queue of the same namespace that receives dead letters. For None, see `retries`.
    dead_letter_queue: QueueKey | None = None
    #: Number of failures at which a message is dead-lettered, at least 1. See `failures_max` for the default.
    max_failures: int | None = None
    backoff: Backoff | None = None
    #: Maximum number of live messages, and their maximum packed size. Enqueues beyond these limits are refused.
    max_messages: int | None = None
    max_bytes: int | None = None
    #: Maximum number of leased messages for each group key, at least 1. None: groups are not limited. The limit can be
    #: added while no message is leased, and removed only while the queue is empty.
    max_leased_per_group: int | None = None

    def failures_max(self) -> int | None:
        """Return the number of failures at which a message is dead-lettered."""
        if self.max_failures is None and self.dead_letter_queue is not None:
            return MAX_FAILURES
        return self.max_failures


class Cluster(msgspec.Struct, array_like=True, gc=False):
    """Counters, clocks and version of the whole state machine. There is one such record."""

    last_queue: int = 0
    #: The highest lease id issued so far. Lease ids also serve as fencing tokens.
    last_lease: int = 0
    queues: int = 0
    #: Index of the last log entry that contained a command.
    index: int = 0
    lease_ms: int = 0
    wall_ms: int = 0
    #: The machine version, which selects the rules that apply. See `versions`.
    version: int = 1
    #: Number of `Incarnate` commands applied. There is one after each restore from backup or forced recovery.
    incarnation: int = 0
    #: The values of `counters.COUNTS` and `counters.TOTALS`, summed over all queues.
    sums: list[int] = []
    topics: int = 0
    schedules: int = 0


class Head(msgspec.Struct, array_like=True, gc=False):
    """The read cursor in one priority of a queue.

    The messages in the table BLOCK from sequence number `number` on were never leased.
    """

    priority: int
    number: int
    #: First sequence number of the block (a record of many messages) that contains the message `number`. Equal to
    #: `number` if the cursor is not inside a block.
    block: int
    #: Number of never-delivered messages of this priority in the table BLOCK, from `number` on.
    unread: int = 0
    #: Number of messages of this priority that are ready again after a lease or a delay (table RETURNED).
    returned: int = 0


class QueueRecord(msgspec.Struct, array_like=True, gc=False):
    key: str
    number: int
    settings: QueueSettings
    created_index: int
    #: Sequence number of the next message to be enqueued. All priorities share this counter.
    next_number: int = 1
    #: The read cursor of each priority that was ever used, the highest priority first.
    heads: list[Head] = []
    ready: int = 0
    leased: int = 0
    delayed: int = 0
    #: Total packed size of the live messages, including attributes and group keys.
    bytes: int = 0
    enqueued: int = 0
    delivered: int = 0
    acked: int = 0
    nacked: int = 0
    released: int = 0
    expired: int = 0
    duplicates: int = 0
    #: Number of messages moved to the dead-letter queue, and number discarded because the queue has no dead-letter
    #: queue.
    dead_lettered: int = 0
    discarded: int = 0
    rejected: int = 0
    #: Wall time of the next search for messages past retention. The queue has a timer in WALL_TIMER at this time.
    retention_due_ms: int | None = None
    #: The internal number that the queue got at its creation. A purge changes `number`, but not this one. Dedup ids and
    #: cached replies are stored under it, so that they survive a purge.
    ids_number: int = 0
    #: Number of messages that were purged, deleted or replaced.
    removed: int = 0
    #: Number of messages that a redrive moved to another queue.
    redriven: int = 0
    #: Number of live messages that have a replace key.
    with_replace_key: int = 0
    #: Number of ready messages that cannot be leased now, because their group has reached its limit.
    blocked: int = 0
    #: A changed `max_leased_per_group` is applied to a few groups at a time. These fields hold the wall time at which
    #: that work continues (None if there is none), and the key of the first group that is not updated yet.
    regroup_due_ms: int | None = None
    regroup_cursor: Key = b""

    def __post_init__(self) -> None:
        """Default `ids_number` to the queue's number: records written before purges existed lack the field."""
        self.ids_number = self.ids_number or self.number

    @property
    def leasable(self) -> int:
        """Number of messages that a lease could take now."""
        return self.ready - self.blocked


class MessageRange(msgspec.Struct, array_like=True, gc=False):
    """Live messages with the sequence numbers `first` to `first + count - 1`, all stored in ONE record (a block).

    They are in the same state, and have equal delivery and failure counts. The range also stores the key and message
    count of its block, and its own size in bytes. So a whole block can be leased again, acked or nacked without reading
    it.
    """

    priority: int
    #: First sequence number of the block that contains the range. The block is in SIDE_BLOCK if `in_side_table` is set,
    #: else in BLOCK.
    block: int
    in_side_table: bool
    block_count: int
    first: int
    count: int
    bytes: int
    #: Number of deliveries so far. For a leased range, this includes the current delivery.
    deliveries: int
    failures: int


class DelayedRange(msgspec.Struct, array_like=True, gc=False):
    #: Wall time at which the delayed messages become ready.
    due_ms: int
    message_range: MessageRange


class LeaseRecord(msgspec.Struct, array_like=True, gc=False):
    """A stored lease of `count` messages. The index of a message in the lease is its slot.

    The bitmaps are little-endian, with bit i for slot i, and without trailing zero bytes.
    """

    count: int
    #: The leased messages in delivery order. Empty once the lease holds none of them any more.
    ranges: list[MessageRange]
    #: (deadline on the monotonic lease clock, bitmap of the messages that expire then), the earliest first. Only the
    #: earliest has a timer in DEADLINE. Each message belongs to exactly one deadline. Usually there is a single
    #: deadline, whose empty bitmap stands for all messages. Extending only some messages creates more.
    deadlines: list[tuple[int, bytes]]
    #: Bitmap of the messages that the lease no longer holds. Bit i stands for its i-th message.
    settled: bytes = b""
    #: Bitmap of the messages that were acked: a subset of `settled`.
    acked: bytes = b""


class WorkerLeaseRecord(LeaseRecord, array_like=True, gc=False):
    """A stored lease that also records its worker."""

    #: Name of the worker, or of the client if it named no worker. Empty once the lease holds no message any more.
    worker: str = ""
    #: Wall time at which the lease began.
    since_ms: int = 0
    #: Wall time at which the worker last extended the lease, or `since_ms` if it never did.
    seen_ms: int = 0


#: Identifies a message: (queue number, priority, sequence number).
MessagePosition = tuple[int, int, int]


encode = msgspec.msgpack.Encoder().encode
decode_cluster = msgspec.msgpack.Decoder(Cluster).decode
decode_queue = msgspec.msgpack.Decoder(QueueRecord).decode
decode_range = msgspec.msgpack.Decoder(MessageRange).decode
decode_delayed = msgspec.msgpack.Decoder(DelayedRange).decode
_decode_lease = msgspec.msgpack.Decoder(LeaseRecord).decode
_decode_worker_lease = msgspec.msgpack.Decoder(WorkerLeaseRecord).decode
decode_int = msgspec.msgpack.Decoder(int).decode

#: The value of records in tables that need only keys.
EMPTY = b""
#: Value in the table DELETED that tells the cleanup to keep the dedup ids and cached replies stored under this queue
#: number.
KEEP_IDS = b"\1"


def encode_cluster(cluster: Cluster) -> bytes:
    """Encode the cluster record. Fields that the first release lacks are omitted for as long as they are unused.

    During an upgrade, this node must write the same bytes as nodes with older code. `sums` is omitted with them, and is
    recomputed from the queues at startup.
    """
    if cluster.version == 1 and not cluster.incarnation and not cluster.topics and not cluster.schedules:
        return encode(msgspec.structs.astuple(cluster)[:6])
    return encode(cluster)


#: First byte of an encoded `WorkerLeaseRecord`: the msgpack header of an array with its number of fields.
_WORKER_LEASE = 0x90 + len(WorkerLeaseRecord.__struct_fields__)


def decode_lease(data: bytes) -> LeaseRecord:
    return _decode_worker_lease(data) if data[0] == _WORKER_LEASE else _decode_lease(data)


def decode_bits(data: bytes) -> int:
    return int.from_bytes(data, "little") if data else 0


def encode_bits(bits: int) -> bytes:
    if bits == 1:  # a lease of one message
        return b"\1"
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def bit_runs(bits: int) -> Iterator[tuple[int, int]]:
    """Yield (index of the first bit, length) for each run of set bits."""
    base = 0
    while bits:
        zeros = (bits & -bits).bit_length() - 1
        bits >>= zeros
        ones = (~bits & (bits + 1)).bit_length() - 1
        yield base + zeros, ones
        bits >>= ones
        base += zeros + ones


def deadlines(lease: LeaseRecord) -> list[tuple[int, int]]:
    """Return (deadline, bitmap of the messages that expire then) for each deadline of the lease, the earliest first.

    Bit i stands for the lease's i-th message. Each message belongs to exactly one deadline.
    """
    if len(lease.deadlines) == 1:
        return [(lease.deadlines[0][0], (1 << lease.count) - 1)]
    return [(ms, decode_bits(bits)) for ms, bits in lease.deadlines]


def unsettled_slots(lease: LeaseRecord, slots: int = -1) -> Iterator[tuple[int, MessageRange, int]]:
    """Yield (index in the lease, its `MessageRange`, sequence number) for each message that the lease still holds.

    `slots` is a bitmap of the indexes to consider. The default, -1, has all bits set.
    """
    remaining = (1 << lease.count) - 1 & slots & ~decode_bits(lease.settled)
    first = 0
    for message_range in lease.ranges:
        for start, count in bit_runs(remaining & ((1 << message_range.count) - 1)):
            for offset in range(start, start + count):
                yield first + offset, message_range, message_range.first + offset
        remaining >>= message_range.count
        first += message_range.count


class SentLog(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The log of one attempt, in a `KeepLogs` command."""

    position: MessagePosition
    delivery: int
    #: How long before the command the attempt began.
    age_ms: int
    text: str
