"""`View`: read-only access to the applied state, which combines the queries of the core and of every feature."""

from raftq.queues import keys, message_format
from raftq.queues.features.archive_options import ArchiveReads
from raftq.queues.features.attempts import AttemptReads
from raftq.queues.features.backups import BackupReads
from raftq.queues.features.batches.batch_reads import BatchReads
from raftq.queues.features.batches.part_reads import PartReads
from raftq.queues.features.batches.sent_steps import SentReads
from raftq.queues.features.copies import OriginReads
from raftq.queues.features.declared_settings import DeclarationReads
from raftq.queues.features.external_ids import ExternalIdReads
from raftq.queues.features.groups.group_pauses import GroupPauseReads
from raftq.queues.features.groups.strict_order import StopReads
from raftq.queues.features.ids_after_restore import IdSkipReads
from raftq.queues.features.implicit_dead_letters import DeadLetterReads
from raftq.queues.features.late_retention import LateRetentionReads
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.message_history import HistoryReads
from raftq.queues.features.metadata import MetadataReads
from raftq.queues.features.pauses import PauseReads
from raftq.queues.features.quarantine.quarantine_reads import QuarantineInfo, QuarantineReads
from raftq.queues.features.queue_export import CopyReads
from raftq.queues.features.queue_options import OptionReads
from raftq.queues.features.redrives import RedriveReads
from raftq.queues.features.replay_states import ReplayReads
from raftq.queues.features.results import MessageOutcome, ResultReads
from raftq.queues.features.schedules.schedules import ScheduleReads
from raftq.queues.features.signals import SignalReads
from raftq.queues.features.tokens import TokenReads
from raftq.queues.features.topics.durable_subscriptions import DurableSubscriptionReads
from raftq.queues.features.topics.topics import TopicReads
from raftq.queues.features.worker_limits import WorkerLimitReads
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
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.queues.views import diagnostics, next_lease_estimate
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.expiry_times import ExpiryReads
from raftq.queues.views.holds import HoldReads
from raftq.queues.views.job_progress import ProgressReads
from raftq.queues.views.key_holders import KeyHolderReads
from raftq.queues.views.next_lease_estimate import Lookahead
from raftq.queues.views.trackers.job_timings import TimingReads
from raftq.queues.views.unfit_offers import UnfitReads

__all__ = [
    "END",
    "PAGE_BYTES_MAX",
    "Delivery",
    "LeasedMessage",
    "MessageOutcome",
    "MessageState",
    "PeekedMessage",
    "QuarantineInfo",
    "QueueCounters",
    "QueueInfo",
    "View",
]


class View(
    ExternalIdReads,
    ArchiveReads,
    AttemptReads,
    BatchReads,
    CopyReads,
    DeadLetterReads,
    GroupPauseReads,
    ExpiryReads,
    HoldReads,
    IdSkipReads,
    KeyHolderReads,
    LateRetentionReads,
    BackupReads,
    DurableSubscriptionReads,
    MetadataReads,
    OptionReads,
    OriginReads,
    PartReads,
    PauseReads,
    ProgressReads,
    QuarantineReads,
    RedriveReads,
    ReplayReads,
    ResultReads,
    ScheduleReads,
    SentReads,
    SignalReads,
    StopReads,
    HistoryReads,
    TimingReads,
    TokenReads,
    TopicReads,
    UnfitReads,
    WorkerLimitReads,
    DeclarationReads,
    Reads,
):
    """Read-only access to the applied state. Call it between log entries, and use its results before the next entry.

    The same object stays valid across entries: a read that waits on the event loop may get the view before an entry and
    use it afterwards.
    """

    __slots__ = ("_lookaheads", "index", "lease_ms", "version", "wall_ms")

    def __init__(self, state: State) -> None:
        super().__init__(state)
        #: Queue key -> cached estimate of what the queue's next leases will return. Valid until the next log entry.
        self._lookaheads: dict[str, Lookahead] = {}
        self.refresh()

    def refresh(self) -> None:
        """Update the view after a log entry was applied."""
        cluster = self._state.cluster
        #: The cluster's current machine version.
        self.version = cluster.version
        #: Index and timestamps (monotonic lease clock, wall clock) of the last log entry that contained a command.
        self.index = cluster.index
        self.lease_ms = cluster.lease_ms
        self.wall_ms = cluster.wall_ms
        self._lookaheads.clear()

    def lookahead(self, key: str) -> Lookahead:
        """Return an estimate of what the next leases of a queue will return."""
        found = self._lookaheads.get(key)
        if found is None:
            found = self._lookaheads[key] = Lookahead(self._state, key, self._leasable_queues(key))
        return found

    def is_idle_and_plain(self, key: str) -> bool:
        """Return whether no message of the queue is ready, and no feature or size limit depends on its acks."""
        queues = self._queue_records(key)
        return bool(queues) and not any(
            queue.ready
            or queue.settings.max_messages
            or queue.settings.max_bytes
            or any(feature.awaits_acks for feature in self._state.hooks.by_queue[queue.number])
            for queue in queues
        )

    def _leasable_queues(self, key: str) -> list[QueueRecord]:
        """Return the records of the queue or its partitions, or none if the queue is quarantined."""
        return [] if self._state.diverted and self.queue_quarantine(key) else self._queue_records(key)

    def ready(self, key: str, groups: list[str] | None = None, *, whole_groups: bool = False) -> int:
        """Return how many messages could be leased now, optionally only from these groups.

        The result is 0 for a paused or unknown queue. Messages whose group has reached its limit do not count. With
        `whole_groups`, count for a `LeaseGroups` command, which may lease some messages that a normal lease cannot.
        """
        count = sum(
            [
                next_lease_estimate.count_leasable(self._state, queue, groups, whole_groups=whole_groups)
                for queue in self._leasable_queues(key)
            ]
        )
        return self._state.component(LeaseLimits).allowed(key, count)  # partitions share one limit

    def free_leases(self, key: str) -> int | None:
        """Return how many more messages `max_leased` allows to be leased, or None if the queue has no such limit."""
        limits = self._state.component(LeaseLimits)
        return limits.allowed(key, limits.limits[key]) if key in limits.limits else None

    def dead_letter_of(self, failed: MessagePosition) -> tuple[str, MessagePosition] | None:
        """Return the queue key and position of the dead letter whose redrive would end the stop of a failed message.

        None does not prove that it is gone: a purge of the message's former queue removes the link.
        """
        found = self.moved_to(failed)
        if found is None or self.queue_quarantine(found[0]) is not None:
            return None

        queue_number, priority, number = found[1]
        blocks = self._state.blocks
        stored = blocks.find_live(queue_number, priority, number)
        if stored is None:
            return None

        [header] = blocks.block_of(queue_number, stored).headers(number - stored.block, 1)
        dead = message_format.extension_of(header).dead
        return found if dead is not None and (dead.queue_number, dead.priority, dead.number) == failed else None

    def diagnostics(self, key: str, failures_min: int) -> QueueDiagnostics | None:
        """Return the facts that explain why a queue's messages are waiting, including a message that has failed at
        least `failures_min` times. Return None for an unknown or quarantined queue, and a partitioned name.
        """
        queue = self._state.queues.peek(key)
        if queue is None or self.queue_quarantine(key):
            return None
        first = next(self._ready(queue, keys.PRIORITY_MAX, 0), None) if queue.ready else None
        data = None if first is None else first.read().data
        return diagnostics.diagnose(self._state, queue, data, self._oldest_ready_ms(queue), failures_min)
