"""The first replies to requests that clients may repeat.

Owns the table REQUEST. A reply that is kept for long has a record of its own, under the number of its queue. The others
of one entry share a record: ids are random, so with a record for each, every request would change another page on disk.
Memory knows in which record each of them is, and is read from the tables at the start.

Invariant: a reply has no effect after its expiry, whether or not `expiry` has removed its record already.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.records import Cluster
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables

#: Replies that are kept for at most this long share records. Each takes about 200 bytes of memory.
SHARED_MS_MAX: Final = 600_000
#: The first machine version in which they do.
SHARED_VERSION: Final = 10
#: Maximum number of replies in a shared record. A retry reads it all, and after the loss of a leader many come at once.
_SHARED_MAX: Final = 32
#: Shared records are removed once a second, and not each at its own time.
_CLEANUP_INTERVAL_MS: Final = 1000
_SHARED: Final = keys.shared_replies(0, 0), keys.shared_replies(keys.NUMBER_MAX, keys.NUMBER_MAX)
#: Memory forgets the requests together that expire within the same 2**16 ms.
_BUCKET_BITS: Final = 16


class CachedReply(msgspec.Struct, array_like=True, gc=False):
    #: Wall time.
    expires_ms: int
    #: An encoded reply.
    reply: msgspec.Raw


class SharedReplies(msgspec.Struct, array_like=True, gc=False):
    #: Wall time.
    expires_ms: int
    #: Key that a record of its own would have -> encoded reply.
    replies: dict[bytes, msgspec.Raw]


decode_cached_reply = msgspec.msgpack.Decoder(CachedReply).decode
decode_shared = msgspec.msgpack.Decoder(SharedReplies).decode


def is_shared(key: bytes) -> bool:
    """Return whether the record at this key of REQUEST is a shared one."""
    return keys.queue_of(key) == keys.QUEUE_MAX


def cleanup_ms(expires_ms: int) -> int:
    """Return when a shared record is removed."""
    return -(-expires_ms // _CLEANUP_INTERVAL_MS) * _CLEANUP_INTERVAL_MS


class ReplyCache:
    """Keys are those of `keys.request`."""

    def __init__(self, txn: Tables, cluster: Cluster, wall_timers: TimerIndex, cleanup_timers: TimerIndex) -> None:
        self._txn, self._cluster, self._wall_timers, self._cleanup_timers = txn, cluster, wall_timers, cleanup_timers
        #: Expiry without its last `_BUCKET_BITS` -> key of a request -> key of its shared record.
        self._buckets: dict[int, dict[bytes, bytes]] = {}
        #: Shared records of the open entry. They are written at its end.
        self.open: dict[bytes, SharedReplies] = {}
        #: Expiry -> key of the open record that takes the next request.
        self._next: dict[int, bytes] = {}
        #: Whether any request may have a record of its own. None: look.
        self._has_unshared: bool | None = None
        for record_key, value in txn.scan(*_SHARED):
            shared = decode_shared(value)
            if shared.expires_ms > cluster.wall_ms:
                self._bucket(shared.expires_ms).update(dict.fromkeys(shared.replies, record_key))

    def find(self, key: bytes) -> CachedReply | None:
        """Return the first reply to a request. It may have expired."""
        for record_keys in self._buckets.values():
            if (record_key := record_keys.get(key)) is not None and (
                shared := self._read_shared(record_key)
            ) is not None:
                return CachedReply(shared.expires_ms, shared.replies[key])
        if self._has_unshared is False or (value := self._read_unshared(key)) is None:
            return None
        return decode_cached_reply(value)

    def put(self, key: bytes, keep_ms: int, reply: msgspec.Struct) -> None:
        """Keep the first reply to a request, of which `find` returned none or one that has expired."""
        txn, cluster = self._txn, self._cluster
        if self._has_unshared is not False and (value := self._read_unshared(key)) is not None:
            self._wall_timers.remove(decode_cached_reply(value).expires_ms, key)
            txn.delete(key)
        expires_ms = keys.after(cluster.wall_ms, keep_ms)
        if keep_ms > SHARED_MS_MAX or cluster.version < SHARED_VERSION:
            self._has_unshared = True
            txn.put(key, records.encode((expires_ms, reply)))
            self._wall_timers.add(expires_ms, key)
            return
        record_key = self._next.get(expires_ms)
        if record_key is None or len(self.open[record_key].replies) == _SHARED_MAX:
            record_key = self._next[expires_ms] = keys.shared_replies(cluster.index, len(self.open))
            self.open[record_key] = SharedReplies(expires_ms, {})
        self.open[record_key].replies[key] = msgspec.Raw(records.encode(reply))
        self._bucket(expires_ms)[key] = record_key

    def flush(self) -> None:
        """Write the shared records of the entry."""
        for record_key, shared in self.open.items():
            self._txn.put(record_key, records.encode(shared))
            self._cleanup_timers.add(cleanup_ms(shared.expires_ms), record_key)
        self.open.clear()
        self._next.clear()

    def on_records_removed(self) -> None:
        """Records of this table were removed."""
        if self._has_unshared:
            self._has_unshared = None

    def _read_shared(self, record_key: bytes) -> SharedReplies | None:
        """Return the record there, unless it has expired: the same request may have been kept again since."""
        shared = self.open.get(record_key)
        if shared is None and (value := self._txn.get(record_key)) is not None:
            shared = decode_shared(value)
        return None if shared is None or shared.expires_ms <= self._cluster.wall_ms else shared

    def _read_unshared(self, key: bytes) -> bytes | None:
        if self._has_unshared is None:
            owned = self._txn.keys(keys.queue_prefix(keys.REQUEST, 0), keys.queue_prefix(keys.REQUEST, keys.QUEUE_MAX))
            self._has_unshared = next(owned, None) is not None
        return self._txn.get(key) if self._has_unshared else None

    def _bucket(self, expires_ms: int) -> dict[bytes, bytes]:
        """Return the requests that expire at about that time. A new span first removes those that have passed."""
        number = expires_ms >> _BUCKET_BITS
        if number not in self._buckets:
            now = self._cluster.wall_ms >> _BUCKET_BITS
            self._buckets = {bucket: record_keys for bucket, record_keys in self._buckets.items() if bucket >= now} | {
                number: {}
            }
        return self._buckets[number]
