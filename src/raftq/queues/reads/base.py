"""The base class of all read-only queries, with the lookup of queues by key, number and partition."""

from collections.abc import Mapping

from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State

#: A page of results ends early once its messages reach this total size.
PAGE_BYTES_MAX = 256 * 1024


class BaseReads:
    """Finds the records of queues. The other classes of queries build on it."""

    __slots__ = ("_state",)

    def __init__(self, state: State) -> None:
        self._state = state

    def _queue_records(self, key: str) -> list[QueueRecord]:
        """Return the record of the queue, or the records of all its partitions. Empty if the queue does not exist."""
        name = self._state.partitioned.get(key)
        found = [self._state.queues.peek(queue_key) for queue_key in ([key] if name is None else name.queues)]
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
        partitioned = self._state.partitioned.get(whole) if number.isdecimal() else None
        return [key, whole] if partitioned is not None and key in partitioned.queues else [key]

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
        name = self._state.partitioned.get(key)
        queue = self._state.queues.by_number(number)
        if name is None:
            return key
        return queue.key if queue is not None and queue.key in name.queues else name.queues[0]
