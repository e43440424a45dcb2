"""Re-exports all replies of the queue state machine. Each reply is declared next to its command."""

from typing import Any, Final

from raftq.queues.command_base import Effect, QueueReady, Refused, Reply, union_of_subclasses
from raftq.queues.delivery import LeasedRange
from raftq.queues.enqueue import Enqueued
from raftq.queues.expiry import Expired
from raftq.queues.features.archive_options import ArchiveChanged
from raftq.queues.features.attempts import AttemptsInvalid, AttemptsValid
from raftq.queues.features.backups import BackupsUpdated
from raftq.queues.features.batches.batch_reads import BatchState
from raftq.queues.features.bulk_actions import LEASED, NO_TARGET, WAITS, Managed
from raftq.queues.features.coalesced_enqueues import SinglesEnqueued
from raftq.queues.features.coalesced_jobs import SinglesLeased
from raftq.queues.features.control_commands import DigestTaken, Incarnated, VersionSet
from raftq.queues.features.copies import CopiesEnqueued
from raftq.queues.features.groups.group_pauses import GroupPaused
from raftq.queues.features.groups.strict_order import FailedSkipped
from raftq.queues.features.ids_after_restore import IdSkipRequested
from raftq.queues.features.late_retention import RetentionRestarted
from raftq.queues.features.message_edits import MessageEdited
from raftq.queues.features.metadata import QueueDefinedWithMetadata
from raftq.queues.features.purges import MessageDeleted, Purged
from raftq.queues.features.quarantine.quarantines import QuarantineLifted, Voided
from raftq.queues.features.queue_moves import MessagesMoved, MovedWithSignals
from raftq.queues.features.queue_options import QueueDefinedWithOptions
from raftq.queues.features.redrives import RedriveProgress
from raftq.queues.features.replay_states import ReplayStateSaved
from raftq.queues.features.rescheduling import MessageRescheduled
from raftq.queues.features.results import Cancelled, Extended
from raftq.queues.features.schedules.schedules import (
    ScheduleChanged,
    ScheduleDefined,
    ScheduleState,
    ScheduleWithRepeatDefined,
    Ticked,
)
from raftq.queues.features.signal_copies import SignalsCopied
from raftq.queues.features.signals import SignalDeleted, SignalSent
from raftq.queues.features.tokens import TokenCreated, TokenRevoked
from raftq.queues.features.topics.publishing import Published
from raftq.queues.features.topics.topics import TopicDefined, TopicDefinedWithMetadata, TopicDeleted
from raftq.queues.features.transactions import OperationFailure, Transacted
from raftq.queues.leases import DONE, GONE, Leased, Settled
from raftq.queues.queue_lifecycle import QueueDefined, QueueDeleted
from raftq.queues.repeated_requests import ID_REUSED

#: The union of all reply types, for decoding replies.
ANY: Final[Any] = union_of_subclasses(Reply)
