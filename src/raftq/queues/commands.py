"""Re-exports all commands of the queue state machine, and encodes and decodes them for the log.

Each command is declared in the module that handles it. A node that finds an unknown tag or field stops
(`UnknownCommand`); it never skips a command.
"""

from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec

from raftq.queues.command_base import (
    HANDLERS,
    TOO_EARLY,
    QueueCommand,
    RequestKey,
    tagged_subclasses,
    union_of_subclasses,
)
from raftq.queues.enqueue import Enqueue
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.expiry import Expire, ExpireTimers
from raftq.queues.features import partition_routing
from raftq.queues.features.accepted_work import EnqueueAccepted, EnqueuePlainAccepted, as_accepted
from raftq.queues.features.archive_options import ForgetArchive, SetArchiveMode
from raftq.queues.features.attempts import Attempt, CheckAttempts
from raftq.queues.features.backups import ExpectNightlyBackups, RecordBackup
from raftq.queues.features.batches.batches import BATCH_ATTRIBUTES
from raftq.queues.features.batches.cancelled_parts import CancelMessages
from raftq.queues.features.batches.commands import (
    PARTS_MAX,
    CancelBatch,
    CloseBatch,
    CreateBatch,
    CreateFailFastBatch,
    DeadStep,
    InBatch,
)
from raftq.queues.features.bulk_actions import ManageMessages
from raftq.queues.features.coalesced_enqueues import EnqueueSingles
from raftq.queues.features.coalesced_jobs import AckSingles, LeaseSingles
from raftq.queues.features.control_commands import DigestTaken
from raftq.queues.features.copied_progress import CopiedProgress
from raftq.queues.features.copies import (
    EnqueueCopies,
    EnqueuePlainCopies,
    EnqueueRepair,
    EnqueueStartedRepair,
    Origin,
    Original,
)
from raftq.queues.features.declared_settings import DeclareSettings
from raftq.queues.features.expiry_reasons import ExtendWithReason
from raftq.queues.features.groups.fair_queues import NackToTail
from raftq.queues.features.groups.fifo_redelivery import LeaseGroups, LeaseGroupsBy
from raftq.queues.features.groups.group_pauses import PauseGroup
from raftq.queues.features.groups.strict_order import SkipFailed
from raftq.queues.features.ids_after_restore import SkipIds
from raftq.queues.features.job_logs import KeepLogs
from raftq.queues.features.late_lease_extension import DeliveredMessage, ExtendLate
from raftq.queues.features.late_retention import RestartRetention
from raftq.queues.features.message_edits import EditMessage
from raftq.queues.features.message_history import CancelMessageBy
from raftq.queues.features.message_options import AppliedOption, EnqueueWithOptions, FollowUp, MessageOption
from raftq.queues.features.metadata import DefineQueueWithMetadata
from raftq.queues.features.pauses import PauseQueue, PauseQueueBy, ReleaseAndPause
from raftq.queues.features.purges import DeleteMessage, PurgeQueue, PurgeQueueAndIds
from raftq.queues.features.quarantine.quarantines import LiftQuarantine
from raftq.queues.features.queue_moves import MoveMessages, MoveSkippingSignals
from raftq.queues.features.queue_options import DefineQueueWithInitialOptions, DefineQueueWithOptions
from raftq.queues.features.redrives import CancelRedrive, Redrive
from raftq.queues.features.replay_states import SaveReplayState
from raftq.queues.features.rescheduling import RescheduleMessage
from raftq.queues.features.results import (
    DROPPED,
    NO_ROOM,
    AckDroppedResults,
    AckWithResults,
    CancelMessage,
    ExtendAndReport,
)
from raftq.queues.features.retried_deletions import (
    CancelRedriveOnce,
    DeleteQueueOnce,
    DeleteScheduleOnce,
    DeleteTopicOnce,
    UnsubscribeOnce,
    once,
)
from raftq.queues.features.schedules.manual_runs import RunSchedule
from raftq.queues.features.schedules.pauses import PauseSchedule, ResumeSchedule
from raftq.queues.features.schedules.schedules import (
    TICK_ATTRIBUTES,
    DefineSchedule,
    DefineScheduleWithRepeat,
    DeleteSchedule,
    Schedule,
    ScheduleKey,
    Tick,
)
from raftq.queues.features.signal_copies import CopySignals, RestoredWait
from raftq.queues.features.signals import DeleteSignal, SendSignal, Waits
from raftq.queues.features.tokens import CreateToken, Grant, RevokeToken, Scope, required_version
from raftq.queues.features.topics.durable_subscriptions import SubscribeDurable
from raftq.queues.features.topics.publishing import Publish, PublishMatched, PublishStripped, PublishWithOptions
from raftq.queues.features.topics.topics import (
    DEAD_LETTERS,
    DefineTopic,
    DefineTopicWithMetadata,
    DeleteTopic,
    Subscribe,
    TopicKey,
    Unsubscribe,
)
from raftq.queues.features.transactions import Operation, Transact
from raftq.queues.features.unfit_leases import LeaseUnfit, Offer
from raftq.queues.features.worker_limits import RaiseLimits
from raftq.queues.leases import (
    REASON_BYTES_MAX,
    WITHOUT_GROUPS,
    WORKER_BYTES_MAX,
    Ack,
    Extend,
    Lease,
    LeaseBy,
    LeaseSlots,
    Nack,
    NackWithReason,
    NackWithTraceback,
    Reject,
    RejectWithTraceback,
    Release,
    ReleaseLater,
    ReleaseWithReason,
    Settle,
    Slots,
)
from raftq.queues.queue_lifecycle import DefineQueue, DeleteQueue
from raftq.queues.receipt_checks import CheckedSlots
from raftq.queues.records import MAX_FAILURES, Backoff, QueueKey, QueueSettings
from raftq.queues.versions import VERSION_MAX, VERSION_MIN
from raftq.replication.commands import Control, UnknownCommand

#: The lease commands that carry the name of their worker.
WorkerLease = LeaseBy | LeaseGroupsBy
if TYPE_CHECKING:
    _AnyQueueCommand = QueueCommand
else:
    _AnyQueueCommand = union_of_subclasses(QueueCommand)


class Guarded(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, tag=141):
    """Apply `CheckAttempts` of these attempts, and then, if they are valid, the command. From machine version 16."""

    attempts: list[Attempt]
    command: _AnyQueueCommand


Command = QueueCommand | Guarded | Control

#: All command classes.
COMMANDS: Final[tuple[type[Any], ...]] = (*tagged_subclasses(QueueCommand), *get_args(Control))
TAGS: Final[dict[type[Any], int]] = {kind: kind.__struct_config__.tag for kind in COMMANDS}

_decoder = msgspec.msgpack.Decoder[Command](union_of_subclasses(QueueCommand) | Guarded | Control)

encode = msgspec.msgpack.Encoder().encode


def decode(data: bytes | memoryview) -> Command:
    """Decode a command. Raises UnknownCommand."""
    try:
        command: Command = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise UnknownCommand(f"{UnknownCommand.__doc__} ({error})") from error
    return command


def check_declarations(kinds: tuple[type[Any], ...] = COMMANDS) -> None:
    """Raise TypeError if a command has no handler, has no fallback or error text for older clusters, or settles
    messages but is not allowed in transactions.
    """
    for kind in kinds:
        if kind not in HANDLERS:
            raise TypeError(f"{kind.__name__} has no handler")
        if issubclass(kind, Settle) and not issubclass(kind, Extend | AckSingles) and kind not in get_args(Operation):
            raise TypeError(f"{kind.__name__} must be an Operation: import its module in features/transactions.py")
        is_versioned = issubclass(kind, QueueCommand) and kind.since > VERSION_MIN
        has_fallback = kind.__base__ is not QueueCommand or "fallback" in vars(kind)
        if is_versioned and not kind.feature_name and not has_fallback:
            raise TypeError(f"{kind.__name__} must say what it is needed for, or extend an older command")
        if is_versioned and kind.since > VERSION_MAX:
            raise TypeError(f"{kind.__name__} needs machine version {kind.since}: raise versions.VERSION_MAX")


check_declarations()
