"""Finds the unfinished message that holds a dedup id or a replace key, with the lookups that an enqueue uses."""

from raftq.queues import dedup
from raftq.queues.features import partition_routing
from raftq.queues.features.replace_keys import ReplaceKeys
from raftq.queues.features.results import ResultReads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.replication.state_machine import Meta


class KeyHolderReads(ResultReads):
    """In each query, `key` is the key of a queue, which may have partitions."""

    __slots__ = ()

    def dedup_id_holder(self, key: str, dedup_id: str, now_ms: int) -> MessagePosition | None:
        """`dedup_id` is the id as in commands: that of a unique job has its prefix."""
        now = Meta(0, 0, 0, 0, now_ms)
        for queue in self._in_search_order(key, dedup_id):
            if dedup.effective_ids(self._state, queue, [dedup_id]) is None:
                continue
            record = dedup.find_original(self._state, now, queue, dedup_id)
            if record is None:
                continue

            # A plain id outlives its message, and even a purge.
            position = queue.number, record.priority, record.number
            was_purged = record.queue_number not in (0, queue.number)
            if not was_purged and self.is_unfinished(position):
                return position
        return None

    def replace_key_holder(self, key: str, replace_key: str) -> MessagePosition | None:
        replace_keys = self._state.component(ReplaceKeys)
        for queue in self._in_search_order(key, replace_key):
            if replace_keys.has_key(queue, replace_key):
                return replace_keys.newest_position(queue, replace_key)
        return None

    def _in_search_order(self, key: str, routing_key: str) -> list[QueueRecord]:
        """Return all partitions, since a group key can route a message to any. Without one, it goes to the first."""
        queues = self._queue_records(key)
        if not queues:
            return []
        first = partition_routing.partition_of(routing_key.encode(), len(queues))
        return queues[first:] + queues[:first]
