"""Stores messages in blocks: one record holds many messages, and is written once.

Owns the tables BLOCK, SIDE_BLOCK, OUTLINE, REMOVED and COMPACTION_TIMER. When a message is removed, its bit is set in
the block's bitmap. Setting the last bit deletes the block and the bitmap. This module does not know which messages are
ready, delayed or leased.

Compaction, from machine version 2 on: a block with less than a quarter of its messages left is rewritten without the
bytes of the removed messages, and again at a sixteenth, and so on. So a block is at most about four times the size of
its live messages, and is rewritten only a few times. Its key, its count and the offsets of its messages stay the same,
so references to it stay valid. Most blocks are sparse only shortly before they are deleted. So the removal that makes a
block sparse only sets a timer, and an `Expire` step compacts the block if it still exists then.

A *sweep*, from `versions.SWEEPS` on, compacts every block that has removed messages, sparse or not. Otherwise a deleted
message would be in each new backup for as long as its neighbours wait. A removal schedules one sweep for the cluster,
by wall time. A swept block's bitmap ends with a zero byte, so later sweeps need not read the block.

A large message has a block of its own. Most commands need only the block's *outline*: the bytes before the body, with
the size, the enqueue time and the group key. So a `LargeBlock` holds only the outline, and reads the body on demand.
From `versions.OUTLINES` on, the outline is also stored as a record, because a checksum cannot verify part of a record.

Small enqueues of one log entry are buffered in memory and coalesced into one block. Bitmaps are buffered too, because
they would otherwise be written repeatedly. Both are flushed at the end of the entry, or earlier if another command
needs the queue.
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import merge
from itertools import chain, islice, product
from typing import override

import msgspec

from raftq.queues import keys, message_format, versions
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import Cluster, Head, MessagePosition, MessageRange, decode_bits, encode_bits
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables

#: Table: (queue, priority, sequence number, table of the block) -> the block's value up to the body of its message.
OUTLINE = keys.table(b"\xca", cleanup_order=202)

#: A block with a single message of more than this size gets a record in OUTLINE.
OUTLINED_BYTES = 32 * 1024
#: A larger enqueue gets a block of its own: coalescing it with others would cost more than the record that it saves.
COALESCE_BYTES_MAX = 4096
#: Delay before a sparse block (a record whose messages are mostly removed) is compacted. The due time is rounded down
#: to a whole second, so that timers set for one block within that second become a single timer.
COMPACTION_DELAY_MS = 10_000
#: Sweeps begin at multiples of this interval. It is half of the day that the manual promises, which leaves them time.
SWEEP_INTERVAL_MS = 12 * 3_600_000
#: The due times in COMPACTION_TIMER of the running sweep, of the next one, and of the sweep after the upgrade to
#: `versions.SWEEPS`. That one reads all blocks, because the bitmaps of older versions may end with a zero byte anyway.
_RUNNING_SWEEP_MS = 0
_NEXT_SWEEP_MS = 1
UPGRADE_SWEEP_MS = 2
#: One `Expire` command has a limited work budget, in which removing a record costs 1 unit. Compacting this many bytes
#: also costs 1 unit.
COMPACTION_BYTES_PER_UNIT = 1024
#: Maximum total size of the cache of decoded blocks. The cache serves the blocks that are being leased.
_CACHE_BYTES_MAX = 2 * 1024 * 1024
#: The same for the bodies of large messages. It is enough for one lease, which then reads each body once.
_BODIES_BYTES_MAX = 10 * 1024 * 1024
#: Approximate memory of a cached `LargeBlock`, without its outline.
_OBJECT_SIZE = 512
#: Blocks larger than this are slow to read, so their `BlockStats` are cached, for at most `_STATS_CACHE_MAX` blocks.
_LARGE_BYTES = 64 * 1024
_STATS_CACHE_MAX = 4096


_BLOCK_HEADER = struct.Struct("<QI")
#: The header of a block with one message, and that message's end offset.
_SINGLE_HEADER = struct.Struct("<QII")


#: Offset of the packed messages in a stored block, after the enqueue time.
BLOB_OFFSET = 8


_U64 = struct.Struct("<Q")


def encode_block(enqueued_at_ms: int, blob: bytes) -> bytes:
    return _U64.pack(enqueued_at_ms) + blob


class Block:
    """An immutable stored block of messages, decoded lazily. Its sizes count plain bytes."""

    __slots__ = (
        "_end_offsets",
        "_groups",
        "_has_compressed",
        "_plain_ends",
        "bytes",
        "count",
        "enqueued_at_ms",
        "value",
    )

    def __init__(self, value: bytes) -> None:
        self.value = value
        self.enqueued_at_ms: int
        self.count: int
        self.enqueued_at_ms, self.count = _BLOCK_HEADER.unpack_from(value)
        self._end_offsets: array[int] | None = None
        self._plain_ends: array[int] | None = None
        self._groups: list[bytes] | None = None
        self._has_compressed = message_format.has_compressed(value, BLOB_OFFSET)
        if self._has_compressed:
            self.bytes = self._decode_plain_ends()[-1]
        else:
            self.bytes = len(value) - BLOB_OFFSET - 4 - 4 * self.count

    def _decode_end_offsets(self) -> array[int]:
        """Return the byte offset at which each stored message ends."""
        self._end_offsets = message_format.end_offsets(self.value, BLOB_OFFSET)
        return self._end_offsets

    def _decode_plain_ends(self) -> array[int]:
        """Return the byte offset at which each message would end without compression."""
        if self._has_compressed:
            self._plain_ends = message_format.end_offsets(self.value, BLOB_OFFSET, plain=True)
        else:
            self._plain_ends = self._end_offsets or self._decode_end_offsets()
        return self._plain_ends

    def size(self, start: int, count: int) -> int:
        """Return the total size of `count` messages, starting at index `start` of the block."""
        if count == self.count:
            return self.bytes
        end_offsets = self._plain_ends or self._decode_plain_ends()
        return end_offsets[start + count - 1] - (end_offsets[start - 1] if start else 0)

    def sizes(self, start: int, count: int) -> Iterator[int]:
        """Yield the size of each of `count` messages, starting at index `start`, without holding the block."""
        ends = self._plain_ends or self._decode_plain_ends()
        return (ends[offset] - (ends[offset - 1] if offset else 0) for offset in range(start, start + count))

    def count_fitting(self, start: int, count: int, bytes_max: int) -> int:
        """Return how many of `count` messages, starting at index `start`, fit into `bytes_max`."""
        end_offsets = self._plain_ends or self._decode_plain_ends()
        limit = bytes_max + (end_offsets[start - 1] if start else 0)
        return bisect_right(end_offsets, limit, start, start + count) - start

    def messages(self, start: int, count: int) -> list[bytes]:
        """Return `count` packed messages, starting at index `start` of the block."""
        end_offsets = self._end_offsets or self._decode_end_offsets()
        value = self.value
        first = BLOB_OFFSET + 4 + 4 * self.count
        begin = first + (end_offsets[start - 1] if start else 0)
        found = []
        for end in end_offsets[start : start + count]:
            found.append(value[begin : first + end])
            begin = first + end
        return found

    def headers(self, start: int, count: int) -> list[bytes]:
        """Like `messages`, for callers that need no body: the bodies may be missing."""
        return self.messages(start, count)

    def loaded(self) -> Block:
        """Return this block in a form that can still be read after its record is deleted."""
        return self

    def memory_bytes(self) -> int:
        return len(self.value)

    def value_bytes(self) -> int:
        """Return the size that `value` has without compression."""
        return BLOB_OFFSET + 4 + 4 * self.count + self.bytes

    def part(self, start: int, count: int) -> bytes:
        """Return the value of a block with only `count` messages, starting at index `start` of this block."""
        if self._has_compressed:
            return encode_block(self.enqueued_at_ms, message_format.pack(self.messages(start, count)))
        end_offsets = self._end_offsets or self._decode_end_offsets()
        first = BLOB_OFFSET + 4 + 4 * self.count
        begin = end_offsets[start - 1] if start else 0
        data = self.value[first + begin : first + end_offsets[start + count - 1]]
        if count == 1:
            return _SINGLE_HEADER.pack(self.enqueued_at_ms, 1, len(data)) + data
        # One subtraction of long integers lowers all end offsets. None is below `begin`, so none borrows from the next.
        ends = self.value[BLOB_OFFSET + 4 + 4 * start : BLOB_OFFSET + 4 + 4 * (start + count)]
        lowered = int.from_bytes(ends, "little") - int.from_bytes(begin.to_bytes(4, "little") * count, "little")
        return _BLOCK_HEADER.pack(self.enqueued_at_ms, count) + lowered.to_bytes(4 * count, "little") + data

    def group(self, offset: int) -> bytes:
        """Return the group key of the message at index `offset` of the block."""
        end_offsets = self._end_offsets or self._decode_end_offsets()
        return message_format.group_of(
            self.value, BLOB_OFFSET + 4 + 4 * self.count + (end_offsets[offset - 1] if offset else 0)
        )

    def groups(self) -> list[bytes]:
        """Return the group key of each message."""
        if self._groups is None:
            value = self.value[BLOB_OFFSET + 4 + 4 * self.count :]
            end_offsets = self._end_offsets or self._decode_end_offsets()
            bounds = zip([0, *end_offsets], end_offsets, strict=False)
            self._groups = [
                value[offset + 4 : offset + 4 + value[offset + 1]] if offset < end else b"" for offset, end in bounds
            ]
        return self._groups


class LargeBlock(Block):
    """A block with one large message. Each use of `value` reads the block's record, which must still exist."""

    __slots__ = ("_header", "_read")

    def __init__(self, outline: bytes, read: Callable[[], bytes]) -> None:
        self.enqueued_at_ms, self.count, self.bytes = _SINGLE_HEADER.unpack_from(outline)
        self._header = outline[_SINGLE_HEADER.size :]
        self._read = read
        self._end_offsets = None
        self._plain_ends = array("I", [self.bytes])
        self._groups = [message_format.group_of(self._header)]

    @property
    def value(self) -> bytes:  # type: ignore[override]
        return self._read()

    @override
    def headers(self, start: int, count: int) -> list[bytes]:
        return [self._header][start : start + count]

    @override
    def part(self, start: int, count: int) -> bytes:
        return self.loaded().part(start, count)

    @override
    def loaded(self) -> Block:
        return Block(self.value)

    @override
    def memory_bytes(self) -> int:
        return _OBJECT_SIZE + len(self._header)

    @override
    def group(self, offset: int) -> bytes:
        return self.groups()[offset]


def outline_of(value: bytes) -> bytes | None:
    """Return the outline of a stored block, or None unless it consists of one large message.

    Compression does not change an outline.
    """
    enqueued_at_ms, count = _BLOCK_HEADER.unpack_from(value)
    if count != 1:
        return None
    size = BLOB_OFFSET + message_format.plain_blob_size(value, BLOB_OFFSET) - _SINGLE_HEADER.size
    if size <= OUTLINED_BYTES:
        return None
    return _SINGLE_HEADER.pack(enqueued_at_ms, 1, size) + message_format.plain_header(value, _SINGLE_HEADER.size)


def outline_key(block_key: bytes) -> bytes:
    return OUTLINE + block_key[1:] + block_key[:1]


class _OpenBlock:
    """A block that is still being filled: it buffers small enqueues of one log entry, queue and priority, with
    consecutive sequence numbers.
    """

    __slots__ = ("blobs", "bytes", "enqueued_at_ms", "first", "next", "priority")

    def __init__(self, priority: int, first: int, enqueued_at_ms: int) -> None:
        self.priority = priority
        self.first = self.next = first
        self.enqueued_at_ms = enqueued_at_ms
        self.blobs: list[bytes] = []
        #: Upper bound for the size of the blobs once they are joined.
        self.bytes = 0


class BlockStats(msgspec.Struct, gc=False, frozen=True):
    """The message count, size and enqueue time of a block, without its messages."""

    count: int
    bytes: int
    enqueued_at_ms: int


def _first_number(key: bytes) -> int:
    """Return the sequence number of the first message of the block at this key."""
    return keys.position_of(key)[1]


def sparseness(count: int, live: int) -> int:
    """Return how sparse a block is: 0 if at least a quarter of its messages are live, 1 for at least a sixteenth, 2 for
    at least a 64th, and so on.
    """
    return (((count - 1) // live | 1).bit_length() - 1) // 2


class BlockStore:
    def __init__(
        self, txn: Tables, cluster: Cluster, compaction_timers: TimerIndex, cleanup_timers: TimerIndex
    ) -> None:
        self._txn = txn
        self._cluster = cluster
        self._compaction_timers = compaction_timers
        self._cleanup_timers = cleanup_timers
        #: The due time of the latest sweep that this object has scheduled. It only avoids writing that timer again.
        self._sweep_ms = 0
        #: Queue number -> the queue's block that is still buffered in memory.
        self.open: dict[int, _OpenBlock] = {}
        #: Buffered bitmaps of removed messages: the block's position -> (current bits, number of messages in the block,
        #: bits as stored).
        self._dirty_bitmaps: dict[MessagePosition, tuple[int, int, int]] = {}
        #: The arguments and the result of the latest `at`. Consecutive leases and acks mostly need the same block.
        self._last_place: tuple[bool, int, int, int] | None = None
        self._last_block: Block | None = None
        self._cache: dict[bytes, Block] = {}
        self._cache_bytes = 0
        #: The values of the `LargeBlock`s that were read last, the oldest first, and their total size.
        self._bodies: dict[bytes, bytes] = {}
        self._bodies_bytes = 0
        #: Total plain size of the blocks read from the tables so far.
        self.read_bytes = 0
        #: Cached stats of large blocks, by key.
        self._stats_cache: dict[bytes, BlockStats] = {}

    def append(
        self, queue: int, priority: int, first: int, count: int, blob: bytes, size: int, enqueued_at_ms: int
    ) -> None:
        """Append new ready messages to the table BLOCK, which leases read in order for each priority.

        `size` is the blob's plain size. Small enqueues are coalesced with the preceding messages.
        """
        if size > COALESCE_BYTES_MAX:
            self.store(keys.BLOCK, queue, priority, first, blob, size, enqueued_at_ms)
            return
        block = self.open.get(queue)
        if (
            block is None
            or block.priority != priority
            or block.next != first
            or block.bytes + size > message_format.BLOB_BYTES_MAX
        ):
            self.close(queue)
            block = self.open[queue] = _OpenBlock(priority, first, enqueued_at_ms)
        block.blobs.append(blob)
        block.bytes += size
        block.next = first + count

    def store(
        self, table: bytes, queue: int, priority: int, first: int, blob: bytes, size: int, enqueued_at_ms: int
    ) -> None:
        """Write a block. `size` is at least the blob's plain size."""
        key = keys.position_key(table, queue, priority, first)
        value = encode_block(enqueued_at_ms, blob)
        self._txn.put(key, value)
        if size > OUTLINED_BYTES and self._cluster.version >= versions.OUTLINES and (outline := outline_of(value)):
            self._txn.put(outline_key(key), outline)
        elif len(value) > _LARGE_BYTES:
            self._compute_stats(key, Block(value))

    def _compute_stats(self, key: bytes, block: Block) -> BlockStats:
        found = BlockStats(block.count, block.bytes, block.enqueued_at_ms)
        if block.bytes > _LARGE_BYTES:
            if len(self._stats_cache) >= _STATS_CACHE_MAX:
                self._stats_cache.clear()
            self._stats_cache[key] = found
        return found

    def is_buffered(self, queue: int, priority: int, number: int) -> bool:
        """Return whether the message is in the queue's buffered block, where `find_live` does not look."""
        block = self.open.get(queue)
        return block is not None and block.priority == priority and block.first <= number < block.next

    def close(self, queue: int) -> None:
        """Write the queue's buffered block to the tables, if there is one."""
        block = self.open.pop(queue, None)
        if block is not None:
            blob = message_format.join(block.blobs)
            self.store(keys.BLOCK, queue, block.priority, block.first, blob, block.bytes, block.enqueued_at_ms)

    def flush(self) -> None:
        """Write all buffered blocks and bitmaps to the tables."""
        for queue in list(self.open):
            self.close(queue)
        if not self._dirty_bitmaps:
            return
        version = self._cluster.version
        for position, (bits, count, before) in self._dirty_bitmaps.items():
            key = keys.position_key(keys.REMOVED, *position)
            length = bits.bit_length() if version >= versions.SWEEPS else count
            self._txn.put(key, bits.to_bytes((length + 7) // 8, "little"))
            if version >= versions.COMPACTION and bits.bit_count() * 4 > count * 3:
                self._schedule_compaction(key, bits, count, before)
        self._dirty_bitmaps.clear()
        if self._sweep_ms <= (now_ms := self._cluster.wall_ms) and version >= versions.SWEEPS:
            self._sweep_ms = keys.after(now_ms - now_ms % SWEEP_INTERVAL_MS, SWEEP_INTERVAL_MS)
            self._cleanup_timers.add(self._sweep_ms, keys.REMOVED)

    def _schedule_compaction(self, key: bytes, bits: int, count: int, before: int) -> None:
        """Set a timer to compact the block, if the newly removed messages have made it sparse, or sparser."""
        if sparseness(count, count - bits.bit_count()) > sparseness(count, count - before.bit_count()):
            self._compaction_timers.add(keys.after(self._cluster.lease_ms, COMPACTION_DELAY_MS) // 1000 * 1000, key)

    def sizes_from_head(self, queue: int, head: Head) -> Iterator[tuple[int, int, int]]:
        """Yield (first sequence number, message count, bytes) for the never-delivered messages of each stored block.

        The scan starts at `head`, the read cursor of one priority. A large block after the first is read only once,
        because its stats are cached.
        """
        low = keys.position_key(keys.BLOCK, queue, head.priority, head.block)
        for key in self._txn.keys(low, keys.priority_bounds(keys.BLOCK, queue, head.priority)[1]):
            first = keys.position_of(key)[1]
            block = self.stats(key)
            gone = max(head.number - first, 0)
            if count := max(block.count - gone, 0):
                yield first + gone, count, self.get(key).size(gone, count) if gone else block.bytes

    def blocks_from_head(self, queue: int, head: Head) -> Iterator[tuple[Block, int]]:
        """Yield each block in BLOCK that has never-delivered messages, with the index of the first such message."""
        number = head.block
        remaining = head.unread
        end = keys.priority_bounds(keys.BLOCK, queue, head.priority)[1]
        while remaining:
            key = keys.position_key(keys.BLOCK, queue, head.priority, number)
            if (block := self.find(key)) is None:
                key = next(iter(self._txn.keys(key, end)))
                block = self.get(key)
            first = keys.position_of(key)[1]
            gone = max(head.number - first, 0)
            yield block, gone
            number = first + block.count
            remaining -= block.count - gone

    def stats(self, key: bytes) -> BlockStats:
        """Return the stats of the block at a key in BLOCK or SIDE_BLOCK. Stats of large blocks are cached."""
        return self._stats_cache.get(key) or self._compute_stats(key, self.get(key))

    def full_range(self, key: bytes) -> MessageRange:
        """Return a `MessageRange` that covers all messages of the stored block at this key."""
        priority, first = keys.position_of(key)
        block = self.stats(key)
        return MessageRange(
            priority, first, key[:1] == keys.SIDE_BLOCK, block.count, first, block.count, block.bytes, 0, 0
        )

    def at(self, in_side_table: bool, queue: int, priority: int, first: int) -> Block | None:
        """Return the block that begins with the sequence number `first`, or None."""
        place = in_side_table, queue, priority, first
        if self._last_block is None or place != self._last_place:
            key = keys.position_key(keys.SIDE_BLOCK if in_side_table else keys.BLOCK, queue, priority, first)
            self._last_block = self.find(key)
            self._last_place = place
        return self._last_block

    def block_of(self, queue: int, message_range: MessageRange) -> Block:
        block = self.at(message_range.in_side_table, queue, message_range.priority, message_range.block)
        if block is None:
            raise_invariant_broken(
                f"queue {queue}: no block {message_range.priority}-{message_range.block} under {message_range}"
            )
        return block

    def key_of(self, queue: int, message_range: MessageRange) -> bytes:
        """Return the key of the block (the storage record) that contains these messages."""
        return keys.position_key(
            keys.SIDE_BLOCK if message_range.in_side_table else keys.BLOCK,
            queue,
            message_range.priority,
            message_range.block,
        )

    def get(self, key: bytes) -> Block:
        """Return the block at a key in BLOCK or SIDE_BLOCK. The block must exist."""
        block = self.find(key)
        assert block is not None, key
        return block

    def find(self, key: bytes) -> Block | None:
        """Return the block at a key in BLOCK or SIDE_BLOCK, or None."""
        block = self._cache.get(key)
        if block is not None:
            return block
        block = self._load(key)
        if block is None:
            return None
        if self._cache_bytes > _CACHE_BYTES_MAX:
            self._cache.clear()
            self._cache_bytes = 0
            self._last_block = None
        self._cache[key] = block
        self._cache_bytes += block.memory_bytes()
        return block

    def _load(self, key: bytes) -> Block | None:
        outline = self._txn.get(outline_key(key))
        if outline is not None:
            self.read_bytes += len(outline)
            return LargeBlock(outline, partial(self._read_large, key))
        value = self._txn.get(key)
        if value is None:
            return None
        block = Block(value)
        self.read_bytes += block.value_bytes()
        if block.bytes > OUTLINED_BYTES and (outline := outline_of(value)):
            self._cache_body(key, value)
            return LargeBlock(outline, partial(self._read_large, key))
        return block

    def _read_large(self, key: bytes) -> bytes:
        if key not in self._bodies:
            value = self._txn.get(key)
            if value is None:
                raise_invariant_broken(f"outline {key.hex()} has no block")
            self._cache_body(key, value)
            self.read_bytes += Block(value).value_bytes()
        return self._bodies[key]

    def _cache_body(self, key: bytes, value: bytes) -> None:
        self._bodies_bytes += len(value) - len(self._bodies.pop(key, b""))
        while self._bodies and self._bodies_bytes > _BODIES_BYTES_MAX:
            self._bodies_bytes -= len(self._bodies.pop(next(iter(self._bodies))))
        self._bodies[key] = value

    def find_live(self, queue: int, priority: int, number: int) -> MessageRange | None:
        """Return a `MessageRange` for all messages that are stored in the same block as this one.

        Return None if the message does not exist.
        """
        for table in (keys.BLOCK, keys.SIDE_BLOCK):
            low = keys.position_key(table, queue, priority, 0)
            end = keys.position_key(table, queue, priority, number) + b"\0"
            for key in islice(self._txn.keys(low, end, reverse=True), 1):
                message_range = self.full_range(key)
                offset = number - message_range.first
                if (
                    offset < message_range.count
                    and not self._removed_bitmap(queue, priority, message_range.first) >> offset & 1
                ):
                    return message_range
        return None

    def priorities(self, queue: int) -> set[int]:
        """Return the priorities for which the queue has blocks."""
        found = set()
        for table in (keys.BLOCK, keys.SIDE_BLOCK):
            low = keys.queue_prefix(table, queue)
            high = keys.queue_prefix(table, queue + 1)
            while (first := next(iter(self._txn.keys(low, high)), None)) is not None:
                priority = keys.position_of(first)[0]
                found.add(priority)
                low = keys.priority_bounds(table, queue, priority)[1]
        return found

    def live_from(self, queue: int, priorities: Iterable[int], number: int) -> Iterator[tuple[int, MessageRange]]:
        """Yield each live message of these priorities, from sequence number `number` on, in enqueue order.

        Each item is (sequence number, `MessageRange` of the whole block that stores the message). The sequence numbers
        of blocks never overlap, so each block is read only when the iteration reaches it.
        """
        for key in self.keys_from(queue, priorities, number):
            yield from self.live_in(key, number)

    def live_below(self, queue: int, number: int) -> Iterator[tuple[int, int]]:
        """Yield (sequence number, size) of each live message below this sequence number, the newest first."""
        key_iterators = []
        for table, priority in product((keys.BLOCK, keys.SIDE_BLOCK), sorted(self.priorities(queue))):
            low = keys.position_key(table, queue, priority, 0)
            key_iterators.append(self._txn.keys(low, keys.position_key(table, queue, priority, number), reverse=True))
        for key in merge(*key_iterators, key=_first_number, reverse=True):
            priority, first = keys.position_of(key)
            block = self.get(key)
            alive = (1 << min(block.count, number - first)) - 1 & ~self._removed_bitmap(queue, priority, first)
            while alive:
                offset = alive.bit_length() - 1
                yield first + offset, block.size(offset, 1)
                alive ^= 1 << offset

    def keys_from(self, queue: int, priorities: Iterable[int], number: int) -> Iterator[bytes]:
        """Return the keys of the blocks that may have messages from sequence number `number` on, in enqueue order."""
        before: list[bytes] = []
        key_iterators: list[Iterator[bytes]] = []
        for table, priority in product((keys.BLOCK, keys.SIDE_BLOCK), priorities):
            position = keys.position_key(table, queue, priority, number)
            before += islice(self._txn.keys(keys.position_key(table, queue, priority, 0), position, reverse=True), 1)
            key_iterators.append(self._txn.keys(position, keys.priority_bounds(table, queue, priority)[1]))
        containing = sorted(before, key=_first_number)[-1:]
        return chain(containing, merge(*key_iterators, key=_first_number))

    def live_in(self, key: bytes, number: int) -> Iterator[tuple[int, MessageRange]]:
        """Yield the live messages of the block at this key, like `live_from`."""
        message_range = self.full_range(key)
        begin = max(number, message_range.first)
        alive = (1 << message_range.count) - 1 & ~self._removed_bitmap(
            keys.queue_of(key), message_range.priority, message_range.first
        )
        alive >>= begin - message_range.first
        while alive:  # jump to the next live message, skipping any number of removed messages
            yield begin + (alive & -alive).bit_length() - 1, message_range
            alive &= alive - 1

    def _removed_bitmap(self, queue: int, priority: int, first: int) -> int:
        """Return the bitmap of the block's removed messages."""
        key = keys.position_key(keys.REMOVED, queue, priority, first)
        dirty = self._dirty_bitmaps.get((queue, priority, first))
        return decode_bits(self._txn.get(key) or b"") if dirty is None else dirty[0]

    def move_to_side_table(self, queue: int, priority: int, first: int) -> None:
        """Move a block from the table BLOCK, which leases read in order, to the table SIDE_BLOCK, which they do not
        scan.

        References to the block stay valid.
        """
        key = keys.position_key(keys.BLOCK, queue, priority, first)
        side_key = keys.position_key(keys.SIDE_BLOCK, queue, priority, first)
        value = self._txn.get(key)
        assert value is not None, key
        self._evict(key)
        self._txn.delete(key)
        self._txn.put(side_key, value)

    def subrange(self, queue: int, message_range: MessageRange, start: int, count: int) -> MessageRange:
        """Return `count` messages of the range, starting at index `start` of the range."""
        if count == message_range.count:
            return message_range
        size = self.block_of(queue, message_range).size(message_range.first + start - message_range.block, count)
        return MessageRange(
            message_range.priority,
            message_range.block,
            message_range.in_side_table,
            message_range.block_count,
            message_range.first + start,
            count,
            size,
            message_range.deliveries,
            message_range.failures,
        )

    def split(
        self, queue: int, message_range: MessageRange, number: int, count_max: int
    ) -> tuple[MessageRange, list[MessageRange]]:
        """Return up to `count_max` messages of the range from sequence number `number` on, and the remainders before
        and after them.
        """
        offset = number - message_range.first
        count = min(count_max, message_range.count - offset)
        remainders = [(0, offset), (offset + count, message_range.count - offset - count)]
        return self.subrange(queue, message_range, offset, count), [
            self.subrange(queue, message_range, *remainder) for remainder in remainders if remainder[1]
        ]

    def free(self, queue: int, message_range: MessageRange) -> None:
        """Mark the messages of the range as removed, and delete their block once it has no live message."""
        count = message_range.block_count
        if message_range.count == count:
            self._delete(queue, message_range)
            return
        position = queue, message_range.priority, message_range.block
        dirty = self._dirty_bitmaps.get(position)
        if dirty is None:
            gone = before = self._removed_bitmap(*position)
        else:
            gone, _, before = dirty
        bits = ((1 << message_range.count) - 1) << (message_range.first - message_range.block)
        if gone & bits:
            raise_invariant_broken(f"queue {queue}: {message_range} holds messages that are gone")
        gone |= bits
        if gone == (1 << count) - 1:
            self._dirty_bitmaps.pop(position, None)
            self._txn.delete(keys.position_key(keys.REMOVED, *position))
            self._delete(queue, message_range)
        else:
            self._dirty_bitmaps[position] = (gone, count, before)

    def rewrite(self, queue: int, message_range: MessageRange, data: bytes) -> int:
        """Replace a message that has a block of its own in SIDE_BLOCK. Update its range, and return the added size."""
        enqueued_at_ms = self.block_of(queue, message_range).enqueued_at_ms
        added = message_format.plain_size(data) - message_range.bytes
        self._delete(queue, message_range)
        blob = message_format.pack([data])
        size = message_format.plain_blob_size(blob)
        self.store(keys.SIDE_BLOCK, queue, message_range.priority, message_range.block, blob, size, enqueued_at_ms)
        message_range.bytes += added
        return added

    def _delete(self, queue: int, message_range: MessageRange) -> None:
        key = self.key_of(queue, message_range)
        self._evict(key)
        self._txn.delete(key)
        if message_range.bytes > OUTLINED_BYTES and message_range.block_count == 1:
            self._txn.delete(outline_key(key))

    def _evict(self, key: bytes) -> None:
        self._last_block = None
        self._stats_cache.pop(key, None)
        if key in self._bodies:
            self._bodies_bytes -= len(self._bodies.pop(key))
        block = self._cache.pop(key, None)
        if block is not None:
            self._cache_bytes -= block.memory_bytes()

    def check_all_bitmaps(self) -> None:
        """Make the next `Expire` commands check every block that has removed messages, and compact it if it is mostly
        empty.

        Normally a timer triggers a block's compaction, but blocks that became sparse before machine version 2 have
        none.
        """
        self.flush()
        self._compaction_timers.add(self._cluster.lease_ms, keys.REMOVED)

    def begin_sweep(self, due_ms: int = _NEXT_SWEEP_MS) -> None:
        """Make the next `Expire` commands erase the bytes of all messages that were removed until now."""
        self.flush()
        if next(iter(self._txn.keys(keys.REMOVED, keys.REMOVED_END)), None) is not None:
            self._compaction_timers.add(due_ms, keys.REMOVED)

    def is_sweeping(self) -> bool:
        due_ms = self._compaction_timers.earliest()
        return due_ms is not None and due_ms <= UPGRADE_SWEEP_MS and self._cluster.version >= versions.SWEEPS

    def compact_sparse(self, now_ms: int, limit: int) -> None:
        """Compact the sparse blocks whose timers are due, until the work budget `limit` is used up."""
        for ms, key in self._compaction_timers.due(now_ms):
            if limit <= 0:
                return
            self.flush()
            self._compaction_timers.remove(ms, key)
            if len(key) == keys.POSITION_KEY_BYTES:
                limit -= 1 if ms == _RUNNING_SWEEP_MS and self._is_swept(key) else self._compact(key)
                continue
            found = next(iter(self._txn.keys(key, keys.REMOVED_END)), None)
            if found is not None and self._cluster.version < versions.SWEEPS:
                self._compaction_timers.add(ms, found + b"\0")
                limit -= self._compact(found)
            elif found is not None:
                due_ms = _RUNNING_SWEEP_MS if ms == _NEXT_SWEEP_MS else ms
                self._compaction_timers.add(due_ms, found + b"\0")
                self._compaction_timers.add(due_ms, found)  # so that a quarantine can hold the block back
                limit -= 1

    def _is_swept(self, key: bytes) -> bool:
        return (self._txn.get(key) or b"").endswith(b"\0")

    def _compact(self, key: bytes) -> int:
        """Rewrite the block whose bitmap is at `key` without the bytes of its removed messages.

        Before `versions.SWEEPS`, do so only if the block is sparse. Return the cost, where removing one record costs 1.
        """
        bitmap = self._txn.get(key) or b""
        gone = decode_bits(bitmap)
        has_sweeps = self._cluster.version >= versions.SWEEPS
        # A lower bound for the block's message count: the bitmap has 8 messages per byte, and 1 or more in its last.
        count_min = len(bitmap) * 8 - 7
        if not gone or (gone.bit_count() * 4 <= count_min * 3 and not has_sweeps):
            return 1
        for table in (keys.BLOCK, keys.SIDE_BLOCK):
            block = self.find(table + key[1:])
            if block is not None:
                break
        else:
            raise_invariant_broken(f"bitmap {key.hex()} has no block")
        if has_sweeps:
            self._txn.put(key, encode_bits(gone) + b"\0")
        if has_sweeps or gone.bit_count() * 4 > block.count * 3:
            blob = message_format.without_removed(block.value, gone, BLOB_OFFSET)
            if len(blob) < len(block.value) - BLOB_OFFSET:
                self._txn.put(table + key[1:], encode_block(block.enqueued_at_ms, blob))
                self._evict(table + key[1:])
        return 1 + block.value_bytes() // COMPACTION_BYTES_PER_UNIT
