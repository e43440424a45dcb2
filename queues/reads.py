"""Read-only queries about queues, their counters, and their messages, which are read without leasing them.

Counts come from the queue records. A page of messages reads little more than it returns. Invariant: a view shows the
state after a log entry, never within one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from heapq import merge
from itertools import repeat, takewhile
from operator import add, itemgetter
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import astuple

from raftq.queues import dedup, keys, message_format, records
from raftq.queues.active_leases import ActiveLease, LeasedMessageInfo
from raftq.queues.blocks import Block
from raftq.queues.command_base import QueueCommand
from raftq.queues.counters import COUNTS, TOTALS, counter_values
from raftq.queues.enqueue import Enqueue
from raftq.queues.leases import Leased
from raftq.queues.records import (
    Head,
    LeaseRecord,
    MessagePosition,
    MessageRange,
    QueueRecord,
    QueueSettings,
    WorkerLeaseRecord,
)
from raftq.queues.state import State

#: Maximum number of lease records that one call scans, and their maximum total size. Most of these leases may already
#: be settled.
LEASES_SCANNED_MAX = 500
LEASES_BYTES_MAX = 128 * 1024
#: A page of results ends early once its messages reach this total size.
PAGE_BYTES_MAX = 256 * 1024
#: A page of queues ends early once it has read this many bytes of blocks to find the age of their oldest messages.
_AGES_BYTES_MAX = 8 * 1024 * 1024
#: Up to this many consecutive messages are looked up one by one, because a scan may have to read a whole block to
#: start.
_POINT_LOOKUPS_MAX = 32

MessageState = Literal["ready", "delayed", "leased"]
#: Special cursor for pages of messages in any state: start after the newest message.
END = "end"
#: A message's position in its queue: (priority, sequence number).
Position = tuple[int, int]

_COUNTER_NAMES = COUNTS + TOTALS


class Delivery(msgspec.Struct, gc=False, frozen=True, omit_defaults=True):
    priority: int
    number: int
    #: Number of deliveries so far, including this delivery.
    deliveries: int
    failures: int
    enqueued_at_ms: int
    #: The packed message. Decode it with `message_format.unpack_message`.
    data: bytes
    #: The reason given with the message's last nack in this queue, if any. See `message_format.Extension.last_reason`.
    nack_reason: str | None = None
    #: The progress that an earlier attempt reported last, as JSON text, or b"".
    progress: bytes = b""
    #: Key of the batch that the message is a part of. "" if it is in no batch but has follow-up messages, and None if
    #: it has neither.
    batch: str | None = None
    #: True if the job's result is not needed: its batch retains no results, and no follow-up takes the result.
    drops_result: bool = False


class PeekedMessage(NamedTuple):
    priority: int
    number: int
    #: Number of deliveries so far. It is 0 for a leased message whose lease was not found.
    deliveries: int
    failures: int
    enqueued_at_ms: int
    data: bytes
    state: MessageState
    #: Wall time at which a delayed message becomes ready.
    due_ms: int | None = None
    #: Estimated wall time at which the lease expires.
    deadline_ms: int | None = None
    #: The reason given with the message's last nack, in this queue or in the queue that it came from.
    nack_reason: str | None = None
    #: The worker that leased the message, and the wall time of that lease. None if unknown.
    worker: str | None = None
    leased_at_ms: int | None = None


class LeasedMessage(NamedTuple):
    """A leased message, with the id of its lease and its slot in that lease."""

    lease_id: int
    slot: int
    message: PeekedMessage


class QueueInfo(msgspec.Struct):
    key: str
    number: int
    settings: QueueSettings
    created_index: int
    #: Number of ready messages, including messages that are blocked because their group has reached its limit.
    ready: int
    leased: int
    delayed: int
    #: Total packed size of the live messages, including attributes and group keys.
    bytes: int
    enqueued: int
    delivered: int
    acked: int
    nacked: int
    released: int
    expired: int
    duplicates: int
    dead_lettered: int
    discarded: int
    rejected: int
    removed: int
    redriven: int
    #: Wall time at which the oldest ready message was enqueued, or at which its initial delay ended.
    oldest_ready_ms: int | None
    #: Number of partitions, if the queue is partitioned. The counts above are then sums over all partitions.
    partitions: int | None = None
    #: The queue's options by name, such as rate limits. See `features.queue_options`.
    options: Mapping[str, int] = {}


class QueueCounters(NamedTuple):
    """The counters of one queue."""

    key: str
    #: The values of `counters.COUNTS` and `counters.TOTALS`, in that order.
    values: tuple[int, ...]
    #: Wall time at which the oldest ready message started to age, as in `QueueInfo`.
    oldest_ready_ms: int | None
    created_index: int


def deliveries_still_leased(state: State, leased: Leased) -> list[Delivery | None]:
    """Return the messages of an earlier lease by slot, with None for each slot that the lease no longer holds."""
    found: list[Delivery | None] = [None] * sum(leased_range.count for leased_range in leased.ranges)
    value = state.txn.get(keys.lease(leased.queue_number, leased.lease_id))
    # Check the queue too: after a purge, the lease record may still exist until the cleanup removes it.
    if value is not None and state.queues.by_number(leased.queue_number) is not None:
        for slot, message_range, number in records.unsettled_slots(records.decode_lease(value)):
            found[slot] = _delivery(state, leased.queue_number, message_range, number)
    return found


def _find_slot(lease: LeaseRecord, priority: int, number: int) -> tuple[int, MessageRange] | None:
    """Return the slot in which the lease holds this message, and the range that contains it, or None."""
    first = 0
    for message_range in lease.ranges:
        if (
            message_range.first <= number < message_range.first + message_range.count
            and message_range.priority == priority
        ):
            slot = first + number - message_range.first
            return None if records.decode_bits(lease.settled) >> slot & 1 else (slot, message_range)
        first += message_range.count
    return None


def deliveries_of_range(message_range: MessageRange, block: Block, reasons: Mapping[int, str]) -> list[Delivery]:
    """Return a `Delivery` for each message of a leased range.

    `reasons` maps the sequence number of a message to the reason of its last nack.
    """
    data = block.messages(message_range.first - message_range.block, message_range.count)
    numbers = range(message_range.first, message_range.first + message_range.count)
    shared_fields = repeat(message_range.deliveries), repeat(message_range.failures), repeat(block.enqueued_at_ms)
    if not reasons:
        return list(map(Delivery, repeat(message_range.priority), numbers, *shared_fields, data))
    return list(map(Delivery, repeat(message_range.priority), numbers, *shared_fields, data, map(reasons.get, numbers)))


def _delivery(
    state: State, queue: int, message_range: MessageRange, number: int, block: Block | None = None
) -> Delivery:
    block = block or state.blocks.block_of(queue, message_range)
    [data] = block.messages(number - message_range.block, 1)
    reason = state.waiting.reasons.find(queue, message_range.priority, number) if message_range.failures else None
    return Delivery(
        message_range.priority,
        number,
        message_range.deliveries,
        message_range.failures,
        block.enqueued_at_ms,
        data,
        reason,
    )


def _to_peeked(delivery: Delivery, state: MessageState, due_ms: int | None = None) -> PeekedMessage:
    *fields, reason, _progress, _batch, _drops_result = astuple(delivery)
    reason = message_format.extension_of(delivery.data).last_reason(delivery.failures, reason)
    return PeekedMessage._make((*fields, state, due_ms, None, reason, None, None))


class WaitingRange:
    """A range of ready or delayed messages, whose block is loaded only when the first message is read."""

    __slots__ = ("_block", "_due_ms", "_queue", "_tables", "message_range", "state")

    def __init__(
        self, tables: State, queue: QueueRecord, message_range: MessageRange, state: MessageState, due_ms: int | None
    ) -> None:
        self._tables, self._queue, self._due_ms = tables, queue.number, due_ms
        self.message_range, self.state = message_range, state
        self._block: Block | None = None

    @property
    def block(self) -> Block:
        if self._block is None:
            self._block = self._tables.blocks.block_of(self._queue, self.message_range)
        return self._block


class WaitingMessage(NamedTuple):
    """A ready or delayed message whose content has not been read yet."""

    number: int
    source: WaitingRange

    @property
    def priority(self) -> int:
        return self.source.message_range.priority

    @property
    def size(self) -> int:
        """The packed size of the message."""
        message_range = self.source.message_range
        return (
            message_range.bytes
            if message_range.count == 1
            else self.source.block.size(self.number - message_range.block, 1)
        )

    def read(self) -> PeekedMessage:
        source = self.source
        delivery = _delivery(source._tables, source._queue, source.message_range, self.number, source.block)
        return _to_peeked(delivery, source.state, source._due_ms)


class Reads:
    """Queries about queues and messages. Features extend this class, and `views.view.View` combines the subclasses."""

    __slots__ = ("_state",)

    def __init__(self, state: State) -> None:
        self._state = state

    def queue(self, key: str) -> QueueInfo | None:
        found = [self._info(queue, self._oldest_ready_ms(queue)) for queue in self._queue_records(key)]
        name = self._state.partitioned.get(key)
        if not found or name is None:
            return found[0] if found else None
        sums = {name: sum(getattr(info, name) for info in found) for name in _COUNTER_NAMES}
        oldest_ms = min((info.oldest_ready_ms for info in found if info.oldest_ready_ms is not None), default=None)
        return msgspec.structs.replace(
            found[0],
            key=key,
            number=name.number,
            created_index=name.created_index,
            oldest_ready_ms=oldest_ms,
            partitions=len(name.queues),
            **sums,
        )

    def _queue_records(self, key: str) -> list[QueueRecord]:
        """Return the record of the queue, or the records of all its partitions. Empty if the queue does not exist."""
        name = self._state.partitioned.get(key)
        found = [self._state.queues.peek(item) for item in ([key] if name is None else name.queues)]
        return [queue for queue in found if queue is not None]

    def options(self, _key: str) -> Mapping[str, int]:
        """Return the options of a queue. The feature `queue_options` overrides this default."""
        return {}

    def settings(self, key: str) -> QueueSettings | None:
        """Return the settings of the queue, without its counts."""
        found = self._queue_records(key)
        return found[0].settings if found else None

    def partitions(self, key: str) -> int | None:
        """Return the number of partitions, or None for an unpartitioned or unknown queue."""
        name = self._state.partitioned.get(key)
        return None if name is None else len(name.queues)

    def names(self, key: str) -> list[str]:
        """Return the keys under which clients can address a queue: its own key and, for a partition, the key of the
        partitioned queue.
        """
        whole, _, number = key.rpartition(".")
        return [key, whole] if number.isdecimal() and self.partitions(whole) is not None else [key]

    def key_of(self, number: int) -> str | None:
        """Return the key of the queue or partition with this number, or None."""
        queue = self._state.queues.by_number(number)
        return None if queue is None else queue.key

    def number_of(self, key: str) -> int:
        """Return the number of the queue or partition with this key. Raises KeyError."""
        queue = self._state.queues.peek(key)
        if queue is None:
            raise KeyError(key)
        return queue.number

    def partition(self, key: str, number: int) -> str:
        """Return the key of the partition of `key` that has this queue number, or else of its first partition.

        For an unpartitioned queue, return `key`.
        """
        name, queue = self._state.partitioned.get(key), self._state.queues.by_number(number)
        if name is None:
            return key
        return queue.key if queue is not None and queue.key in name.queues else name.queues[0]

    def queues(
        self,
        namespace: str | None,
        prefix: str = "",
        limit: int = 100,
        cursor: str | None = None,
        *,
        oldest: bool = True,
    ) -> tuple[list[QueueInfo], str | None]:
        """Return a page of queues whose names begin with `prefix`, sorted by name, and the cursor of the next page.

        Without a namespace, the page has queues of all namespaces, sorted by key. `oldest` also finds the age of each
        queue's oldest message, which takes most of the time: without it, no message is read. With it, a page ends early
        if it had to read large messages.
        """
        found, cursor = self._queues_page(namespace, prefix, limit, cursor, oldest)
        return [self._info(queue, oldest_ms) for queue, oldest_ms in found], cursor

    def counters_page(
        self,
        namespace: str | None,
        prefix: str = "",
        limit: int = 100,
        cursor: str | None = None,
        *,
        oldest: bool = True,
    ) -> tuple[list[QueueCounters], str | None]:
        """Return a page of queues like `queues`, but with only their counters."""
        found, cursor = self._queues_page(namespace, prefix, limit, cursor, oldest)
        return [
            QueueCounters(queue.key, counter_values(queue), age, queue.created_index) for queue, age in found
        ], cursor

    def queue_counters(self, key: str) -> QueueCounters | None:
        """Return the counters of one queue, without the age of its oldest message. Return None for an unknown queue."""
        queue = self._state.queues.peek(key)
        return None if queue is None else QueueCounters(key, counter_values(queue), None, queue.created_index)

    def changes(self, since: int = 0) -> tuple[int, list[str] | None]:
        """Return the latest change number, and the keys of the queues that changed after the change number `since`.

        The keys are None if they are no longer known: the caller must then read all queues.
        """
        return self._state.queues.changes.since(since)

    def _queues_page(
        self, namespace: str | None, prefix: str, limit: int, cursor: str | None, oldest: bool
    ) -> tuple[list[tuple[QueueRecord, int | None]], str | None]:
        """Return a page of queues, each with the time of its oldest ready message."""
        namespace_prefix = "" if namespace is None else f"{namespace}/"
        low = keys.name(f"{namespace_prefix}{prefix}")
        high = low + b"\xff"
        if cursor is not None:
            low = max(low, keys.name(f"{namespace_prefix}{cursor}") + b"\0")
        found: list[tuple[QueueRecord, int | None]] = []
        blocks = self._state.blocks
        read_max = blocks.read_bytes + _AGES_BYTES_MAX
        for _, value in self._state.txn.scan(low, high):
            if len(found) >= limit or blocks.read_bytes >= read_max:
                return found, found[-1][0].key.removeprefix(namespace_prefix) if found else cursor
            queue = self._state.queues.peek_number(records.decode_int(value))
            assert queue is not None, value
            found.append((queue, self._oldest_ready_ms(queue) if oldest else None))
        return found, None

    def counter_values(self, key: str) -> dict[str, int]:
        """Return the queue's values of `counters.COUNTS` and `counters.TOTALS` by name.

        Raises KeyError for an unknown queue.
        """
        found = self._queue_records(key)
        if not found:
            raise KeyError(key)
        return dict(zip(_COUNTER_NAMES, map(sum, zip(*map(counter_values, found), strict=True)), strict=True))

    def sums(self) -> dict[str, int]:
        """Return the number of `queues`, and each counter summed over all queues.

        From machine version 2 on, the cumulative totals include deleted queues.
        """
        cluster = self._state.cluster
        return {"queues": cluster.queues} | dict(zip(_COUNTER_NAMES, cluster.sums, strict=True))

    def growth(self, key: str | None, window_ms: int, now_ms: int) -> tuple[dict[str, int], int]:
        """Return how much each cumulative total grew in about the last `window_ms`, and the exact period covered, in
        ms.

        A `key` of None means all queues. Raises KeyError for an unknown queue.
        """
        queues: list[QueueRecord] | list[None] = [None] if key is None else self._queue_records(key)
        if not queues:
            raise KeyError(key)
        grown, elapsed_ms = self._state.queues.counters.growth(queues[0], window_ms, now_ms)
        for queue in queues[1:]:
            more, _ = self._state.queues.counters.growth(queue, window_ms, now_ms)
            grown = list(map(add, grown, more))
        return dict(zip(TOTALS, grown, strict=True)), elapsed_ms

    def active_leases(self, key: str, limit: int, after: int = 0) -> list[ActiveLease]:
        """Return a page of the queue's active leases (leases that name a worker and hold messages), the oldest first.

        A page is shorter if it had to read large messages. For the next page, pass the last lease id as `after`. An
        empty page is the end.
        """
        found: list[ActiveLease] = []
        size = 0
        per_queue = [self._state.active_leases.leases_of_queue(queue, after) for queue in self._queue_records(key)]
        for active_lease, read_bytes in merge(*per_queue, key=lambda item: item[0].lease_id):
            found.append(active_lease)
            size += read_bytes
            if len(found) >= limit or size >= PAGE_BYTES_MAX:
                break
        return found

    def all_active_leases(self, limit: int, after: tuple[int, int] = (0, 0)) -> list[tuple[str, ActiveLease]]:
        """Return a page of the active leases of all queues in all namespaces, each with the key of its queue.

        They are sorted by (queue number, lease id). For the next page, pass that pair of the last lease as `after`.
        """
        found: list[tuple[str, ActiveLease]] = []
        size, (number, lease_id) = 0, after
        while True:
            if number and (queue := self._state.queues.peek_number(number)) is not None:
                for active_lease, read_bytes in self._state.active_leases.leases_of_queue(queue, lease_id):
                    found.append((queue.key, active_lease))
                    size += read_bytes
                    if len(found) >= limit or size >= PAGE_BYTES_MAX:
                        return found
            following = self._state.active_leases.next_queue(number)
            if following is None:
                return found
            number, lease_id = following, 0

    def leased_message_infos(self, key: str, limit: int, after: tuple[int, int] = (0, -1)) -> list[LeasedMessageInfo]:
        """Return a page of the messages that the queue's active leases hold, the oldest lease first.

        For the next page, pass (lease id, slot) of the last message as `after`. An empty page is the end.
        """
        found: list[LeasedMessageInfo] = []
        queue, size = self._state.queues.peek(key), 0
        if queue is not None:
            for message, read_bytes in self._state.active_leases.messages(queue, after[0], after[1] + 1):
                found.append(message)
                size += read_bytes
                if len(found) >= limit or size >= PAGE_BYTES_MAX:
                    break
        return found

    def peek(
        self,
        key: str,
        state: MessageState | Literal["any"],
        limit: int,
        cursor: str | None = None,
        bytes_max: int = PAGE_BYTES_MAX,
    ) -> tuple[list[PeekedMessage], str | None]:
        """Return a page of messages in that state, without leasing them, and the cursor of the next page.

        Ready and delayed messages are sorted by position, and leased messages by lease. A page ends once it reaches
        `bytes_max`, and a page of leased messages may be empty although more follow. Messages in "any" state are in
        enqueue order; their cursor is never None, so that later messages can be read from it. Raises KeyError for an
        unknown queue, and ValueError for an invalid cursor.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        if state == "any":
            return self._any_page(queue, limit, cursor, bytes_max)
        if state == "leased":
            held, cursor = self.leased(key, limit, cursor)
            return [item.message for item in held], cursor
        priority, number = _parse_cursor(cursor, (keys.PRIORITY_MAX, 0))
        if priority > keys.PRIORITY_MAX:
            raise ValueError(f"invalid cursor: {cursor}")
        messages = self._delayed if state == "delayed" else self._ready
        return _page(messages(queue, priority, number), limit, bytes_max)

    def leased(self, key: str, limit: int, cursor: str | None = None) -> tuple[list[LeasedMessage], str | None]:
        """Return a page of leased messages like `peek`, each with its lease id and slot.

        Raises the same errors as `peek`.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        return self._leased_page(queue, limit, *_parse_cursor(cursor, (0, 0)))

    @property
    def last_lease(self) -> int:
        """The id of the newest lease of the cluster."""
        return self._state.cluster.last_lease

    def _ids_number(self, key: str) -> int | None:
        """Return the queue number under which the queue's dedup ids and cached replies are stored."""
        queues, name = self._queue_records(key), self._state.partitioned.get(key)
        if not queues:
            return None
        return queues[0].ids_number if name is None else name.number

    def has_cached_reply(self, command: QueueCommand) -> bool:
        """Return whether the reply cache has a reply for the command's request id. That reply may have expired."""
        key = dedup.request_key(self._state, command)
        return key is not None and self._state.reply_cache.find(key) is not None

    def enqueued_before_ms(self, command: Enqueue, position: tuple[int, int, int], dedup_id: str | None) -> int | None:
        """Return the wall time at which an earlier command enqueued the message that `command` would enqueue again.

        If the message is gone, the time is derived from the record of its dedup id or its cached reply. Return None if
        that record is gone too. `position` is the message's (queue number, priority, sequence number).
        """
        queue = self._state.queues.peek_number(position[0])
        found = None if queue is None else self.message(queue.key, *position[1:])
        if found is not None:
            return found.enqueued_at_ms
        number, settings = self._ids_number(command.queue), self.settings(command.queue)
        if number is None or settings is None:
            return None
        if dedup_id is not None:
            value = self._state.txn.get(keys.dedup(number, dedup_id))
            return None if value is None else dedup.decode_dedup(value).expires_ms - settings.dedup_window_ms
        if command.request is None:
            return None
        first = self._state.reply_cache.find(keys.request(number, Enqueue.request_tag(), command.request.id))
        return None if first is None else first.expires_ms - command.request.keep_ms

    def message(self, key: str, priority: int, number: int) -> PeekedMessage | None:
        """Return one live message, or None."""
        return self.search(key, priority, number)[0]

    def search(
        self, key: str, priority: int, number: int, below: int = keys.NUMBER_MAX
    ) -> tuple[PeekedMessage | None, int | None]:
        """Search for one live message, and return (message or None, continuation).

        One call scans a limited number of leases. If an older lease may hold the message, the continuation is the id of
        the last lease scanned: pass it as `below` to search on.
        """
        queue = self._state.queues.get(key)
        if queue is None or not 0 <= priority <= keys.PRIORITY_MAX or not 0 < number < keys.NUMBER_MAX:
            return None, None
        found = self.waiting(queue, priority, number)
        return (found.read(), None) if found is not None else self._leased_message(queue, priority, number, below)

    def is_live(self, position: MessagePosition) -> bool:
        """Return whether the message is still in its queue, in any state."""
        return self.key_of(position[0]) is not None and self._state.blocks.find_live(*position) is not None

    def state_of(self, position: MessagePosition) -> MessageState | None:
        """Return the state of a message without reading its content, or None if it is not in its queue."""
        queue = self._state.queues.by_number(position[0])
        if queue is None or not self.is_live(position):
            return None
        found = self.waiting(queue, *position[1:])
        return "leased" if found is None else found.source.state

    def record_bytes(self, position: MessagePosition) -> int:
        """Return the size of the block that contains the message, or 0 if the message does not exist."""
        message_range = None if self.key_of(position[0]) is None else self._state.blocks.find_live(*position)
        return 0 if message_range is None else message_range.bytes

    def waiting(self, queue: QueueRecord, priority: int, number: int) -> WaitingMessage | None:
        """Return one ready or delayed message, or None."""
        found = self._ready_message(queue, priority, number)
        found = found or next(self._delayed(queue, priority, number, priority), None)
        return found if found is not None and found.number == number else None

    def _ready_message(self, queue: QueueRecord, priority: int, number: int) -> WaitingMessage | None:
        """Return one ready message, or None. The cost does not depend on the number of other messages."""
        head = next((head for head in queue.heads if head.priority == priority), None)
        if head is None:
            return None
        for feature in self._state.hooks.by_queue[queue.number]:
            if (message_range := feature.find_ready_range(queue, priority, number)) is not None:
                return WaitingMessage(number, WaitingRange(self._state, queue, message_range, "ready", None))
        found = next(self._returned(queue, head, number), None) if head.returned else None
        if (found is None or found.number != number) and head.unread and number >= head.number:
            found = next(self._in_main_list(queue, head, number), None)
        return found if found is not None and found.number == number else None

    def _info(self, queue: QueueRecord, oldest_ready_ms: int | None) -> QueueInfo:
        return QueueInfo(
            key=queue.key,
            number=queue.number,
            settings=queue.settings,
            created_index=queue.created_index,
            ready=queue.ready,
            leased=queue.leased,
            delayed=queue.delayed,
            bytes=queue.bytes,
            enqueued=queue.enqueued,
            delivered=queue.delivered,
            acked=queue.acked,
            nacked=queue.nacked,
            released=queue.released,
            expired=queue.expired,
            duplicates=queue.duplicates,
            dead_lettered=queue.dead_lettered,
            discarded=queue.discarded,
            rejected=queue.rejected,
            removed=queue.removed,
            redriven=queue.redriven,
            oldest_ready_ms=oldest_ready_ms,
            options=self.options(queue.key),
        )

    def _oldest_ready_ms(self, queue: QueueRecord) -> int | None:
        """Return when the oldest ready message started to age, see `message_age`.

        That message is either in the age index, or has the lowest sequence number among the first undelayed messages of
        each source of ready messages. No other block is read.
        """
        if not queue.ready:
            return None
        indexed = [self._state.waiting.ages.oldest(queue.number, head.priority) for head in queue.heads]
        starts = [oldest.start_ms for oldest in indexed if oldest is not None]
        if firsts := [first for head in queue.heads for first in self._first_undelayed(queue, head)]:
            starts.append(self._state.blocks.stats(min(firsts)[1]).enqueued_at_ms)
        return min(starts)

    def _first_undelayed(self, queue: QueueRecord, head: Head) -> Iterator[tuple[int, bytes]]:
        """Yield (sequence number, block key) of the first message of each source of ready messages, unless that message
        had an initial delay.
        """
        waiting = self._state.waiting
        for message_range in [next(source, None) for source in waiting.ready.outside_main_list(queue, head)]:
            if message_range is not None and not waiting.ages.was_delayed(queue.number, message_range):
                yield message_range.first, self._state.blocks.key_of(queue.number, message_range)
        if head.unread:
            low = keys.position_key(keys.BLOCK, queue.number, head.priority, head.block)
            key = next(self._state.txn.keys(low, keys.priority_bounds(keys.BLOCK, queue.number, head.priority)[1]))
            yield max(keys.position_of(key)[1], head.number), key

    def _ready(self, queue: QueueRecord, priority: int, number: int) -> Iterator[WaitingMessage]:
        """Yield the ready messages from this position on, in delivery order."""
        for head in queue.heads:
            if head.priority <= priority:
                yield from self._ready_of_priority(queue, head, number if head.priority == priority else 0)

    def ready_below(self, queue: QueueRecord, priority: int, number: int, number_max: int) -> Iterator[PeekedMessage]:
        """Yield the ready messages with sequence numbers below `number_max`, from this position on, in
        delivery order.
        """
        for item in [head.priority for head in queue.heads if head.priority <= priority]:
            for message in self.ready_between(queue, item, number if item == priority else 0, number_max):
                yield message.read()

    def ready_between(
        self, queue: QueueRecord, priority: int, number: int, number_max: int
    ) -> Iterator[WaitingMessage]:
        """Yield the ready messages of one priority with sequence numbers from `number` up to, but not including,
        `number_max`.
        """
        if number_max - number <= _POINT_LOOKUPS_MAX:
            yield from filter(None, (self._ready_message(queue, priority, item) for item in range(number, number_max)))
            return
        for head in queue.heads:
            if head.priority == priority:
                yield from takewhile(
                    lambda item: item.number < number_max, self._ready_of_priority(queue, head, number)
                )

    def _ready_of_priority(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        return merge(
            *self._outside_main_list(queue, head, number), self._in_main_list(queue, head, number), key=itemgetter(0)
        )

    def _outside_main_list(self, queue: QueueRecord, head: Head, number: int) -> list[Iterator[WaitingMessage]]:
        """Return iterators over the ready messages outside the queue's main list: returned messages, and messages that
        features own.
        """
        owned = [
            feature.ready_ranges(queue, head.priority, number) for feature in self._state.hooks.by_queue[queue.number]
        ]
        return [
            self._returned(queue, head, number),
            *[self._owned_by_feature(queue, ranges, number) for ranges in owned],
        ]

    def _returned(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        low, high = keys.priority_bounds(keys.RETURNED, queue.number, head.priority)
        for _, value in self._state.txn.scan(self._scan_start(low, number), high):
            yield from self._messages(queue, records.decode_range(value), number, "ready")

    def _owned_by_feature(
        self, queue: QueueRecord, ranges: Iterator[MessageRange], number: int
    ) -> Iterator[WaitingMessage]:
        for message_range in ranges:
            yield from self._messages(queue, message_range, number, "ready")

    def _in_main_list(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        low, high = keys.priority_bounds(keys.BLOCK, queue.number, head.priority)
        number = max(number, head.number)
        for key in self._state.txn.keys(self._scan_start(low, number), high):
            yield from self._messages(queue, self._state.blocks.full_range(key), number, "ready")

    def _delayed(
        self, queue: QueueRecord, priority: int, number: int, last_priority: int = 0
    ) -> Iterator[WaitingMessage]:
        """Yield the delayed messages from this position on, sorted by position."""
        (low, _), (_, high) = (
            keys.priority_bounds(keys.DELAYED, queue.number, item) for item in (priority, last_priority)
        )
        for key, value in self._state.txn.scan(self._scan_start(low, number), high):
            due = records.decode_delayed(value)
            low_number = number if keys.position_of(key)[0] == priority else 0
            yield from self._messages(queue, due.message_range, low_number, "delayed", due.due_ms)

    def _scan_start(self, low: bytes, number: int) -> bytes:
        """Return the key at which to start a scan, so that it includes the range or block that contains the message
        `number`.
        """
        position = low[:-8] + number.to_bytes(8, "big")
        return next(iter(self._state.txn.keys(low, position, reverse=True)), position)

    def _messages(
        self,
        queue: QueueRecord,
        message_range: MessageRange,
        low_number: int,
        state: MessageState,
        due_ms: int | None = None,
    ) -> Iterator[WaitingMessage]:
        """Yield the messages of the range with sequence numbers from `low_number` on."""
        source = WaitingRange(self._state, queue, message_range, state, due_ms)
        return map(
            WaitingMessage,
            range(max(message_range.first, low_number), message_range.first + message_range.count),
            repeat(source),
        )

    def _any_page(
        self, queue: QueueRecord, limit: int, cursor: str | None, bytes_max: int
    ) -> tuple[list[PeekedMessage], str]:
        """Return a page of messages in any state.

        The cursor consists of the queue's number, which a purge changes, and the sequence number of the next message.
        """
        found: list[PeekedMessage] = []
        size = 0
        if cursor != END:
            queue_number, number = _parse_cursor(cursor, (0, 0))
            for message in self._live_messages(queue, number if queue_number == queue.number else 0):
                found.append(message)
                size += len(message.data)
                # stop without reading the next message, which may be large
                if len(found) >= limit or size >= bytes_max:
                    return found, f"{queue.number}-{message.number + 1}"
        return found, f"{queue.number}-{queue.next_number}"

    def _live_messages(self, queue: QueueRecord, number: int) -> Iterator[PeekedMessage]:
        """Yield all live messages from sequence number `number` on.

        A message that is neither ready nor delayed is reported as leased.
        """
        priorities = sorted(self._state.blocks.priorities(queue.number))
        heads = {head.priority: head.number for head in queue.heads}
        waiting = [messages for head in queue.heads for messages in self._outside_main_list(queue, head, number)]
        waiting += [self._delayed(queue, priority, number, priority) for priority in priorities]
        unread = merge(*waiting, key=itemgetter(0))
        found = next(unread, None)
        for live, message_range in self._state.blocks.live_from(queue.number, priorities, number):
            if found is not None and found.number == live:
                yield found.read()
                found = next(unread, None)
            elif not message_range.in_side_table and live >= heads.get(message_range.priority, keys.NUMBER_MAX):
                yield _to_peeked(_delivery(self._state, queue.number, message_range, live), "ready")
            else:
                yield self._leased_without_lease(queue, message_range, live)

    def _leased_page(
        self, queue: QueueRecord, limit: int, first_lease: int, first_slot: int
    ) -> tuple[list[LeasedMessage], str | None]:
        found: list[LeasedMessage] = []
        low, high = keys.lease(queue.number, first_lease), keys.queue_prefix(keys.LEASE, queue.number + 1)
        seen = size = 0
        for key, value in self._state.txn.scan(low, high):
            lease_id = keys.lease_of(key)
            if seen >= LEASES_SCANNED_MAX or size > LEASES_BYTES_MAX:
                return found, f"{lease_id}-0"
            seen += 1
            size += len(value)
            lease = records.decode_lease(value)
            for slot, message_range, number in records.unsettled_slots(lease):
                if lease_id == first_lease and slot < first_slot:
                    continue
                if len(found) >= limit:
                    return found, f"{lease_id}-{slot}"
                found.append(LeasedMessage(lease_id, slot, self._leased(queue, lease, slot, message_range, number)))
        return found, None

    def _leased_message(
        self, queue: QueueRecord, priority: int, number: int, below: int
    ) -> tuple[PeekedMessage | None, int | None]:
        """Find a message that is neither ready nor delayed, and so must be leased or gone.

        Returns the same pair as `search`.
        """
        message_range = self._state.blocks.find_live(queue.number, priority, number)
        if message_range is None:
            return None, None
        unknown = self._leased_without_lease(queue, message_range, number)
        low, high = keys.queue_prefix(keys.LEASE, queue.number), keys.lease(queue.number, below)
        # Scan the newest lease first, because a recent lease probably holds the message.
        size = 0
        for seen, (key, value) in enumerate(self._state.txn.scan(low, high, reverse=True), 1):
            lease = records.decode_lease(value)
            found = _find_slot(lease, priority, number)
            if found is not None:
                return self._leased(queue, lease, *found, number), None
            size += len(value)
            if seen >= LEASES_SCANNED_MAX or size > LEASES_BYTES_MAX:
                return unknown, keys.lease_of(key)
        return unknown, None

    def _leased(
        self, queue: QueueRecord, lease: LeaseRecord, slot: int, message_range: MessageRange, number: int
    ) -> PeekedMessage:
        expires_ms = next(ms for ms, bits in records.deadlines(lease) if bits >> slot & 1)
        deadline_ms = self._state.cluster.wall_ms + expires_ms - self._state.cluster.lease_ms
        found = _to_peeked(_delivery(self._state, queue.number, message_range, number), "leased")._replace(
            deadline_ms=deadline_ms
        )
        if isinstance(lease, WorkerLeaseRecord):
            found = found._replace(worker=lease.worker, leased_at_ms=lease.since_ms)
        return found

    def _leased_without_lease(self, queue: QueueRecord, message_range: MessageRange, number: int) -> PeekedMessage:
        """Return a leased message without looking up its lease.

        Its delivery and failure counts are then unknown, because only the lease stores them.
        """
        found = _to_peeked(_delivery(self._state, queue.number, message_range, number), "leased")
        reason = self._state.waiting.reasons.find(queue.number, message_range.priority, number)
        return found if reason is None else found._replace(nack_reason=reason)


def _page(messages: Iterator[WaitingMessage], limit: int, bytes_max: int) -> tuple[list[PeekedMessage], str | None]:
    """Return up to `limit` messages, fewer if they are large, and the cursor of the next message."""
    found: list[PeekedMessage] = []
    size = 0
    for message in messages:
        if len(found) >= limit or size >= bytes_max:
            return found, f"{message.priority}-{message.number}"
        found.append(message.read())
        size += len(found[-1].data)
    return found, None


def _parse_cursor(cursor: str | None, start: tuple[int, int]) -> tuple[int, int]:
    """Return the two numbers of a cursor, or `start` if the cursor is None. Raises ValueError for an invalid cursor."""
    if cursor is None:
        return start
    first, dash, second = cursor.partition("-")
    if not (dash and first.isascii() and first.isdigit() and second.isascii() and second.isdigit()):
        raise ValueError(f"invalid cursor: {cursor}")
    position = int(first), int(second)
    if max(position) >= keys.NUMBER_MAX:
        raise ValueError(f"invalid cursor: {cursor}")
    return position
