"""Deduplication: detects duplicate messages by their dedup id.

Owns the tables DEDUP and DEDUP_FLOOR. A queue's records are stored under its `ids_number`, which a purge does not
change. An expired record has no effect, whether or not an `Expire` step has removed it yet.
"""

from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Reserved two-character prefix of a dedup id -> the feature that decides for how long such ids count as duplicates,
#: instead of the queue's dedup window. Clients cannot send these prefixes, and older machine versions ignore them.
ID_OWNERS: Final[dict[str, type[DedupIdOwner]]] = {}
#: Tests by which features free a dedup id before its window ends. Each receives the position of the id's message.
FREED_ID_TESTS: Final[list[Callable[[State, MessagePosition], bool]]] = []


class DedupRecord(msgspec.Struct, array_like=True, gc=False):
    priority: int
    number: int
    #: Wall time at which the dedup id expires.
    expires_ms: int
    #: The queue's internal number when the message was enqueued. It is stored because a purge gives the queue a new
    #: number. 0 means the queue's current number.
    queue_number: int = 0


class DedupIdOwner(Protocol):
    def __init__(self, state: State) -> None: ...

    def holder(self, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
        """Return the record of the message that currently holds the dedup id, or None."""

    def hold(self, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int) -> None:
        """Assign the dedup id, which must be unused, to a new message."""


decode_dedup = msgspec.msgpack.Decoder(DedupRecord).decode
_decode_number = msgspec.msgpack.Decoder(int).decode


def effective_ids(state: State, queue: QueueRecord, dedup_ids: list[str | None] | None) -> list[str | None] | None:
    """Return the given dedup ids, with None in place of each id that has no effect in this queue.

    If the queue has no dedup window, only ids managed by a feature take effect. The result may be None instead of a
    list if no id takes effect.
    """
    if dedup_ids is None or queue.settings.dedup_window_ms > 0:
        return dedup_ids
    owned = [dedup_id if dedup_id is not None and _id_owner(state, dedup_id) else None for dedup_id in dedup_ids]
    return owned if any(owned) else None


def _id_owner(state: State, dedup_id: str) -> DedupIdOwner | None:
    kind = ID_OWNERS.get(dedup_id[:2])
    return None if kind is None or state.cluster.version < versions.DEDUP_ID_OWNERS else state.component(kind)


def find_original(state: State, meta: Meta, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
    """Return the earlier message with this dedup id, if it was enqueued within the dedup window or a feature reports
    it.
    """
    if (owner := _id_owner(state, dedup_id)) is not None:
        return owner.holder(queue, dedup_id)
    value = state.txn.get(keys.dedup(queue.ids_number, dedup_id))
    record = None if value is None else decode_dedup(value)
    return None if record is None or _is_expired(state, meta, queue, record) else record


def _is_expired(state: State, meta: Meta, queue: QueueRecord, record: DedupRecord) -> bool:
    """Return whether the dedup id has no effect any more, because it expired, or a purge or a feature freed it."""
    if record.expires_ms <= meta.wall_ms:
        return True
    for is_freed in FREED_ID_TESTS:
        if is_freed(state, (record.queue_number or queue.number, record.priority, record.number)):
            return True
    value = state.txn.get(keys.queue_prefix(keys.DEDUP_FLOOR, queue.ids_number))
    return value is not None and record.number < _decode_number(value)


def forget(state: State, queue: QueueRecord) -> None:
    """Invalidate the dedup ids of all messages enqueued so far. Their records stay until they expire."""
    state.txn.put(keys.queue_prefix(keys.DEDUP_FLOOR, queue.ids_number), records.encode(queue.next_number))


def expire_by(state: State, queue: QueueRecord, dedup_id: str, expires_ms: int) -> None:
    """Let a plain dedup id, which a message has claimed, expire at this wall time at the latest."""
    key = keys.dedup(queue.ids_number, dedup_id)
    record = decode_dedup(state.txn.get(key) or b"")
    if record.expires_ms <= expires_ms:
        return

    state.wall_timers.remove(record.expires_ms, key)
    record.expires_ms = expires_ms
    state.txn.put(key, records.encode(record))
    state.wall_timers.add(expires_ms, key)


def claim(
    state: State, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int
) -> DedupRecord | None:
    """Return the earlier message with this dedup id, as `find_original` does.

    If there is none, store the id for the new message and return None.
    """
    if (owner := _id_owner(state, dedup_id)) is not None:
        known = owner.holder(queue, dedup_id)
        if known is None:
            owner.hold(meta, queue, dedup_id, priority, number)
        return known
    key = keys.dedup(queue.ids_number, dedup_id)
    value = state.txn.get(key)
    if value is not None:
        record = decode_dedup(value)
        if not _is_expired(state, meta, queue, record):
            return record
        state.wall_timers.remove(record.expires_ms, key)
    expires_ms = keys.after(meta.wall_ms, queue.settings.dedup_window_ms)
    state.txn.put(key, records.encode(DedupRecord(priority, number, expires_ms, queue.number)))
    state.wall_timers.add(expires_ms, key)
    return None
