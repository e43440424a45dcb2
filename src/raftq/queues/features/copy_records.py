"""Records which originals a queue has got a copy of, and the origin of each copy. `copies` has the rule.

The records contain numbers, times, identities and names of queues, but no body, key or id of a client. They last for
`KEEP_MS`, and are never evicted. A copy keeps its identity as long as it keeps its position: a move, an edit or a
redrive gives it a new one.

Owns the tables COPIED, COPY_PAGE, COPY_COUNT and COPY_SOURCE. Invariant: each record in COPIED or COPY_SOURCE belongs
to one page, which has the timer, and whose removal removes the record.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.expiry import CLEANUP_HANDLERS, GLOBAL_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State

#: Table: (`owner_of` the queue, identity) -> CopiedRecord. All partitions share the key, because a copy without a
#: routing key may go to any of them.
COPIED: Final = keys.table(b"\xf0")
#: Table: (queue, sequence number of the first stored copy, counter) -> PageRecord, for the copies of one command.
COPY_PAGE: Final = keys.table(b"\xf1", cleanup_order=241)
#: Table with a single record: the number of copies in all pages. It exists only while there are pages.
COPY_COUNT: Final = keys.table(b"\xf2")
#: Table: the key of a page -> the key of the queue that its copies came from. Only for pages with a replace key.
COPY_SOURCE: Final = keys.table(b"\xf3")

KEEP_MS: Final = 7 * 86_400_000
#: Maximum number of recorded copies in a cluster.
RECORDS_MAX = 50_000_000
IDENTITY_BYTES: Final = 24
#: The identity of a copy whose sender has named no original.
ANONYMOUS: Final = bytes(IDENTITY_BYTES)

#: (identity, first enqueue time) of one copy.
_ENTRY: Final = struct.Struct(f">{IDENTITY_BYTES}sQ")
_PAGE_KEY: Final = struct.Struct(">cIQQ")


class CopiedRecord(msgspec.Struct, array_like=True, gc=False):
    #: The queue or partition that got the copy. Once a purge has renumbered it, the record has no effect.
    queue_number: int
    expires_ms: int
    #: The outcome that later copies of the original get.
    outcome: int


class PageRecord(msgspec.Struct, array_like=True, gc=False):
    expires_ms: int
    owner: int
    #: The first `stored` entries belong to consecutive sequence numbers. The other copies were left out.
    stored: int
    entries: bytes

    def record_keys(self) -> Iterator[bytes]:
        """Yield the key in COPIED for each entry."""
        prefix = keys.queue_prefix(COPIED, self.owner)
        return (prefix + identity for identity, _ in _ENTRY.iter_unpack(self.entries))

    def identity_at(self, offset: int) -> bytes | None:
        """Return the identity of the message that is `offset` behind the page's first, or None if it has none."""
        identity = _ENTRY.unpack_from(self.entries, offset * _ENTRY.size)[0] if offset < self.stored else ANONYMOUS
        return None if identity == ANONYMOUS else identity


decode_copied = msgspec.msgpack.Decoder(CopiedRecord).decode
decode_page = msgspec.msgpack.Decoder(PageRecord).decode


def owner_of(state: State, queue: QueueRecord) -> int:
    """Return a number that all partitions of a queue share, and that a purge does not change."""
    whole = state.partitioned.get(state.whole_queue_key(queue.key))
    return queue.ids_number if whole is None else whole.number


def find(state: State, owner: int, identity: bytes) -> int | None:
    """Return the recorded outcome if the queue has got a copy of this original."""
    value = state.txn.get(keys.queue_prefix(COPIED, owner) + identity)
    if value is None:
        return None
    record = decode_copied(value)
    is_purged = state.queues.peek_number(record.queue_number) is None
    return None if is_purged or record.expires_ms <= state.cluster.wall_ms else record.outcome


def count(state: State) -> int:
    value = state.txn.get(COPY_COUNT)
    return 0 if value is None else records.decode_int(value)


def _change_count(state: State, change: int) -> None:
    if total := count(state) + change:
        state.txn.put(COPY_COUNT, records.encode(total))
    else:
        state.txn.delete(COPY_COUNT)


def original_number(identity: bytes) -> int:
    """Return the sequence number of the original, which `api/repairs/copy_identities.py` puts into an identity."""
    return int.from_bytes(identity[11:18], "big")  # without its highest byte, which has a flag


def start_of_page(page_key: bytes) -> tuple[int, int]:
    """Return the queue number and the sequence number of a page's first stored copy."""
    _, queue_number, number, _ = _PAGE_KEY.unpack(page_key)
    return queue_number, number


def source_key(page_key: bytes) -> bytes:
    return COPY_SOURCE + page_key[1:]


def add(
    state: State, queue: QueueRecord, copies: Sequence[tuple[bytes, int, int]], stored: int, source: str | None
) -> None:
    """Record (identity, first enqueue time, outcome) of copies. The first `stored` are the queue's next messages."""
    entries = b"".join([_ENTRY.pack(identity, first_ms) for identity, first_ms, _ in copies])
    page = PageRecord(keys.after(state.cluster.wall_ms, KEEP_MS), owner_of(state, queue), stored, entries)
    for key, (identity, _, outcome) in zip(page.record_keys(), copies, strict=True):
        if identity != ANONYMOUS:
            state.txn.put(key, records.encode(CopiedRecord(queue.number, page.expires_ms, outcome)))
    last_key = _page_key_at(state, queue, queue.next_number)
    counter = 0 if last_key is None else _PAGE_KEY.unpack(last_key)[3] + 1
    page_key = _PAGE_KEY.pack(COPY_PAGE, queue.number, queue.next_number, counter)
    state.txn.put(page_key, records.encode(page))
    if source is not None:
        state.txn.put(source_key(page_key), source.encode())
    state.cleanup_timers.add(page.expires_ms, page_key)
    _change_count(state, len(copies))


def _page_key_at(state: State, queue: QueueRecord, number: int) -> bytes | None:
    """Return the key of the last page that begins at or before this sequence number."""
    end = _PAGE_KEY.pack(COPY_PAGE, queue.number, number + 1, 0)
    return next(state.txn.keys(keys.queue_prefix(COPY_PAGE, queue.number), end, reverse=True), None)


class OriginLookup:
    """Finds the origins of a queue's messages. It caches a page, so use it only while the tables do not change."""

    def __init__(self, state: State, queue: QueueRecord) -> None:
        self._state = state
        self._queue = queue
        self._has_pages = _page_key_at(state, queue, queue.next_number) is not None
        self._key = b""
        self._numbers = range(0)
        self._entries = b""

    def find(self, number: int) -> tuple[bytes, int] | None:
        """Return (identity, first enqueue time) if the message with this sequence number is a recorded copy."""
        if self._has_pages and number not in self._numbers:
            self._load(number)
        if number not in self._numbers:
            return None
        return _ENTRY.unpack_from(self._entries, (number - self._numbers.start) * _ENTRY.size)

    def source_of(self, number: int) -> str | None:
        """Return the key of the queue that this message was copied from, or None if that is not recorded."""
        value = None if self.find(number) is None else self._state.txn.get(source_key(self._key))
        return None if value is None else value.decode()

    def _load(self, number: int) -> None:
        key = _page_key_at(self._state, self._queue, number)
        if key is None or key == self._key:
            return
        page = decode_page(self._state.txn.get(key) or b"")
        first = _PAGE_KEY.unpack(key)[2]
        has_expired = page.expires_ms <= self._state.cluster.wall_ms
        self._key = key
        self._numbers = range(first, first if has_expired else first + page.stored)
        self._entries = page.entries


class PositionLookup:
    """Finds where a queue has stored its copies. It caches pages, so use it only while the tables do not change."""

    def __init__(self, state: State, owner: int) -> None:
        self._state = state
        self._owner = owner
        #: (queue number, expiry time) -> identity -> sequence number.
        self._pages: dict[tuple[int, int], dict[bytes, int]] = {}

    def find(self, identity: bytes, priority: int) -> MessagePosition | None:
        """Return the position that the copy has got. The message may have left since."""
        value = self._state.txn.get(keys.queue_prefix(COPIED, self._owner) + identity)
        if value is None:
            return None
        record = decode_copied(value)
        queue = self._state.queues.peek_number(record.queue_number)
        if queue is None:
            return None

        key = queue.number, record.expires_ms
        if key not in self._pages:
            self._pages[key] = dict(self._stored_copies(queue, record.expires_ms))
        number = self._pages[key].get(identity)
        return None if number is None else (queue.number, priority, number)

    def _stored_copies(self, queue: QueueRecord, expires_ms: int) -> Iterator[tuple[bytes, int]]:
        """Yield (identity, sequence number) from the pages with this expiry time.

        The wall time never goes back, so a queue's pages are sorted by their expiry too.
        """
        txn = self._state.txn

        def expiry_at(number: int) -> int:
            key = _page_key_at(self._state, queue, number)
            return 0 if key is None else decode_page(txn.get(key) or b"").expires_ms

        start = bisect_left(range(queue.next_number), expires_ms, key=expiry_at)
        end = _PAGE_KEY.pack(COPY_PAGE, queue.number, queue.next_number + 1, 0)
        for key, value in txn.scan(_PAGE_KEY.pack(COPY_PAGE, queue.number, start, 0), end):
            page = decode_page(value)
            if page.expires_ms > expires_ms:
                return
            stored = _ENTRY.iter_unpack(page.entries[: page.stored * _ENTRY.size])
            for number, (identity, _) in enumerate(stored, _PAGE_KEY.unpack(key)[2]):
                yield identity, number


def _on_page_due(step: ExpiryStep, key: bytes) -> None:
    value = step.state.txn.get(key) or b""
    step.remove(step.state.cleanup_timers, decode_page(value).expires_ms, key)
    _after_page_delete(step, key, value)


def _after_page_delete(step: ExpiryStep, page_key: bytes, page_value: bytes) -> None:
    """Remove the page's records, except those that a later copy of the same original has overwritten."""
    txn = step.state.txn
    page = decode_page(page_value)
    record_keys = list(page.record_keys())
    for key in record_keys:
        if (value := txn.get(key)) is not None:
            record = decode_copied(value)
            if record.queue_number == keys.queue_of(page_key) and record.expires_ms == page.expires_ms:
                txn.delete(key)
    if txn.get(source_key(page_key)) is not None:
        txn.delete(source_key(page_key))
    step.budget -= len(record_keys)
    _change_count(step.state, -len(record_keys))


GLOBAL_TIMER_HANDLERS[COPY_PAGE] = _on_page_due
CLEANUP_HANDLERS[COPY_PAGE] = _after_page_delete
TIMER_LOOKUPS[COPY_PAGE] = lambda state, value: (decode_page(value).expires_ms, state.cleanup_timers)
