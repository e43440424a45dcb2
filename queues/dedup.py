"""Repeated work: dedup ids of messages, and requests whose first reply is returned again.

Owns the tables DEDUP and FORGOTTEN. A queue's records are stored under its `ids_number`, which a purge does
not change. A record has no effect after its expiry, whether or not `expiry` has removed it already.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import msgspec

from raftq.queues import keys, records
from raftq.queues.command_base import Reply, decode_reply
from raftq.queues.records import QueueRecord
from raftq.queues.reply_cache import CachedReply
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: A command with a `request`.
IdempotentCommand = Any
#: First two characters of ids -> the feature that keeps them, instead of the queue for its window. Clients cannot send
#: them, and older machine versions do not know them.
ID_OWNERS: Final[dict[str, type[DedupIdOwner]]] = {}
_ID_OWNERS_VERSION: Final = 10


class DedupRecord(msgspec.Struct, array_like=True, gc=False):
    priority: int
    number: int
    #: Wall time.
    expires_ms: int
    #: Number of the queue when the message was enqueued. 0: the current one.
    queue_number: int = 0


class DedupIdOwner(Protocol):
    def __init__(self, state: State) -> None: ...

    def holder(self, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
        """Return the message that has the id."""

    def hold(self, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int) -> None:
        """Give the id, which no message has, to a new one."""


decode_dedup = msgspec.msgpack.Decoder(DedupRecord).decode
_decode_number = msgspec.msgpack.Decoder(int).decode


def effective_ids(state: State, queue: QueueRecord, dedup_ids: list[str | None] | None) -> list[str | None] | None:
    """Return the ids that count in the queue, or None. Without a dedup window, only those that a feature keeps do."""
    if dedup_ids is None or queue.settings.dedup_window_ms > 0:
        return dedup_ids
    owned = [dedup_id if dedup_id is not None and _id_owner(state, dedup_id) else None for dedup_id in dedup_ids]
    return owned if any(owned) else None


def _id_owner(state: State, dedup_id: str) -> DedupIdOwner | None:
    kind = ID_OWNERS.get(dedup_id[:2])
    return None if kind is None or state.cluster.version < _ID_OWNERS_VERSION else state.component(kind)


def find_original(state: State, meta: Meta, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
    """Return the message that has this id: it was enqueued within the dedup window, or a feature says so."""
    if (owner := _id_owner(state, dedup_id)) is not None:
        return owner.holder(queue, dedup_id)
    value = state.txn.get(keys.dedup(queue.ids_number, dedup_id))
    record = None if value is None else decode_dedup(value)
    return None if record is None or _is_expired(state, meta, queue, record) else record


def _is_expired(state: State, meta: Meta, queue: QueueRecord, record: DedupRecord) -> bool:
    """Return whether the id has no effect any more, because it expired or was forgotten."""
    if record.expires_ms <= meta.wall_ms:
        return True
    value = state.txn.get(keys.queue_prefix(keys.DEDUP_FLOOR, queue.ids_number))
    return value is not None and record.number < _decode_number(value)


def forget(state: State, queue: QueueRecord) -> None:
    """Forget the dedup ids of all messages so far. Their records stay until they expire."""
    state.txn.put(keys.queue_prefix(keys.DEDUP_FLOOR, queue.ids_number), records.encode(queue.next_number))


def claim(
    state: State, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int
) -> DedupRecord | None:
    """Return the message that has this id, as `find_original` does.

    If there is none, return None and store the id for the new message.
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


def request_key(state: State, command: IdempotentCommand) -> bytes | None:
    """Return the key of the command's request, or None if its queue or topic does not exist.

    A request id is unique for one command and one queue, topic or namespace."""
    scope = command.request_scope(state)
    return None if scope is None else keys.request(scope[0], command.request_tag(), scope[1])


def replay_reply(cached: CachedReply) -> Reply:
    """Return the first reply to a request, marked as repeated if it has a field for that."""
    reply = decode_reply(cached.reply)
    if hasattr(reply, "repeated"):
        reply.repeated = True
    return reply
