"""The state of the reference model, which the functions of each feature in this package read and change."""

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

from raftq.chaos.simulation.reference import queue_state
from raftq.chaos.simulation.reference.batch_model import Batches
from raftq.chaos.simulation.reference.message_options import MessageOptions
from raftq.chaos.simulation.reference.queue_state import Message, MessageId, Partitioned, Queue, Topic
from raftq.common import queue_names
from raftq.queues import commands, replies, versions
from raftq.queues.features.backups import BackupRecord
from raftq.queues.features.external_ids import Rank, Source
from raftq.queues.features.quarantine.quarantines import Quarantine, holding_queue
from raftq.queues.replies import Reply
from raftq.replication.state_machine import Meta


class Name(NamedTuple):
    """The job that an external id leads to."""

    job: MessageId
    source: Source
    rank: Rank
    expires_ms: int | None = None


class ModelState(ABC):
    """All queues, topics, schedules and tokens of the model.

    The subclass `Model` implements the abstract methods, with which one command can apply another.
    """

    #: The batch workflows. `Model` creates them, because they need a callback that enqueues their follow-ups.
    batches: Batches

    def __init__(self) -> None:
        self.queues: dict[str, Queue] = {}
        self.topics: dict[str, Topic] = {}
        self.partitioned: dict[str, Partitioned] = {}
        self.outcomes = queue_state.Outcomes()
        #: (`owner_of_queue`, external id, kind) -> its job.
        self.names: dict[tuple[str, str, str], Name] = {}
        #: Queue key -> the metadata that clients have stored with the queue.
        self.metadata: dict[str, dict[str, str]] = {}
        #: Queue key -> its archive mode, and the log index at which its archive was last erased.
        self.archive_modes: dict[str, str] = {}
        self.archive_forgotten: dict[str, int] = {}
        #: Schedule key -> (definition, state).
        self.schedules: dict[str, tuple[commands.Schedule, replies.ScheduleState]] = {}
        #: Schedule key -> (total ticks, ticks left), for schedules with a repeat limit.
        self.repeat_limits: dict[str, tuple[int, int]] = {}
        #: Keys of the schedules that an operator has paused.
        self.paused_schedules: set[str] = set()
        #: Token id -> (the command that created the token, wall time and log index of its creation).
        self.tokens: dict[str, tuple[commands.CreateToken, int, int]] = {}
        self.first_tokens: set[str] = set()
        self.backups = BackupRecord()
        #: The reply cache for transactions, which belong to no single queue.
        self.requests: queue_state.ReplyCache = {}
        #: Every attempt that has revoked earlier attempts, in order.
        self.revocations: list[commands.Attempt] = []
        self.message_options = MessageOptions()
        self.last_queue = self.last_lease = self.incarnation = 0
        self.retention_restarted_ms: int | None = None
        self.version = 1
        #: The lease time of the current command.
        self.lease_ms = 0
        #: The queue number whose timers have the next turn, or None if the last `Expire` left no due timer behind.
        self.next_timer_turn: int | None = None
        #: `first_number` is the sequence number of a new queue's first message. `skip_after` is the log index of a
        #: pending `SkipIds` command, which makes ids jump ahead at the next log entry after a restore.
        self.first_number = 1
        self.skip_after: int | None = None
        #: (queue number, lease id // 256) -> (lease time until which they count, ids of acked leases of one message).
        self.acked_leases: dict[tuple[int, int], tuple[int, set[int]]] = {}
        #: The messages that the most recent lease command delivered.
        self.last_leased: list[Message] = []
        #: Owner, such as "queue default/a" -> its quarantine.
        self.quarantines: dict[str, Quarantine] = {}

    def whole_key(self, key: str) -> str:
        """Return the key of the partitioned queue if `key` is one of its partitions, else `key`."""
        return next((name for name, whole in self.partitioned.items() if key in whole.keys), key)

    def dead_letters_to(self, queue: Queue) -> str | None:
        """Return the key of the queue that gets the failed messages of `queue`, or None if they are discarded."""
        has_implicit_queue = self.version >= versions.IMPLICIT_DEAD_LETTERS
        implicit = queue_names.implicit_key(self.whole_key(queue.key)) if has_implicit_queue else None
        return queue.settings.dead_letter_queue or implicit

    def owner_of_queue(self, key: str) -> str:
        """Return the name under which a queue is quarantined. All partitions of a queue have the same."""
        return f"queue {self.whole_key(key)}"

    def receiver(self, key: str) -> str:
        """Return the queue that receives dead letters and other indirect messages for `key`: its holding queue, if
        it is quarantined.
        """
        while self.quarantines and (owner := self.owner_of_queue(key)) in self.quarantines:
            key = holding_queue(owner.removeprefix("queue "))
        return key

    def running_queues(self) -> list[Queue]:
        """Return the queues that are not quarantined."""
        return [queue for key, queue in self.queues.items() if self.receiver(key) == key]

    @abstractmethod
    def reply_to(self, meta: Meta, command: commands.Command) -> Reply:
        """Apply any command, or return its cached reply."""

    @abstractmethod
    def dispatch(self, meta: Meta, command: Any, *, is_tick: bool = False) -> Reply:
        """Apply any command, without consulting the reply cache."""

    @abstractmethod
    def apply_to_queue(self, meta: Meta, command: Any, queue: Queue) -> Reply:
        """Apply a command to an existing plain queue, or to one partition of a partitioned queue."""
