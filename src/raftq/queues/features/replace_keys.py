"""Replace keys: of all messages in a queue with the same replace key, only the newest stays.

A new message removes the older message if that is ready or delayed. If the older message is leased, it is marked as
superseded: its worker may still ack it, and any other end of the lease removes it.

Owns the tables REPLACE_KEY and NEWEST. Invariant: every live message with a replace key has a record in REPLACE_KEY,
and NEWEST points to the newest message of each key. Each such message is stored in a block of its own in the table
SIDE_BLOCK, so that other messages need no lookup.
"""

from typing import Final, override

import msgspec

from raftq.queues import keys, records, retries
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.hooks import Feature, Mark
from raftq.queues.keys import table
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: (queue, priority, sequence number) -> the replace key of a live message, or empty if a newer message
#: superseded it. The key of a copied, moved or edited message is followed by `_SEPARATOR` and its FirstEnqueue.
REPLACE_KEY = table(b"o", cleanup_order=11)
#: Table: (queue, replace key) -> the REPLACE_KEY table key of the newest message with that replace key.
NEWEST = table(b"k", cleanup_order=12)

#: Stored instead of a message's replace key once a newer message with the same key exists.
_SUPERSEDED = b""
#: The label that `mark_new_messages` attaches to a new message: (replace key, index in the enqueue). Only messages with
#: equal labels are stored in one record, so the index gives each such message a record of its own.
_Mark = tuple[str, int]
#: A byte that no text in UTF-8 contains.
_SEPARATOR: Final = b"\xff"
#: The clock of a time that cannot be compared with any other.
UNKNOWN_CLOCK: Final = ""


class FirstEnqueue(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """When a producer has enqueued a message, or the original of a copy."""

    #: An incarnation of this cluster (a recovery or a restore begins the next), or the name of another cluster's clock.
    clock: int | str
    at_ms: int

    def is_before(self, other: FirstEnqueue) -> bool:
        """Return whether this time is known to be strictly earlier."""
        return self.clock == other.clock != UNKNOWN_CLOCK and self.at_ms < other.at_ms


_decode_first = msgspec.msgpack.Decoder(FirstEnqueue).decode


def decode_key(value: bytes) -> tuple[str, FirstEnqueue | None]:
    """Return the replace key in a value of REPLACE_KEY, and the first enqueue unless that is the message's own."""
    replace_key, _, first = value.partition(_SEPARATOR)
    return replace_key.decode(), _decode_first(first) if first else None


class ReplaceKeys(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.with_replace_key > 0

    def has_key(self, queue: QueueRecord, replace_key: str) -> bool:
        """Return whether a new message with this replace key would replace a message of the queue."""
        return self._txn.get(_newest_key(queue.number, replace_key)) is not None

    def newest_position(self, queue: QueueRecord, replace_key: str) -> MessagePosition:
        """Return the position of the queue's newest message with this replace key, which must exist."""
        position_key = self._txn.get(_newest_key(queue.number, replace_key))
        assert position_key is not None, queue.key
        return queue.number, *keys.position_of(position_key)

    def first_enqueue(self, queue: QueueRecord, replace_key: str) -> FirstEnqueue | None:
        """Return the first enqueue of the queue's newest message with this replace key, or None if there is none.

        The times of blocks never decrease, even across a restore, so all count as times of the present clock.
        """
        position_key = self._txn.get(_newest_key(queue.number, replace_key))
        if position_key is None:
            return None
        if (first := decode_key(self._txn.get(position_key) or b"")[1]) is not None:
            return first
        block = self._state.blocks.stats(keys.SIDE_BLOCK + position_key[1:])
        return FirstEnqueue(self._state.cluster.incarnation, block.enqueued_at_ms)

    def set_first_enqueue(self, queue: QueueRecord, replace_key: str, first: FirstEnqueue) -> None:
        """Note that the queue's newest message with this replace key is older than its block."""
        position_key = self._txn.get(_newest_key(queue.number, replace_key))
        assert position_key is not None, queue.key
        self._txn.put(position_key, replace_key.encode() + _SEPARATOR + records.encode(first))

    def release_key(self, queue: QueueRecord, replace_key: str) -> None:
        """Take this replace key away from the queue's newest message that has it. The message stays."""
        newest_key = _newest_key(queue.number, replace_key)
        position_key = self._txn.get(newest_key)
        assert position_key is not None, queue.key
        self._txn.delete(position_key)
        self._txn.delete(newest_key)
        queue.with_replace_key -= 1

    def is_superseded(self, position: MessagePosition) -> bool:
        """Return whether a newer message has replaced this leased message."""
        return self._txn.get(keys.position_key(REPLACE_KEY, *position)) == _SUPERSEDED

    @override
    def mark_new_messages(self, queue: QueueRecord, part: EnqueuePart) -> list[_Mark | None] | None:
        if part.replace_keys is None:
            return None
        return [None if key is None else (key, offset) for offset, key in enumerate(part.replace_keys)]

    @override
    def before_store(self, meta: Meta, queue: QueueRecord, mark: Mark) -> None:
        """Remove the older message with the same replace key.

        If it is leased, mark it to be removed instead of requeued.
        """
        assert isinstance(mark, tuple), mark
        position_key = self._txn.get(_newest_key(queue.number, mark[0])) if queue.with_replace_key else None
        if position_key is None:
            return
        message_range = self._state.waiting.remove(queue, *keys.position_of(position_key))
        if message_range is None:
            self._txn.put(position_key, _SUPERSEDED)
        else:
            retries.remove(self._state, meta, queue, message_range, "replaced")

    @override
    def after_store(self, queue: QueueRecord, mark: Mark, priority: int, number: int) -> None:
        assert isinstance(mark, tuple), mark
        position_key = keys.position_key(REPLACE_KEY, queue.number, priority, number)
        self._txn.put(position_key, mark[0].encode())
        self._txn.put(_newest_key(queue.number, mark[0]), position_key)
        if not queue.with_replace_key:
            self._state.hooks.by_queue.pop(queue.number, None)
        queue.with_replace_key += 1

    @override
    def before_requeue(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], failure: str | None
    ) -> list[MessageRange]:
        remaining = []
        for message_range in ranges:
            if self._replace_key_of(queue, message_range) == _SUPERSEDED:
                retries.remove_failed(self._state, meta, queue, message_range, "replaced", failure)
            else:
                remaining.append(message_range)
        return remaining

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        replace_key = self._replace_key_of(queue, message_range)
        if replace_key is None:
            return
        self._txn.delete(keys.position_key(REPLACE_KEY, queue.number, message_range.priority, message_range.first))
        queue.with_replace_key -= 1
        if replace_key != _SUPERSEDED:
            self._txn.delete(_newest_key(queue.number, replace_key.partition(_SEPARATOR)[0].decode()))

    def _replace_key_of(self, queue: QueueRecord, message_range: MessageRange) -> bytes | None:
        if not queue.with_replace_key or not message_range.in_side_table or message_range.block_count != 1:
            return None
        return self._txn.get(keys.position_key(REPLACE_KEY, queue.number, message_range.priority, message_range.first))


def _newest_key(queue: int, replace_key: str) -> bytes:
    return keys.queue_prefix(NEWEST, queue) + replace_key.encode()
