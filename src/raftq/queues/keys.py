"""The key layout of the state machine's tables: one byte that names the table, then the key's components in scan order.

Integers are big-endian, so that keys sort numerically. A priority is stored as `9 - priority`, so that the next message
to deliver comes first. Per-queue tables use the queue's number, which is new for each created queue. So the leftover
records of a deleted queue never mix with a new queue of the same name.

The comment on each table lists its key components and its value. Features declare their own tables.
"""

import struct
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

PRIORITY_MAX = 9
#: Exclusive upper bound of queue numbers.
QUEUE_MAX = (1 << 32) - 1
#: Exclusive upper bound of the sequence numbers of messages.
NUMBER_MAX = (1 << 64) - 1


class _Table(NamedTuple):
    cleanup_order: int | None
    survives_purge: bool


_TABLES: dict[bytes, _Table] = {}


def table(prefix: bytes, *, cleanup_order: int | None = None, survives_purge: bool = False) -> bytes:
    """Declare a table, and return the first byte of its keys.

    Set `cleanup_order` if the keys begin with a queue number. `Expire` steps remove the leftover records of a deleted
    queue table by table in this order, which must be the same on all nodes. Set `survives_purge` if the keys use the
    queue's original number (`ids_number`), which a purge does not change.
    """
    if prefix in _TABLES or (
        cleanup_order is not None and cleanup_order in {other.cleanup_order for other in _TABLES.values()}
    ):
        raise TypeError(f"two tables have the prefix {prefix!r} or the cleanup order {cleanup_order}")
    _TABLES[prefix] = _Table(cleanup_order, survives_purge)
    return prefix


def per_queue_tables(*, with_ids: bool = True) -> list[bytes]:
    """Return the tables whose keys begin with a queue number, in the order in which a deleted queue is cleaned up.

    Without `with_ids`, leave out the tables that survive a purge, such as dedup ids and cached replies.
    """
    found = [
        (spec.cleanup_order, prefix)
        for prefix, spec in _TABLES.items()
        if spec.cleanup_order and (with_ids or not spec.survives_purge)
    ]
    return [prefix for _, prefix in sorted(found)]


#: Table with a single record, `Cluster`: the counters and clocks of the whole state machine.
CLUSTER = table(b"a")
#: Table: queue key (namespace/name) -> queue number.
NAME = table(b"n")
#: Table: queue number -> QueueRecord, with the queue's settings, read cursors and counters.
QUEUE = table(b"q")
#: Table: queue number -> `records.KEEP_IDS` to keep dedup ids and cached replies, or empty to remove everything. It
#: lists the deleted or purged queues whose leftover records are still being removed.
DELETED = table(b"z")
#: Table: (queue, priority, first sequence number) -> block, a record of many messages. Leases read these blocks in
#: order, from the read cursor (`records.Head`) of each priority.
BLOCK = table(b"b", cleanup_order=1)
#: Table: (queue, priority, first sequence number) -> block of messages that leases must not reach by reading the table
#: BLOCK in order, such as delayed messages.
SIDE_BLOCK = table(b"c", cleanup_order=2)
#: Table: (queue, priority, first sequence number) -> bitmap of the block's removed messages.
REMOVED = table(b"g", cleanup_order=3)
REMOVED_END = b"h"
#: Table: (queue, priority, first sequence number) -> MessageRange of messages that are ready again after a lease or a
#: delay.
RETURNED = table(b"r", cleanup_order=4)
#: Table: (queue, priority, first sequence number) -> DelayedRange of delayed messages.
DELAYED = table(b"u", cleanup_order=5)
#: Table: (queue, priority, sequence number) -> the reason given with the message's last nack.
REASON = table(b"R", cleanup_order=19)
#: Timer table: (wall time, record key) -> empty. At that time the record is deleted. It is either the retained outcome
#: of a message, or a record that holds the cached replies of several requests.
CLEANUP_TIMER = table(b"K")
#: Table: (queue, lease id) -> LeaseRecord or WorkerLeaseRecord.
LEASE = table(b"l", cleanup_order=6)
#: Table: (queue, lease id // 256) -> bitmap of the leases that name a worker and still hold messages.
ACTIVE_LEASE = table(b"L", cleanup_order=7)
#: Table: (queue, dedup id) -> DedupRecord.
DEDUP = table(b"i", cleanup_order=8, survives_purge=True)
#: Table: queue -> sequence number. The dedup ids of messages with lower numbers were invalidated by a purge.
DEDUP_FLOOR = table(b"I", cleanup_order=9, survives_purge=True)
#: Table of the replies that are cached for retried requests. It has two kinds of records:
#: - (queue, command tag, request id) -> CachedReply, for one request.
#: - (QUEUE_MAX, log index, counter) -> SharedReplies, for several requests of one log entry.
REQUEST = table(b"x", cleanup_order=10, survives_purge=True)
#: Timer table: (time on the monotonic lease clock, record key) -> empty. At that time, a lease expires, or stops
#: counting against a rate limit.
DEADLINE = table(b"d")
#: Timer table: (wall time, record key) -> empty. At that time, for example, a delay, dedup id or cached reply expires,
#: a token is removed, a redrive continues, a queue (key in QUEUE) is searched for messages past retention, or a changed
#: group limit (key in GROUP) is applied to more groups.
WALL_TIMER = table(b"w")
#: Timer table: (time on the monotonic lease clock, key in REMOVED) -> empty. At that time, the block is rewritten
#: without its removed messages. If the second component is not a complete REMOVED key, it is the cursor of a scan that
#: checks all blocks from there on.
COMPACTION_TIMER = table(b"s")

#: The latest due time of a timer. It has only 63 bits, so that MS_MAX + 1, the exclusive end of a scan, still fits into
#: the 64 bits of a key.
MS_MAX = (1 << 63) - 1

_QUEUE_PREFIX = struct.Struct(">cI")
#: Length of a key made by `queue_prefix`.
QUEUE_PREFIX_BYTES = _QUEUE_PREFIX.size
_POSITION = struct.Struct(">cIBQ")
#: Length of a key made by `position_key`.
POSITION_KEY_BYTES = _POSITION.size
_LEASE = struct.Struct(">cIQ")
_TIMER = struct.Struct(">cQ")
_REQUEST = struct.Struct(">cIB")
_REQUESTS = struct.Struct(">cIQQ")
_U32 = struct.Struct(">I")
_pack_position = _POSITION.pack


def name(key: str) -> bytes:
    return NAME + key.encode()


#: Returns the key for (table, queue number). It is also the prefix of all of the queue's records in that table, which
#: end before the prefix of queue number + 1.
queue_prefix: Callable[[bytes, int], bytes] = _QUEUE_PREFIX.pack


def queue_of(key: bytes) -> int:
    """Return the queue number of a key in a per-queue table."""
    number: int = _U32.unpack_from(key, 1)[0]
    return number


def has_queue(key: bytes) -> bool:
    """Return whether the key begins with a queue number."""
    return key[:1] == QUEUE or _TABLES[key[:1]].cleanup_order is not None


def position_key(table: bytes, queue: int, priority: int, number: int) -> bytes:
    return _pack_position(table, queue, PRIORITY_MAX - priority, number)


def position_of(key: bytes) -> tuple[int, int]:
    """Return (priority, sequence number) of a key made by `position_key`."""
    _, _, inverted, number = _POSITION.unpack(key)
    return PRIORITY_MAX - inverted, number


def priority_bounds(table: bytes, queue: int, priority: int) -> tuple[bytes, bytes]:
    """Return the (inclusive, exclusive) bounds of all position keys of one priority."""
    low = position_key(table, queue, priority, 0)
    return low, low[:-8] + b"\xff" * 9


#: Returns the key of a lease from the queue number and the lease id.
lease: Callable[[int, int], bytes] = partial(_LEASE.pack, LEASE)


def active_lease(queue: int, part: int) -> bytes:
    """Return the key of the active-lease bitmap for the 256 lease ids from `part * 256` on."""
    return _LEASE.pack(ACTIVE_LEASE, queue, part)


def lease_of(key: bytes) -> int:
    """Return the lease id in a key made by `lease`, or the bitmap index in a key made by `active_lease`."""
    return int(_LEASE.unpack(key)[2])


def dedup(queue: int, dedup_id: str) -> bytes:
    return queue_prefix(DEDUP, queue) + dedup_id.encode()


def request(queue: int, command: int, request_id: str) -> bytes:
    return _REQUEST.pack(REQUEST, queue, command) + request_id.encode()


def shared_replies(index: int, number: int) -> bytes:
    """Return the key of a record that holds the cached replies to several requests of the log entry `index`.

    An entry can have several such records, and `number` tells them apart.
    """
    return _REQUESTS.pack(REQUEST, QUEUE_MAX, index, number)


def queue_and_priority_of(key: bytes) -> tuple[int, int]:
    """Return (queue number, priority) of a key made by `position_key`."""
    _, queue, inverted, _ = _POSITION.unpack(key)
    return queue, PRIORITY_MAX - inverted


def timer_key(table: bytes, ms: int, record: bytes = b"") -> bytes:
    """Return the key in a timer table for the record at key `record`, due at `ms`."""
    return _TIMER.pack(table, ms) + record


def timer_record(key: bytes) -> bytes:
    """Return the record key of a key made by `timer_key`."""
    return key[_TIMER.size :]


def parse_timer_key(key: bytes) -> tuple[int, bytes]:
    """Return (due time, record key) of a key made by `timer_key`."""
    return _TIMER.unpack_from(key)[1], key[_TIMER.size :]


def after(now_ms: int, ms: int) -> int:
    """Return the time `ms` after `now_ms`, clamped so that it is not in the past and fits into a timer key."""
    due_ms = now_ms + ms if ms > 0 else now_ms
    return min(MS_MAX, due_ms)


def earlier(first: bytes | None, second: bytes | None) -> bytes | None:
    """Return the key with the earlier position.

    Each key is None, or was made by `position_key` in any table of the same queue.
    """
    return second if first is None or (second is not None and second[1:] < first[1:]) else first
