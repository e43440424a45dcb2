"""Read-only queries about queues: their settings, counters, growth, and the age of their oldest message.

Counts come from the queue records, so no message has to be read for them.
"""

from collections.abc import Iterator, Mapping
from operator import add
from typing import NamedTuple

import msgspec

from raftq.queues import keys, records
from raftq.queues.counters import COUNTS, TOTALS, counter_values
from raftq.queues.reads.base import BaseReads
from raftq.queues.records import Head, QueueRecord, QueueSettings

#: Finding the age of a queue's oldest message requires reading stored messages. A page of queues ends early once it has
#: read this many bytes for that.
_AGES_BYTES_MAX = 8 * 1024 * 1024
_COUNTER_NAMES = COUNTS + TOTALS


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


class QueueStatsReads(BaseReads):
    """Queries about the settings and counters of queues."""

    __slots__ = ()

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
        """Return (latest change number, keys of the queues that changed after the change number `since`).

        Change numbers grow with each change of a queue, so a caller passes the number from its previous call. The list
        of keys is None if `since` is too old: the caller must then read all queues.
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

    def fullest_partition(self, key: str) -> tuple[int, int]:
        """Return the most messages and the most bytes in any partition of an existing queue, or in the queue itself."""
        found = self._queue_records(key)
        count = max(queue.ready + queue.leased + queue.delayed for queue in found)
        return count, max(queue.bytes for queue in found)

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
            grown = list(map(add, grown, more, strict=False))
        return dict(zip(TOTALS, grown, strict=True)), elapsed_ms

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
        """Return the wall time at which the oldest ready message was enqueued or its initial delay ended, or None.

        The candidates are the oldest message in the age index (see `message_age`) and the messages from
        `_first_undelayed`. Of the latter, the one with the lowest sequence number is the oldest, so only its enqueue
        time is read.
        """
        if not queue.ready:
            return None
        indexed = [self._state.waiting.ages.oldest(queue.number, head.priority) for head in queue.heads]
        starts = [oldest.start_ms for oldest in indexed if oldest is not None]
        if firsts := [first for head in queue.heads for first in self._first_undelayed(queue, head)]:
            starts.append(self._state.blocks.stats(min(firsts)[1]).enqueued_at_ms)
        return min(starts)

    def _first_undelayed(self, queue: QueueRecord, head: Head) -> Iterator[tuple[int, bytes]]:
        """Yield (sequence number, key of its storage record) for the first ready message in each place that holds some.

        These places are the never-delivered messages, the table RETURNED, and each feature that manages ready messages.
        A first message that had an initial delay is left out.
        """
        waiting = self._state.waiting
        for message_range in [next(source, None) for source in waiting.ready.outside_main_list(queue, head)]:
            if message_range is not None and not waiting.ages.was_delayed(queue.number, message_range):
                yield message_range.first, self._state.blocks.key_of(queue.number, message_range)
        if head.unread:
            low = keys.position_key(keys.BLOCK, queue.number, head.priority, head.block)
            key = next(self._state.txn.keys(low, keys.priority_bounds(keys.BLOCK, queue.number, head.priority)[1]))
            yield max(keys.position_of(key)[1], head.number), key
