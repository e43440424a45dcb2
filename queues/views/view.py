"""The applied state for readers: what the core and each feature let them see."""

from __future__ import annotations

from raftq.queues import keys
from raftq.queues.features.batches.batch_reads import BatchReads
from raftq.queues.features.batches.part_reads import PartReads
from raftq.queues.features.groups.group_reads import GroupReads
from raftq.queues.features.ids_after_restore import IdSkipReads
from raftq.queues.features.message_history import HistoryReads
from raftq.queues.features.metadata import MetadataReads
from raftq.queues.features.queue_export import CopyReads
from raftq.queues.features.queue_options import OptionReads
from raftq.queues.features.redrives import RedriveReads
from raftq.queues.features.results import MessageOutcome, ResultReads
from raftq.queues.features.schedules.schedules import ScheduleReads
from raftq.queues.features.tokens import TokenReads
from raftq.queues.features.topics.durable_subscriptions import DurableSubscriptionReads
from raftq.queues.features.topics.topics import TopicReads
from raftq.queues.reads import (
    END,
    PAGE_BYTES_MAX,
    Delivery,
    LeasedMessage,
    MessageState,
    PeekedMessage,
    QueueCounters,
    QueueInfo,
    Reads,
)
from raftq.queues.state import State
from raftq.queues.views import diagnostics, lookahead
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.lookahead import Lookahead

__all__ = [
    "END",
    "PAGE_BYTES_MAX",
    "Delivery",
    "LeasedMessage",
    "MessageOutcome",
    "MessageState",
    "PeekedMessage",
    "QueueCounters",
    "QueueInfo",
    "View",
]


class View(
    BatchReads,
    CopyReads,
    GroupReads,
    IdSkipReads,
    DurableSubscriptionReads,
    MetadataReads,
    OptionReads,
    PartReads,
    RedriveReads,
    ResultReads,
    ScheduleReads,
    HistoryReads,
    TokenReads,
    TopicReads,
    Reads,
):
    """The applied state. Read it between entries, and what it returns before the next one.

    A read that waits for its turn on the event loop may get its view before an entry and use it after."""

    __slots__ = ("_lookaheads", "index", "lease_ms", "version", "wall_ms")

    def __init__(self, state: State) -> None:
        super().__init__(state)
        #: The next messages of the queues that were asked for.
        self._lookaheads: dict[str, Lookahead] = {}
        self.refresh()

    def refresh(self) -> None:
        """An entry has ended."""
        cluster = self._state.cluster
        #: Version of the machine's rules.
        self.version = cluster.version
        #: Index, lease time and wall time of the last entry that held a command.
        self.index, self.lease_ms, self.wall_ms = cluster.index, cluster.lease_ms, cluster.wall_ms
        self._lookaheads.clear()

    def lookahead(self, key: str) -> Lookahead:
        """Return what the next leases of a queue will return."""
        found = self._lookaheads.get(key)
        if found is None:
            found = self._lookaheads[key] = Lookahead(self._state, key, self._queue_records(key))
        return found

    def ready(self, key: str, groups: list[str] | None = None, *, whole_groups: bool = False) -> int:
        """Return how many messages could be leased now, optionally only those of these group keys.

        whole_groups: by a `LeaseGroups`, which can begin with more of them. It is 0 for a paused or unknown queue.
        Messages whose group key has reached its limit do not count.
        """
        return sum(
            [
                lookahead.count_leasable(self._state, queue, groups, whole_groups=whole_groups)
                for queue in self._queue_records(key)
            ]
        )

    def diagnostics(self, key: str, failures_min: int) -> QueueDiagnostics | None:
        """Return what keeps the messages of a queue waiting, with a message that has failed that often. None for an
        unknown queue and for a partitioned name."""
        queue = self._state.queues.peek(key)
        if queue is None:
            return None
        first = next(self._ready(queue, keys.PRIORITY_MAX, 0), None) if queue.ready else None
        data = None if first is None else first.read().data
        return diagnostics.diagnose(self._state, queue, data, self._oldest_ready_ms(queue), failures_min)
