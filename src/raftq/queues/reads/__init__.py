"""Read-only queries on the core's tables: queues, their counters, and their messages, without leasing them.

Each module has one kind of query, and `Reads` combines them. Start with `base`, then `queue_stats` for queues or `peek`
for messages. `deliveries` reads the messages that a lease returns.

Invariant: a reader outside the state machine sees the state after a log entry, never within one.
"""

from raftq.queues.delivery import Delivery
from raftq.queues.reads.base import PAGE_BYTES_MAX
from raftq.queues.reads.idempotency import IdempotencyReads
from raftq.queues.reads.leased_messages import LeasedMessage
from raftq.queues.reads.peek import END, PeekReads
from raftq.queues.reads.peeked_message import MessageState, PeekedMessage
from raftq.queues.reads.queue_stats import QueueCounters, QueueInfo, QueueStatsReads
from raftq.queues.reads.ready_and_delayed import WaitingMessage

__all__ = [
    "END",
    "PAGE_BYTES_MAX",
    "Delivery",
    "LeasedMessage",
    "MessageState",
    "PeekedMessage",
    "QueueCounters",
    "QueueInfo",
    "Reads",
    "WaitingMessage",
]


class Reads(QueueStatsReads, IdempotencyReads, PeekReads):
    """All queries of the core. Features extend this class, and `views.view.View` combines the subclasses."""

    __slots__ = ()
