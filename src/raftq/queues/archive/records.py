"""The records of the archive. All nodes apply the same log, so they produce the same records in the same order.

Records are stored in files and sent to other nodes, so a new field must be added at the end, with a default.
"""

from typing import Final, Literal, NamedTuple

import msgspec

from raftq.queues.features.pauses import Pause
from raftq.queues.features.queue_export import SubscriptionCopy
from raftq.queues.features.replace_keys import FirstEnqueue
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.requests import ArchiveMode, ArchiveOutcome

#: The kinds of records. FINISHED and PURGED are `Messages`, EVENTS are `Cleared`, and REMAINS are `Leftover`.
#: LOGS and TRACEBACKS are `Logged`.
FINISHED, PURGED, EVENTS, REMAINS, LOGS, TRACEBACKS = range(6)
#: A stream is a set of files with its own budget. It has the number of its first kind of records.
STREAMS: Final = (FINISHED, PURGED, LOGS)
STREAM_OF_KIND: Final = (FINISHED, PURGED, PURGED, PURGED, LOGS, LOGS)
#: The outcomes of messages in records of the kind PURGED.
PurgeKind = Literal["purged", "queue-deleted"]
PURGE_OUTCOMES: Final = ("purged", "queue-deleted")
#: Reason of an acked message that a worker took without a lease.
TAKEN: Final = "taken without a lease"


class Series(NamedTuple):
    """Names the records of one kind and one queue. A partitioned queue has one series for all its partitions."""

    kind: int
    queue: str


class Record(msgspec.Struct, array_like=True, gc=False):
    #: Index of the log entry that produced the record.
    index: int
    #: Wall time at which the messages left their queue. For the remains of a purge, the time of the purge.
    at_ms: int


class Messages(Record, array_like=True, gc=False):
    """Messages with consecutive sequence numbers that left their queue together."""

    outcome: ArchiveOutcome
    reason: str
    queue_number: int
    partition: int | None
    priority: int
    first: int
    count: int
    #: The messages and their enqueue time, in the format of `blocks.Block`.
    block: bytes
    has_bodies: bool
    deliveries: int = 0
    failures: int = 0
    #: The worker and the start of the lease that acked the messages, if known.
    worker: str | None = None
    leased_at_ms: int | None = None
    #: Sequence number -> encoded `HistoryRecord`, for the messages that had unsuccessful attempts.
    histories: dict[int, bytes] | None = None
    #: For a purge: the bitmap of the block's messages that were gone before it, and the table that held the block.
    removed: bytes = b""
    table: bytes = b""


class KeyedMessage(Messages, array_like=True, gc=False):
    """A finished message that had a replace key. This struct and `Messages` can each decode the other's records."""

    replace_key: str = ""


class KeyedCopy(KeyedMessage, array_like=True, gc=False):
    """A `KeyedMessage` that was copied, moved or edited, and so is older than its block."""

    first_enqueue: FirstEnqueue | None = None


class QueueDefinition(msgspec.Struct):
    """Everything that was stored under a queue's name when the queue was purged or deleted."""

    partitions: int | None
    options: dict[str, int]
    metadata: dict[str, str]
    subscriptions: list[SubscriptionCopy]
    pause: Pause | None
    mode: ArchiveMode
    #: The encoded `Cluster` record, with the machine version and the clocks.
    cluster: bytes
    #: Whether the queue stored signals. None in the records of releases up to 0.8.0.
    has_signals: bool | None = None
    #: True if the stored signals are not recorded, because they might push the messages out of the budget.
    omits_signals: bool = False
    #: The retention that an implicit dead-letter queue had from its source.
    inherited_retention_ms: int | None = None
    #: The groups that were paused without an end, or None if the queue had too many pauses to list them.
    held_groups: list[str] | None = []


class Cleared(Record, array_like=True, gc=False):
    """A purge or deletion of one queue or partition has begun, or its remains are now all removed from the tables."""

    #: Identifies the purge: the queue number of its first partition.
    purge_id: int
    kind: PurgeKind
    queue_number: int
    partition: int | None
    #: What is recorded of the messages: everything, no bodies, or nothing because they exceed the budget.
    keeps: Literal["all", "no-bodies", "nothing"]
    #: The queue's record before the purge. None in the event that marks the end.
    queue: QueueRecord | None = None
    #: Only the first event of a purge has the definition.
    definition: QueueDefinition | None = None

    @property
    def omits_signals(self) -> bool:
        return self.definition is not None and self.definition.omits_signals


class Leftover(Record, array_like=True, gc=False):
    """A table record of a purged queue, other than a block of messages: delays, leases, expiry times and so on."""

    purge_id: int
    key: bytes
    value: bytes


class Logged(Record, array_like=True, gc=False):
    """The log or the traceback of an attempt. The `at_ms` of a log is about when its attempt began."""

    queue_number: int
    priority: int
    #: One nack gives its traceback to a range of sequence numbers.
    first: int
    count: int
    delivery: int
    text: str

    def belongs_to(self, position: MessagePosition) -> bool:
        return position[:2] == (self.queue_number, self.priority) and 0 <= position[2] - self.first < self.count
