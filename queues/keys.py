"""The keys of the tables: one letter for the table, then the parts in scan order.

Integers are big-endian, so that keys sort as numbers. A priority is stored as `9 - priority`, so that the next message
to deliver comes first. The tables of a queue use its number, which is new for each created queue. So the remains of a
deleted queue never mix with a new queue of the same name.

The comment on each table has its parts and its values. Features declare their own tables.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

PRIORITY_MAX = 9
#: Queue numbers are lower.
QUEUE_MAX = (1 << 32) - 1
#: Message numbers are lower.
NUMBER_MAX = (1 << 64) - 1


class _Table(NamedTuple):
    cleanup_order: int | None
    survives_purge: bool


_TABLES: dict[bytes, _Table] = {}


def table(prefix: bytes, *, cleanup_order: int | None = None, survives_purge: bool = False) -> bytes:
    """Declare a table, and return the first byte of its keys.

    removed: the keys begin with the number of a queue. Steps of `expiry` remove what a deleted queue leaves behind in
    the order of these positions, which must be the same on all nodes. of_ids: it is the queue's first number, which a
    purge does not change."""
    if prefix in _TABLES or (
        cleanup_order is not None and cleanup_order in {other.cleanup_order for other in _TABLES.values()}
    ):
        raise TypeError(f"two tables have the letter {prefix!r} or the position {cleanup_order}")
    _TABLES[prefix] = _Table(cleanup_order, survives_purge)
    return prefix


def per_queue_tables(*, with_ids: bool = True) -> list[bytes]:
    """Return the tables whose keys begin with the number of a queue."""
    found = [
        (item.cleanup_order, prefix)
        for prefix, item in _TABLES.items()
        if item.cleanup_order and (with_ids or not item.survives_purge)
    ]
    return [prefix for _, prefix in sorted(found)]


#: (empty) -> Cluster: counters and clocks of the whole state machine
CLUSTER = table(b"a")
#: key -> Name: queue key -> queue number
NAME = table(b"n")
#: queue -> QueueRecord: settings, heads, counters
QUEUE = table(b"q")
#: queue -> (empty): a deleted or purged queue, whose remains are being removed
DELETED = table(b"z")
#: queue priority first -> batch: messages in line, which the head reads
BLOCK = table(b"b", cleanup_order=1)
#: queue priority first -> batch: messages aside, which the head never reads, such as delayed ones
SIDE_BLOCK = table(b"c", cleanup_order=2)
#: queue priority first -> bitmap: messages of the batch that are gone
REMOVED = table(b"g", cleanup_order=3)
REMOVED_END = b"h"
#: queue priority first -> Piece: ready messages that were leased before
RETURNED = table(b"r", cleanup_order=4)
#: queue priority first -> Due: delayed messages
DELAYED = table(b"u", cleanup_order=5)
#: queue priority number -> text: why a message failed last, if its nack said so
REASON = table(b"R", cleanup_order=19)
#: wall_ms record key -> (empty): wall time at which to forget how messages ended, or several requests
CLEANUP_TIMER = table(b"K")
#: queue lease -> LeaseRecord, or WorkerLeaseRecord
LEASE = table(b"l", cleanup_order=6)
#: queue lease // 256 -> bitmap: leases of known workers that hold messages
ACTIVE_LEASE = table(b"L", cleanup_order=7)
#: queue dedup id -> DedupRecord
DEDUP = table(b"i", cleanup_order=8, survives_purge=True)
#: queue -> number: dedup ids of messages with lower numbers are forgotten
DEDUP_FLOOR = table(b"I", cleanup_order=9, survives_purge=True)
#: queue command request id -> RequestRecord; or QUEUE_MAX index number -> SharedRecord
REQUEST = table(b"x", cleanup_order=10, survives_purge=True)
#: lease_ms record key -> (empty): lease time at which a lease expires, or no longer counts for a rate limit
DEADLINE = table(b"d")
#: wall_ms record key -> (empty): wall time at which a delay, dedup id or request expires, a token is removed, a redrive
#: continues, a queue (key in q) is searched for messages past retention, or a changed group limit (key j queue) is
#: applied to more groups
WALL_TIMER = table(b"w")
#: lease_ms key in g -> (empty): lease time at which to rewrite a sparse batch; or a key in g from which on to check all
#: bitmaps
COMPACTION_TIMER = table(b"s")

#: The latest moment that a key can hold. One bit less than 64, so that the moment after it fits too.
MS_MAX = (1 << 63) - 1

_QUEUE_PREFIX = struct.Struct(">cI")
#: Length of a key made by `of_queue`.
QUEUE_PREFIX_BYTES = _QUEUE_PREFIX.size
_POSITION = struct.Struct(">cIBQ")
#: Length of a key made by `place`.
POSITION_KEY_BYTES = _POSITION.size
_LEASE = struct.Struct(">cIQ")
_TIMER = struct.Struct(">cQ")
_REQUESTS = struct.Struct(">cIQQ")
_U32 = struct.Struct(">I")
_pack_position = _POSITION.pack


def name(key: str) -> bytes:
    return NAME + key.encode()


#: Returns the key of a queue's record, from the table and the queue number; or the start of its records, which end at
#: queue number + 1.
queue_prefix: Callable[[bytes, int], bytes] = _QUEUE_PREFIX.pack


def queue_of(key: bytes) -> int:
    """Return the queue number in a key that begins with one."""
    return int(_U32.unpack_from(key, 1)[0])


def position_key(table: bytes, queue: int, priority: int, number: int) -> bytes:
    return _pack_position(table, queue, PRIORITY_MAX - priority, number)


def position_of(key: bytes) -> tuple[int, int]:
    """Return (priority, number) of a key made by `place`."""
    _, _, inverted, number = _POSITION.unpack(key)
    return PRIORITY_MAX - inverted, number


def priority_bounds(table: bytes, queue: int, priority: int) -> tuple[bytes, bytes]:
    """Return the bounds of all places of one priority. The upper bound is exclusive."""
    low = position_key(table, queue, priority, 0)
    return low, low[:-8] + b"\xff" * 9


#: Returns the key of a lease from the queue number and the lease id.
lease: Callable[[int, int], bytes] = partial(_LEASE.pack, LEASE)


def active_lease(queue: int, part: int) -> bytes:
    """Return the key of the bitmap for the lease ids from `part * 256` on."""
    return _LEASE.pack(ACTIVE_LEASE, queue, part)


def lease_of(key: bytes) -> int:
    """Return the lease id in a key made by `lease`, or the part in one made by `holding`."""
    return int(_LEASE.unpack(key)[2])


def dedup(queue: int, dedup_id: str) -> bytes:
    return queue_prefix(DEDUP, queue) + dedup_id.encode()


def request(queue: int, command: int, request_id: str) -> bytes:
    return queue_prefix(REQUEST, queue) + bytes((command,)) + request_id.encode()


def shared_replies(index: int, number: int) -> bytes:
    """Return the key of a record that requests of the entry `index` share. number: of the record in this entry."""
    return _REQUESTS.pack(REQUEST, QUEUE_MAX, index, number)


def queue_and_priority_of(key: bytes) -> tuple[int, int]:
    """Return (queue, priority) of a key made by `place`."""
    _, queue, inverted, _ = _POSITION.unpack(key)
    return queue, PRIORITY_MAX - inverted


def timer_key(table: bytes, ms: int, record: bytes = b"") -> bytes:
    """Return the key in DEADLINE, WALL, KEPT, SPARSE or TICK for the record at key `record`, due at `ms`."""
    return _TIMER.pack(table, ms) + record


def parse_timer_key(key: bytes) -> tuple[int, bytes]:
    """Return (ms, record key) of a key made by `moment`."""
    return int(_TIMER.unpack_from(key)[1]), key[_TIMER.size :]


def after(now_ms: int, ms: int) -> int:
    """Return the moment `ms` after now: never before now, and never later than a key can hold."""
    return min(now_ms + max(ms, 0), MS_MAX)


def earlier(first: bytes | None, second: bytes | None) -> bytes | None:
    """Return the key with the earlier place. Both are made by `place`, in any tables of one queue, or None."""
    return second if first is None or (second is not None and second[1:] < first[1:]) else first
