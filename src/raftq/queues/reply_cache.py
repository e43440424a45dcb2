"""The reply cache: stores the first reply to each request id, which makes retried requests idempotent.

Owns the table REQUEST. A reply that is cached for a long time has a record of its own, under the number of its queue.
The other replies of one log entry are stored together in one record (`SharedReplies`). Request ids are random, so with
one record each, every request would dirty a different page on disk. An in-memory index maps each request to the record
that holds its reply, and is rebuilt from the tables at startup.

Invariant: an expired reply has no effect, whether or not an `Expire` command has removed its record yet.
"""

from collections.abc import Iterable
from itertools import islice, repeat
from typing import Final

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.records import Cluster
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables

#: A reply that is cached for at most this long is stored in one record with other replies of its log entry. Each such
#: reply takes about 200 bytes in the in-memory index.
SHARED_MS_MAX: Final = 600_000
#: Maximum number of replies that are stored together in one record. Each retry decodes the whole record to find its
#: reply, and after the loss of a leader many retries arrive at once, so the record must stay small.
_SHARED_MAX: Final = 32
#: A record of several cached replies (`SharedReplies`) is due for deletion at its expiry time, rounded up to this
#: interval. So these records are deleted in bulk.
_CLEANUP_INTERVAL_MS: Final = 1000
_SHARED: Final = keys.shared_replies(0, 0), keys.shared_replies(keys.NUMBER_MAX, keys.NUMBER_MAX)
#: The in-memory index groups requests into buckets of 2**16 ms by expiry time, and drops whole buckets.
_BUCKET_BITS: Final = 16


class CachedReply(msgspec.Struct, array_like=True, gc=False):
    #: Wall time at which the cached reply expires.
    expires_ms: int
    #: The encoded reply.
    reply: msgspec.Raw


class SharedReplies(msgspec.Struct, array_like=True, gc=False):
    #: Wall time at which all replies in this record expire.
    expires_ms: int
    #: Request key (see `keys.request`) -> encoded reply.
    replies: dict[bytes, msgspec.Raw]


decode_cached_reply = msgspec.msgpack.Decoder(CachedReply).decode
decode_shared = msgspec.msgpack.Decoder(SharedReplies).decode


def is_shared(key: bytes) -> bool:
    """Return whether the record at this key of the table REQUEST holds several replies (`SharedReplies`)."""
    return keys.queue_of(key) == keys.QUEUE_MAX


def cleanup_ms(expires_ms: int) -> int:
    """Return when to delete a record of cached replies: its expiry time, rounded up to `_CLEANUP_INTERVAL_MS`."""
    return -(-expires_ms // _CLEANUP_INTERVAL_MS) * _CLEANUP_INTERVAL_MS


class ReplyCache:
    """Stores and finds cached replies. The keys are made by `keys.request`."""

    def __init__(self, txn: Tables, cluster: Cluster, wall_timers: TimerIndex, cleanup_timers: TimerIndex) -> None:
        self._txn = txn
        self._cluster = cluster
        self._wall_timers = wall_timers
        self._cleanup_timers = cleanup_timers
        #: In-memory index of the replies that are stored several to a record: expiry time >> `_BUCKET_BITS` -> request
        #: key -> key of the record that holds the reply.
        self._buckets: dict[int, dict[bytes, bytes]] = {}
        #: Key -> record of several cached replies, for the records that the current log entry has created. They are
        #: written to the tables at the end of the entry.
        self.open: dict[bytes, SharedReplies] = {}
        #: Expiry time -> key of the record in `open` to which the next reply with that expiry time is added.
        self._next: dict[int, bytes] = {}
        #: The `keep_ms` of the current entry's latest shared reply or None, its record, and its bucket of the index.
        self._last_keep_ms: int | None = None
        self._last_record_key = b""
        self._last_replies: dict[bytes, msgspec.Raw] = {}
        self._last_bucket: dict[bytes, bytes] = {}
        #: False if no reply is stored in a record of its own, so that lookups can skip the table. True if there may be
        #: such a record, and None if the table must be checked to find out.
        self._has_unshared: bool | None = None
        for record_key, value in txn.scan(*_SHARED):
            shared = decode_shared(value)
            if shared.expires_ms > cluster.wall_ms:
                self._bucket(shared.expires_ms).update(dict.fromkeys(shared.replies, record_key))

    def find(self, key: bytes) -> CachedReply | None:
        """Return the cached reply to a request, or None. The reply may have expired."""
        for record_keys in self._buckets.values():
            if key in record_keys and (shared := self._read_shared(record_keys[key])) is not None:
                return CachedReply(shared.expires_ms, shared.replies[key])
        if self._has_unshared is False or (value := self._read_unshared(key)) is None:
            return None
        return decode_cached_reply(value)

    def contains_any(self, request_keys: list[bytes]) -> bool:
        """Return whether one of the requests has a cached reply that has not expired."""
        if self._has_unshared is False and all(
            bucket.keys().isdisjoint(request_keys) for bucket in self._buckets.values()
        ):
            return False
        return any(cached.expires_ms > self._cluster.wall_ms for cached in filter(None, map(self.find, request_keys)))

    def put(self, key: bytes, keep_ms: int, reply: msgspec.Struct) -> None:
        """Cache the reply to a request that has no unexpired reply in a shared record."""
        if keep_ms != self._last_keep_ms or self._has_unshared is not False or len(self._last_replies) == _SHARED_MAX:
            self._put_anywhere(key, keep_ms, reply)
        else:
            self._last_replies[key] = msgspec.Raw(records.encode(reply))
            self._last_bucket[key] = self._last_record_key

    def _put_anywhere(self, key: bytes, keep_ms: int, reply: msgspec.Struct) -> None:
        """Like `put`, for a reply that may not belong into the record of the previous reply."""
        txn = self._txn
        cluster = self._cluster
        if self._has_unshared is not False and (value := self._read_unshared(key)) is not None:
            self._wall_timers.remove(decode_cached_reply(value).expires_ms, key)
            txn.delete(key)
        expires_ms = keys.after(cluster.wall_ms, keep_ms)
        if keep_ms > SHARED_MS_MAX or cluster.version < versions.SHARED_REPLIES:
            self._has_unshared = True
            txn.put(key, records.encode((expires_ms, reply)))
            self._wall_timers.add(expires_ms, key)
            return
        record_key = self._next.get(expires_ms)
        if record_key is None or len(self.open[record_key].replies) == _SHARED_MAX:
            record_key = self._next[expires_ms] = keys.shared_replies(cluster.index, len(self.open))
            self.open[record_key] = SharedReplies(expires_ms, {})
        self._last_keep_ms = keep_ms
        self._last_record_key = record_key
        self._last_bucket = self._bucket(expires_ms)
        self._last_replies = self.open[record_key].replies
        self._last_replies[key] = msgspec.Raw(records.encode(reply))
        self._last_bucket[key] = record_key

    def discard_shared(self, key: bytes) -> None:
        """Remove a reply from its shared record, so that `put` may cache a newer reply to the same request."""
        for record_keys in self._buckets.values():
            record_key = record_keys.pop(key, None)
            if record_key is not None and (shared := self._read_shared(record_key)) is not None:
                del shared.replies[key]
                if record_key not in self.open:
                    self._txn.put(record_key, records.encode(shared))

    def put_all(self, request_keys: list[bytes], keep_ms: int, replies: Iterable[msgspec.Struct]) -> None:
        """Write the same records as a `put` of each reply, but faster. The keys must be distinct."""
        keys_left = iter(request_keys)
        replies_left = iter(replies)
        for key, reply in zip(keys_left, replies_left, strict=True):
            self.put(key, keep_ms, reply)
            if self._has_unshared is False:  # `put` has used a shared record, and has no other records to replace
                room = _SHARED_MAX - len(self._last_replies)
                more = list(islice(keys_left, room))
                encoded = map(msgspec.Raw, map(records.encode, islice(replies_left, room)))
                self._last_replies.update(zip(more, encoded, strict=True))
                self._last_bucket.update(zip(more, repeat(self._last_record_key)))

    def flush(self) -> None:
        """Write the cached replies that the current log entry has buffered in `open`, and set timers to delete them."""
        for record_key, shared in self.open.items():
            self._txn.put(record_key, records.encode(shared))
            self._cleanup_timers.add(cleanup_ms(shared.expires_ms), record_key)
        self.open.clear()
        self._next.clear()
        self._last_keep_ms = None

    def on_records_removed(self) -> None:
        """Called after `Expire` may have removed records.

        Makes the next lookup check again whether any reply is still stored in a record of its own.
        """
        if self._has_unshared:
            self._has_unshared = None

    def _read_shared(self, record_key: bytes) -> SharedReplies | None:
        """Return the record at this key, which holds the cached replies to several requests, or None if it is gone or
        expired.

        An expired record must be ignored, because one of its requests may have a newer reply in another record.
        """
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
        """Return the index bucket for this expiry time.

        Creating a new bucket also drops the buckets that have expired.
        """
        number = expires_ms >> _BUCKET_BITS
        if number not in self._buckets:
            now = self._cluster.wall_ms >> _BUCKET_BITS
            self._buckets = {bucket: record_keys for bucket, record_keys in self._buckets.items() if bucket >= now} | {
                number: {}
            }
        return self._buckets[number]
