"""Queries about quarantines. They read only the records of queues, because other records may be corrupt."""

from typing import NamedTuple, override

from raftq.queues import keys
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.owners import OwnerKind
from raftq.queues.features.quarantine.quarantines import HOLDING_SUFFIX, Quarantine, Quarantines, holding_queue
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord


class QuarantineInfo(NamedTuple):
    """A `Quarantine` with the parts of its owner, and with the messages that it keeps waiting."""

    owner: str
    kind: OwnerKind
    #: None for a task.
    namespace: str | None
    name: str
    entry: int
    error: str
    place: str
    release: str
    since_ms: int
    #: Number of live messages in a quarantined queue.
    messages: int = 0
    #: Name of the queue's holding queue if that has messages, and their number.
    holding_queue: str | None = None
    held_messages: int = 0

    @classmethod
    def of(cls, record: Quarantine) -> QuarantineInfo:
        kind, key = owners.split(record.owner)
        namespace, _, name = key.rpartition("/")
        failure = record.index, record.error, record.place, record.release, record.since_ms
        return cls(record.owner, kind, namespace or None, name, *failure)

    @property
    def key(self) -> str | None:
        return None if self.namespace is None else f"{self.namespace}/{self.name}"


class QuarantineReads(Reads):
    """The methods of `View` that read quarantines."""

    __slots__ = ()

    def quarantines(self) -> list[QuarantineInfo]:
        """Return all quarantines, the oldest first."""
        found = self._state.component(Quarantines).by_owner.values()
        return [self.describe_quarantine(item) for item in sorted(found, key=lambda item: (item.index, item.owner))]

    def describe_quarantine(self, record: Quarantine) -> QuarantineInfo:
        info = QuarantineInfo.of(record)
        if info.kind != "queue" or info.key is None:
            return info
        holding = holding_queue(info.key)
        held = self.message_count(holding)
        name = holding.partition("/")[2] if held else None
        return info._replace(messages=self.message_count(info.key), holding_queue=name, held_messages=held)

    def queue_quarantine(self, key: str) -> Quarantine | None:
        """Return the quarantine of a queue, a partitioned queue or a partition."""
        return self._state.component(Quarantines).of_queue(key) if self._state.diverted else None

    def message_count(self, key: str) -> int:
        """Return the number of live messages in a queue. 0 for an unknown queue."""
        return sum([queue.ready + queue.leased + queue.delayed for queue in self._queue_records(key)])

    def queue_held_for(self, holding_key: str) -> str:
        """Return the key of the queue that a holding queue stands in for. That queue may have been deleted."""
        stem = holding_key.removesuffix(HOLDING_SUFFIX)
        if holding_queue(f"{stem}_") == f"{stem}_{HOLDING_SUFFIX}":
            return stem
        # A name this long may have been cut, and end with a hash of 9 characters. Search the names that begin alike.
        low = keys.name(stem[:-9])
        similar = [self._state.whole_queue_key(key[1:].decode()) for key in self._state.txn.keys(low, low + b"\xff")]
        return next((key for key in similar if holding_queue(key) == holding_key), stem)

    @override
    def _oldest_ready_ms(self, queue: QueueRecord) -> int | None:
        """Return None for a quarantined queue: its indexes may be corrupt, and a list of all queues must not fail."""
        return None if self._state.diverted and self.queue_quarantine(queue.key) else super()._oldest_ready_ms(queue)
