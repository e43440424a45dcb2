"""Tracks the age of messages, for retention and for reporting the oldest ready message of a queue.

A message starts to age when the delay that it was enqueued with ends, or at its enqueue if it had no delay. The delay
after a nack or a release does not change this start time.

Without delays, the first ready message of a priority is its oldest. But when a delay ends, the message returns to its
original position, so it can be ahead of older messages. While a queue has such messages, an index by start time
therefore covers the messages that are ready again after a lease or a delay, and those that a feature manages. The other
ready messages were never delayed or delivered. They are in the table BLOCK in order of age, and need no index.

Owns the tables DELAY_END and AGE. Invariants: each record in DELAY_END has a live message. AGE contains only ready
messages. The oldest ready message of a priority is its first ready message, its first never-delivered message in BLOCK,
or its first message in AGE.
"""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.blocks import BlockStore
from raftq.queues.records import Cluster, MessageRange, QueueRecord
from raftq.queues.timer_index import FirstKeyCaches
from raftq.replication.state_machine import Tables

#: Table: (queue, priority, first sequence number) -> DelayEnd, for live messages whose initial delay has ended.
DELAY_END = keys.table(b"\x90", cleanup_order=75)
#: Table: (queue, priority, start_ms, block) -> bitmap of the block's ready messages that started to age at start_ms.
AGE = keys.table(b"\x91", cleanup_order=76)


class DelayEnd(msgspec.Struct, array_like=True, gc=False):
    """Records when the initial delay of consecutive messages ended.

    A `MessageRange` of these messages may be split later, but is never merged with another. So one such record always
    covers all messages of a range.
    """

    #: Wall time at which the delay ended.
    ended_ms: int
    count: int
    #: Number of these messages that are still live.
    live_count: int


decode_delay_end = msgspec.msgpack.Decoder(DelayEnd).decode


class OldestRange(NamedTuple):
    """Consecutive ready messages of one block that started to age at the same time."""

    start_ms: int
    first: int
    length: int
    #: First sequence number of the block that contains the messages.
    block: int


class AgeIndex:
    def __init__(self, txn: Tables, cluster: Cluster, blocks: BlockStore) -> None:
        self._txn = txn
        self._cluster = cluster
        self._blocks = blocks
        self._first_end = FirstKeyCaches(txn, DELAY_END)
        self._first_age = FirstKeyCaches(txn, AGE)

    def start_ms(self, queue: int, message_range: MessageRange) -> int:
        """Return the wall time from which the age of these messages counts."""
        found = self._find_delay_end(queue, message_range)
        if found is not None:
            return found[1].ended_ms
        return self._blocks.stats(self._blocks.key_of(queue, message_range)).enqueued_at_ms

    def was_delayed(self, queue: int, message_range: MessageRange) -> bool:
        """Return whether the age of these messages counts from the end of a delay."""
        return self._find_delay_end(queue, message_range) is not None

    def _find_delay_end(self, queue: int, message_range: MessageRange) -> tuple[bytes, DelayEnd] | None:
        if not message_range.in_side_table or self._first_end.of(queue, message_range.priority).get() is None:
            return None
        key = keys.position_key(DELAY_END, queue, message_range.priority, message_range.first)
        value = self._txn.get(key)
        if value is None and message_range.first > message_range.block:
            low = keys.position_key(DELAY_END, queue, message_range.priority, message_range.block)
            key, value = next(iter(self._txn.scan(low, key, reverse=True)), (key, None))
        if value is None:
            return None
        record = decode_delay_end(value)
        return (key, record) if message_range.first < keys.position_of(key)[1] + record.count else None

    def on_delay_end(self, queue: int, message_range: MessageRange, ended_ms: int) -> None:
        """Record the time at which never-delivered messages start to age.

        Call this before the messages become ready.
        """
        if not message_range.deliveries and self._cluster.version >= versions.MESSAGE_AGES:
            key = keys.position_key(DELAY_END, queue, message_range.priority, message_range.first)
            self._txn.put(key, records.encode(DelayEnd(ended_ms, message_range.count, message_range.count)))
            self._first_end.of(queue, message_range.priority).on_add(key)

    def on_free(self, queue: int, message_range: MessageRange) -> None:
        """Delete the recorded start time of messages that are being removed."""
        found = self._find_delay_end(queue, message_range)
        if found is None:
            return
        key, record = found
        record.live_count -= message_range.count
        if record.live_count:
            self._txn.put(key, records.encode(record))
        else:
            self._txn.delete(key)
            self._first_end.of(queue, message_range.priority).on_remove(key)

    # The index of ready messages by age

    def add(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Add ready messages to the index by age, if their queue has delayed or formerly delayed messages.

        Only then can a younger message get ahead of them in delivery order. This is called for messages that are ready
        again after a lease or a delay, and for those that a feature manages.
        """
        if self._cluster.version < versions.MESSAGE_AGES:
            return
        if queue.delayed or self._first_end.of(queue.number, message_range.priority).get() is not None:
            key = self._key(queue.number, message_range)
            bits = records.decode_bits(self._txn.get(key) or b"") | _bits(message_range)
            self._txn.put(key, records.encode_bits(bits))
            self._first_age.of(queue.number, message_range.priority).on_add(key)

    def remove(self, queue: int, ranges: Iterable[MessageRange]) -> None:
        """Remove messages that are no longer ready from the age index. Messages that are not indexed are ignored."""
        removed: dict[bytes, int] = {}
        for message_range in ranges:
            if self._first_age.of(queue, message_range.priority).get() is not None:
                key = self._key(queue, message_range)
                removed[key] = removed.get(key, 0) | _bits(message_range)
        for key, bits in removed.items():
            before = records.decode_bits(self._txn.get(key) or b"")
            if before & bits and before & ~bits:
                self._txn.put(key, records.encode_bits(before & ~bits))
            elif before & bits:
                self._txn.delete(key)
                self._first_age.of(*keys.queue_and_priority_of(key[: keys.POSITION_KEY_BYTES])).on_remove(key)

    def oldest(self, queue: int, priority: int) -> OldestRange | None:
        """Return the oldest indexed messages of a priority."""
        key = self._first_age.of(queue, priority).get()
        if key is None:
            return None
        _, start_ms, block = parse_age_key(key)
        offset, count = next(records.bit_runs(records.decode_bits(self._txn.get(key) or b"")))
        return OldestRange(start_ms, block + offset, count, block)

    def _key(self, queue: int, message_range: MessageRange) -> bytes:
        return keys.position_key(
            AGE, queue, message_range.priority, self.start_ms(queue, message_range)
        ) + message_range.block.to_bytes(8, "big")


def parse_age_key(key: bytes) -> tuple[int, int, int]:
    """Return (priority, start_ms, first sequence number of the block) of a key in the table AGE."""
    return *keys.position_of(key[: keys.POSITION_KEY_BYTES]), int.from_bytes(key[keys.POSITION_KEY_BYTES :], "big")


def _bits(message_range: MessageRange) -> int:
    return ((1 << message_range.count) - 1) << (message_range.first - message_range.block)
