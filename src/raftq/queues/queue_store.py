"""Stores the record of each queue. Records are cached in memory, and written once at the end of a log entry.

Owns the tables NAME, QUEUE and DELETED. A deleted queue disappears at once, and `Expire` steps remove its leftover
records later. Invariant: at the end of every entry, a cached record equals the stored record.
"""

from collections.abc import Callable

from raftq.queues import keys, records, versions
from raftq.queues.blocks import BlockStore
from raftq.queues.counters import ChangeTracker, Counters
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import Cluster, QueueRecord, QueueSettings
from raftq.queues.timer_index import FirstKeyCache
from raftq.replication.state_machine import Tables

#: Maximum number of queues, so that a client that keeps inventing queue names cannot fill every node.
QUEUES_MAX = 100_000
#: Queue numbers have 32 bits, and are never reused. Each new queue, partition and topic takes one, and so does a purge.
#: The numbers above these limits are left for purges, and then for the dead-letter queues that no command can refuse.
NEW_NUMBER_MAX = (1 << 32) - (1 << 24)
PURGE_NUMBER_MAX = (1 << 32) - (1 << 20)
#: Maximum number of decoded queue records in the cache.
_CACHE_MAX = 10_000


class QueueStore:
    def __init__(
        self, txn: Tables, cluster: Cluster, blocks: BlockStore, after_create: Callable[[QueueRecord], None]
    ) -> None:
        self._txn = txn
        self._cluster = cluster
        self._blocks = blocks
        self._after_create = after_create
        self._by_key: dict[str, QueueRecord] = {}
        self._by_number: dict[int, QueueRecord] = {}
        self._changed: dict[int, QueueRecord] = {}
        self.counters = Counters(txn, cluster)
        self.changes = ChangeTracker()
        #: Sequence number of the first message of a new queue. It is higher in a restored cluster.
        self.first_number = 1
        #: Finds the first deleted queue whose leftover records still have to be removed.
        self.pending_cleanup = FirstKeyCache(txn, keys.DELETED, keys.queue_prefix(keys.DELETED, keys.QUEUE_MAX))

    def get(self, key: str) -> QueueRecord | None:
        """Return the queue, or None, without writing its buffered messages to the tables.

        This is meant for enqueues. Other commands use `get_flushed`, because recent small enqueues may still be
        buffered in `BlockStore`.
        """
        return self._by_key.get(key) or self._load(key)

    def get_flushed(self, key: str) -> QueueRecord | None:
        """Return the queue, after writing its buffered messages to the tables."""
        queue = self._by_key.get(key) or self._load(key)
        if queue is not None and queue.number in self._blocks.open:
            self._blocks.close(queue.number)
        return queue

    def _load(self, key: str) -> QueueRecord | None:
        number = self._txn.get(keys.name(key))
        return None if number is None else self.by_number(records.decode_int(number))

    def by_number(self, number: int) -> QueueRecord | None:
        """Return the queue with that number, or None if it was deleted. Clients may name any number."""
        queue = self._by_number.get(number)
        if queue is not None:
            return queue
        value = self._txn.get(keys.queue_prefix(keys.QUEUE, number)) if 0 <= number <= keys.QUEUE_MAX else None
        return None if value is None else self._cache(records.decode_queue(value))

    def peek(self, key: str) -> QueueRecord | None:
        """Return the queue for reading only, without adding it to the cache."""
        queue = self._by_key.get(key)
        if queue is not None:
            return queue
        number = self._txn.get(keys.name(key))
        return None if number is None else self.peek_number(records.decode_int(number))

    def peek_number(self, number: int) -> QueueRecord | None:
        """Return the queue with that number for reading only, without adding it to the cache."""
        queue = self._by_number.get(number)
        if queue is not None:
            return queue
        value = self._txn.get(keys.queue_prefix(keys.QUEUE, number))
        return None if value is None else records.decode_queue(value)

    def _cache(self, queue: QueueRecord) -> QueueRecord:
        self.counters.on_load(queue)
        self._by_key[queue.key] = queue
        self._by_number[queue.number] = queue
        return queue

    def mark_changed(self, queue: QueueRecord) -> None:
        """Mark the queue's record as dirty, so that it is written at the end of the log entry."""
        self._changed[queue.number] = queue

    def changed(self) -> list[QueueRecord]:
        """Return the queues that the current log entry has changed, in the order of their first change."""
        return list(self._changed.values())

    def has_room(self, more: int = 1) -> bool:
        """Return whether `more` additional queues can be created."""
        return self._cluster.queues + more <= QUEUES_MAX and self.has_numbers(more)

    def has_numbers(self, count: int = 1, number_max: int = NEW_NUMBER_MAX) -> bool:
        return self._cluster.last_queue + count <= number_max or self._cluster.version < versions.QUEUE_NUMBER_LIMIT

    def create(self, key: str, settings: QueueSettings, index: int, *, limited: bool = True) -> QueueRecord | None:
        """Create a queue. Return None if `limited` is set and there are too many queues."""
        cluster = self._cluster
        if limited and not self.has_room():
            return None
        cluster.queues += 1
        cluster.last_queue += 1
        number = cluster.last_queue
        queue = self._cache(QueueRecord(key, number, settings, index, self.first_number, heads=[], ids_number=number))
        self._txn.put(keys.name(key), records.encode(queue.number))
        self.mark_changed(queue)
        self._after_create(queue)
        return queue

    def delete(self, queue: QueueRecord) -> None:
        self._cluster.queues -= 1
        self._drop(queue, records.EMPTY)
        self.counters.on_delete(queue)
        self.changes.record(queue.key)
        self._txn.delete(keys.name(queue.key))
        if queue.ids_number != queue.number:
            self.schedule_cleanup(queue.ids_number, records.EMPTY)

    def renumber(self, queue: QueueRecord) -> None:
        """Give the queue a new internal number, for a purge: the messages stored under the old number are no longer its
        own.

        Only its dedup ids and cached replies stay in use, under its original number.
        """
        self._drop(queue, records.KEEP_IDS if queue.ids_number == queue.number else records.EMPTY)
        self._cluster.last_queue += 1
        queue.number = self._cluster.last_queue
        self._cache(queue)
        self._txn.put(keys.name(queue.key), records.encode(queue.number))
        self.mark_changed(queue)

    def _drop(self, queue: QueueRecord, cleanup_mode: bytes) -> None:
        """Delete the queue's record, and schedule the removal of all other records stored under its number.

        `cleanup_mode` is `KEEP_IDS` to keep dedup ids and cached replies.
        """
        self._blocks.flush()
        self._changed.pop(queue.number, None)
        del self._by_key[queue.key], self._by_number[queue.number]
        self._txn.delete(keys.queue_prefix(keys.QUEUE, queue.number))
        self.schedule_cleanup(queue.number, cleanup_mode)

    def schedule_cleanup(self, number: int, cleanup_mode: bytes) -> None:
        """Let later `Expire` steps remove the records stored under this queue number."""
        key = keys.queue_prefix(keys.DELETED, number)
        self._txn.put(key, cleanup_mode)
        self.pending_cleanup.on_add(key)

    def flush(self) -> None:
        """Write the changed queue records to the tables."""
        for number, queue in self._changed.items():
            if min(queue.leasable, queue.blocked, queue.leased, queue.delayed, queue.bytes) < 0:
                raise_invariant_broken(f"a counter is below zero in {queue}")
            self._txn.put(keys.queue_prefix(keys.QUEUE, number), records.encode(queue))
            self.counters.on_change(queue)
            self.changes.record(queue.key)
        self._changed.clear()
        if len(self._by_number) > _CACHE_MAX:
            self._by_key.clear()
            self._by_number.clear()
            self.counters.on_cache_clear()
