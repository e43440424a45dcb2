"""The queries that a node answers from its archive files, for itself and for other nodes, and their results."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from raftq.queues import message_format, records
from raftq.queues.archive import withheld
from raftq.queues.archive.records import STREAM_OF_KIND, Messages
from raftq.queues.blocks import Block
from raftq.queues.features.message_history import DeliveryAttempt, HistoryRecord, Move, decode_history
from raftq.queues.records import MessagePosition
from raftq.queues.views.text_search import search_for

#: Where an item is in the archive, on every node: (log index, number within that entry). See `position_number`.
Position = tuple[int, int]
#: Above the number of every item of an entry.
AFTER_ENTRY: Final = 1 << 52


def position_number(kind: int, record: int, offset: int) -> int:
    """Number the message at `offset` of a record. `record` counts the records of its series in its log entry."""
    return kind << 48 | record << 20 | offset


class Span(NamedTuple):
    """The log entries after the index `after`, up to and including `last`, with the wall times of these two entries."""

    after: int
    after_ms: int
    last: int
    last_ms: int


def missing(whole: Span, spans: Iterable[Span]) -> list[Span]:
    """Return the parts of `whole` that are in none of the spans, in ascending order."""
    found = []
    index = whole.after
    index_ms = whole.after_ms
    for span in sorted(spans):
        if span.after >= whole.last:
            break
        if span.after > index:
            found.append(Span(index, index_ms, span.after, span.after_ms))
        if span.last > index:
            index = span.last
            index_ms = span.last_ms
    return [*found, Span(index, index_ms, whole.last, whole.last_ms)] if index < whole.last else found


def without(spans: Iterable[Span], holes: list[Span]) -> list[Span]:
    return [part for span in spans for part in missing(span, holes)]


class Query(msgspec.Struct, frozen=True):
    queue: str
    #: The kinds of records to read.
    kinds: tuple[int, ...]
    #: The items between these two positions are read, without the positions themselves.
    low: Position = (0, AFTER_ENTRY)
    high: Position = (1 << 62, 0)
    newest_first: bool = True
    limit: int = 50
    #: Return whole records instead of single messages. Only the conditions on time apply to them.
    whole_records: bool = False
    #: Both times are inclusive.
    since_ms: int = 0
    until_ms: int = 1 << 62
    #: The forms of the search text: see `search_forms`. A message must contain one of them.
    texts: tuple[bytes, ...] = ()
    outcomes: tuple[str, ...] = ()
    worker: str | None = None
    partition: int | None = None
    message: MessagePosition | None = None
    #: Only the message that had this position before a move, and only messages whose wait for a signal timed out.
    #: Nodes before 0.9.0 ignore both conditions, so the caller must check them again.
    moved_from: MessagePosition | UnsetType = UNSET
    timed_out: bool | UnsetType = UNSET

    @property
    def entries(self) -> Span:
        """The log entries that may have items between the two positions. The span has no times."""
        return Span(self.low[0] - (self.low[1] != AFTER_ENTRY), 0, self.high[0] - (self.high[1] == 0), 0)

    @property
    def streams(self) -> list[int]:
        """The sets of files that have these kinds of records."""
        return sorted({STREAM_OF_KIND[kind] for kind in self.kinds})


class Item(msgspec.Struct, array_like=True, gc=False):
    position: Position
    kind: int
    #: The encoded record. Unless the query asks for whole records, it has exactly one message.
    record: bytes


class Result(msgspec.Struct):
    items: list[Item] = []
    #: The position after which the query continues. None if it has reached its end.
    cursor: Position | None = None
    #: True if some of the requested log entries turned out to be damaged or gone. The result then has no items.
    is_unreadable: bool = False


def history_of(record: Messages, number: int) -> HistoryRecord:
    value = (record.histories or {}).get(number)
    return HistoryRecord() if value is None else decode_history(value)


def has_moved_from(record: Messages, number: int, position: MessagePosition) -> bool:
    origins = [entry.origin for entry in history_of(record, number).entries if isinstance(entry, Move)]
    return any((origin.queue_number, origin.priority, origin.number) == position for origin in origins)


def attempts_of(record: Messages, number: int) -> list[DeliveryAttempt]:
    """Return the unsuccessful attempts of a message in the queue that it left, the oldest first."""
    found: list[DeliveryAttempt] = []
    for entry in history_of(record, number).entries:
        if isinstance(entry, Move):
            found.clear()
        elif isinstance(entry, DeliveryAttempt):
            found.append(entry)
    return found


def last_lease_of(record: Messages, number: int) -> tuple[str | None, int | None]:
    """Return the worker and the start of the lease with whose end the message left its queue, as far as known."""
    attempts = [] if record.outcome == "acked" else attempts_of(record, number)
    if attempts and attempts[-1].ended_ms == record.at_ms:
        return attempts[-1].worker, attempts[-1].began_ms
    if attempts and record.outcome == "deleted" and attempts[-1].outcome == "expired":
        # This is how a late SQS delete looks. An operator's deletion looks the same, so no run time is claimed.
        return attempts[-1].worker, None
    return record.worker, record.leased_at_ms


def matching(query: Query, record: Messages, offsets: range) -> Iterator[tuple[int, Messages]]:
    """Yield (offset, a record with only that message) for the messages at `offsets` that match the query.

    The message is expanded, so that pages are limited by their plain size. Raises DamagedBody.
    """
    if query.outcomes and record.outcome not in query.outcomes:
        return
    if query.partition not in (None, record.partition):
        return
    if query.worker not in (None, record.worker) and not record.histories:
        return
    if query.moved_from and not record.histories:
        return
    if query.message is not None:
        wanted = query.message[2] - record.first
        is_here = query.message[:2] == (record.queue_number, record.priority) and wanted in offsets
        offsets = range(wanted, wanted + is_here)
    block = Block(record.block)
    removed = records.decode_bits(record.removed)
    for offset in offsets:
        number = record.first + offset
        if removed >> offset & 1 or (query.worker is not None and query.worker != last_lease_of(record, number)[0]):
            continue
        if query.moved_from and not has_moved_from(record, number, query.moved_from):
            continue
        [data] = block.messages(offset, 1)
        if query.timed_out and message_format.extension_of(data).signal != message_format.TIMED_OUT:
            continue
        if query.texts and not _contains(query.texts, record, number, data):
            continue
        if (mode := withheld.mode_of(data)) == "off":
            continue
        if mode == "no-bodies":
            data = message_format.without_body(data)
        history = (record.histories or {}).get(number)
        yield (
            offset,
            msgspec.structs.replace(
                record,
                first=number,
                count=1,
                block=record.block[:8] + message_format.pack([message_format.expand(data)]),
                has_bodies=record.has_bodies and mode == "on",
                histories=None if history is None else {number: history},
                removed=b"",
            ),
        )


def _contains(texts: tuple[bytes, ...], record: Messages, number: int, data: bytes) -> bool:
    message = message_format.unpack_message(data)
    reasons = "\n".join([message.group, record.reason, *[attempt.error for attempt in attempts_of(record, number)]])
    fields = message.body, message.attributes, reasons.encode(), message.extension.wait_text
    return search_for(texts).is_in(b"\n".join(fields))
