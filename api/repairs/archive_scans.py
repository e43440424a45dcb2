"""Indexes of the archive that a replay needs besides its range: ended dead letters, and what purges have removed.

A node reads each record once, and caches the index for the later steps. The archive only grows, so a later request
reads only the new log entries. One request reads a bounded part, and the client repeats it until the index is complete.
"""

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter
from typing import ClassVar, Final, NamedTuple, override
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from raftq.api.archive.reader import ArchiveReader, decode_messages
from raftq.api.http.problems import Problem
from raftq.api.request.shared_state import SharedState
from raftq.queues import message_format, records
from raftq.queues.archive.queries import AFTER_ENTRY, Position, Query, Span, without
from raftq.queues.archive.records import FINISHED, PURGE_OUTCOMES, PURGED, REMAINS, Leftover, Messages
from raftq.queues.blocks import Block
from raftq.queues.features import copy_records

#: One request reads at most this many pages, each of at most this many records.
_PAGES_MAX: Final = 20
_PAGE_RECORDS: Final = 2000
#: Number of messages that are indexed before other tasks get a turn.
_STEP_MESSAGES: Final = 500
#: An unused index is dropped after this long. The slowest replay takes a step every 100 seconds.
_IDLE_SECONDS: Final = 120.0
#: Number of messages that share one bitmap of `PurgedMessages`.
_BITMAP_MESSAGES: Final = 1024

_decode_leftover = msgspec.msgpack.Decoder(Leftover).decode


class Departure(NamedTuple):
    """A message that has left its queue, with the facts that decide the identity of its copy."""

    queue_number: int
    number: int
    enqueued_at_ms: int
    left_at_ms: int
    is_purged: bool
    has_signal: bool

    @classmethod
    def of(cls, record: Messages, offset: int, data: bytes) -> Departure:
        """`data` is the packed message at this offset of the record."""
        return cls(
            record.queue_number,
            record.first + offset,
            Block(record.block).enqueued_at_ms,
            record.at_ms,
            record.outcome in PURGE_OUTCOMES,
            message_format.has_signal(data),
        )


class ArchiveScan(ABC):
    """An index of the records of the queue `key` from the wall time `since_ms` on."""

    kinds: ClassVar[tuple[int, ...]]

    def __init__(self, key: str, since_ms: int) -> None:
        self._query = Query(
            key, self.kinds, newest_first=False, limit=_PAGE_RECORDS, whole_records=True, since_ms=since_ms
        )
        self._cursor: Position = 0, AFTER_ENTRY
        #: The log entries that the scan has passed, although no node could supply them.
        self._gaps: set[Span] = set()
        self._lock = asyncio.Lock()

    @abstractmethod
    def _add(self, record: bytes) -> Iterator[None]:
        """Index an encoded record, and yield once for each of its messages."""

    async def can_serve(self, reader: ArchiveReader, since_ms: int) -> bool:
        """Return False if the index lacks records that a new scan would find."""
        await reader.load_coverage(self._query.streams)
        passed_gaps = [gap._replace(after=max(gap.after, reader.whole.after)) for gap in self._gaps]
        filled_gaps = without(passed_gaps, reader.gaps(self._query.streams))
        return self._query.since_ms <= since_ms and not filled_gaps

    async def read_until(self, reader: ArchiveReader, index: int) -> None:
        """Index the records up to this log entry. Raises Problem 409 if that takes another request."""
        end = index, AFTER_ENTRY
        async with self._lock:
            for _ in range(_PAGES_MAX):
                if self._cursor >= end:
                    return
                await self._read_page(reader, index)

        if self._cursor < end:
            detail = "The archive is still being searched for jobs that would run twice: try again in a moment."
            raise Problem("conflict", detail, reason="purge-recording")  # each client repeats after this reason

    async def _read_page(self, reader: ArchiveReader, index: int) -> None:
        items, cursor = await reader.page(replace(self._query, low=self._cursor, high=(index + 1, 0)))
        for count, _ in enumerate((None for item in items for _ in self._add(item.record)), 1):
            if not count % _STEP_MESSAGES:
                await asyncio.sleep(0)

        self._cursor = cursor or (index, AFTER_ENTRY)
        self._gaps.update(gap for gap in reader.gaps(self._query.streams) if gap.after < self._cursor[0])


class EndedDeadLetters(ArchiveScan):
    """The dead letters that have ended in a dead-letter queue. A redriven message is never archived there."""

    kinds = FINISHED, PURGED

    def __init__(self, key: str, since_ms: int) -> None:
        super().__init__(key, since_ms)
        #: `_origin_key` of a dead letter -> the log entry that archived its last end, and that end. A repair can bring
        #: a dead letter back, which then ends again.
        self._ends: dict[int, tuple[int, Departure]] = {}

    def last_end(self, dead_job: Messages, index: int) -> Departure | None:
        """Return the last end of an archived job's dead letter, or None unless that was by this log entry."""
        end = self._ends.get(_origin_key(dead_job.queue_number, dead_job.first, dead_job.at_ms))
        return end[1] if end is not None and end[0] <= index else None

    @override
    def _add(self, record: bytes) -> Iterator[None]:
        letters = decode_messages(record)
        if letters.outcome == "dead":  # these wait in a further dead-letter queue
            return

        block = Block(letters.block)
        removed = records.decode_bits(letters.removed)
        for offset, data in enumerate(block.messages(0, block.count)):
            is_present = data and not removed >> offset & 1
            if is_present and (origin := message_format.extension_of(data).dead) is not None:
                key = _origin_key(origin.queue_number, origin.number, origin.dead_at_ms)
                self._ends[key] = letters.index, Departure.of(letters, offset, data)
            yield


def _origin_key(queue_number: int, number: int, dead_at_ms: int) -> int:
    """One integer needs less memory than a tuple. The time tells apart the dead letters from another cluster."""
    return queue_number << 128 | number << 64 | dead_at_ms


class PurgedCopies(ArchiveScan):
    """The records of copies that purges have removed. The archive has them among the leftovers of the purge."""

    kinds = (REMAINS,)

    def __init__(self, key: str, since_ms: int) -> None:
        super().__init__(key, since_ms)
        #: Queue number -> (first sequence number, record) of each page of copies, in ascending order.
        self._pages: dict[int, list[tuple[int, copy_records.PageRecord]]] = {}
        #: Identity -> the queue number and the sequence number of its last copy, and the expiry time of its record.
        self.last_copies: dict[bytes, tuple[int, int, int]] = {}

    def identity_of(self, message: Departure) -> bytes | None:
        """Return the identity of a purged message's original, or None if the message is no copy."""
        pages = self._pages.get(message.queue_number, [])
        if not (count_before := bisect_right(pages, message.number, key=itemgetter(0))):
            return None

        first, page = pages[count_before - 1]
        return page.identity_at(message.number - first)

    @override
    def _add(self, record: bytes) -> Iterator[None]:
        leftover = _decode_leftover(record)
        if leftover.key[:1] == copy_records.COPY_PAGE:
            queue_number, first = copy_records.start_of_page(leftover.key)
            page = copy_records.decode_page(leftover.value)
            if page.stored:
                insort(self._pages.setdefault(queue_number, []), (first, page), key=itemgetter(0))
            for offset in range(page.stored):
                if (identity := page.identity_at(offset)) is not None:
                    self.last_copies[identity] = queue_number, first + offset, page.expires_ms
                yield
        yield


class PurgedMessages(ArchiveScan):
    """The positions of the messages that purges have removed."""

    kinds = (PURGED,)

    def __init__(self, key: str, since_ms: int) -> None:
        super().__init__(key, since_ms)
        #: (queue number, sequence number // `_BITMAP_MESSAGES`) -> a bit for each purged message.
        self._bitmaps: dict[tuple[int, int], int] = {}

    def has(self, queue_number: int, number: int) -> bool:
        part, bit = divmod(number, _BITMAP_MESSAGES)
        return bool(self._bitmaps.get((queue_number, part), 0) >> bit & 1)

    @override
    def _add(self, record: bytes) -> Iterator[None]:
        messages = decode_messages(record)
        removed = records.decode_bits(messages.removed)
        for offset in range(messages.count):
            if not removed >> offset & 1:
                part, bit = divmod(messages.first + offset, _BITMAP_MESSAGES)
                key = messages.queue_number, part
                self._bitmaps[key] = self._bitmaps.get(key, 0) | 1 << bit
            yield


class ScanCache:
    def __init__(self) -> None:
        self._scans: dict[tuple[type, str], ArchiveScan] = {}
        self._timers: dict[tuple[type, str], asyncio.TimerHandle] = {}

    async def get[S: ArchiveScan](self, kind: type[S], reader: ArchiveReader, key: str, since_ms: int, index: int) -> S:
        """Return an index of the queue's archive from a wall time up to a log entry. Raises Problem 409."""
        name = kind, key
        scan = self._scans.get(name)
        if not isinstance(scan, kind) or not await scan.can_serve(reader, since_ms):
            scan = self._scans[name] = kind(key, since_ms)

        if name in self._timers:
            self._timers[name].cancel()
        self._timers[name] = asyncio.get_running_loop().call_later(_IDLE_SECONDS, self._drop, name)

        await scan.read_until(reader, index)
        return scan

    def _drop(self, name: tuple[type, str]) -> None:
        self._scans.pop(name, None)
        del self._timers[name]


_CACHES: Final = WeakKeyDictionary[SharedState, ScanCache]()


def cache_of(shared: SharedState) -> ScanCache:
    return _CACHES.setdefault(shared, ScanCache())
