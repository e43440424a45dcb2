"""The hooks through which features take part in the life cycle of messages and queues.

The core stores, leases and removes messages, and knows no feature. A feature is a subclass of `Feature` that owns its
tables and overrides the hooks that it needs. `State` has one instance of each feature, and each hook runs on them in
the order of `machine.FEATURES`.

Most message hooks are called only for the queues that a feature applies to (`Feature.applies_to`). So a queue without
features pays nothing for them.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, Final, Literal, Protocol

from raftq.queues.delivery import Delivery, LeasedRange
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord, QueueSettings, SentLog
from raftq.replication.state_machine import Meta

#: Maximum number of queues for which the list of applicable features is cached.
_CACHE_MAX: Final = 10_000

#: The ways in which a lease can end without an ack.
AttemptOutcome = Literal["failed", "expired", "released", "rejected"]
#: A mark is a temporary label by which a feature singles out a new message for special storage. It is passed back to
#: the feature's `before_store` and `after_store`, and is not stored. It is True, or a key together with the message's
#: index in its `EnqueuePart`.
Mark = bool | tuple[str, int]


class SettingsCommand(Protocol):
    """What hooks see of a command that creates a queue or changes its settings: `DefineQueue` or a subclass."""

    #: The requested settings.
    settings: QueueSettings
    #: Names of the settings to change in an existing queue. None: replace all settings.
    only: list[str] | None


class Feature:
    #: Extra cost per message in the queues that this feature applies to, relative to enqueuing one message.
    weight_per_message: ClassVar[float] = 0.0
    #: Whether a client or a message may wait for an ack in those queues. If so, their background acks do not linger.
    awaits_acks: ClassVar[bool] = True

    def applies_to(self, queue: QueueRecord) -> bool:
        """Return whether the feature's message hooks must be called for this queue.

        The result is cached: remove the queue from `Hooks.by_queue` when it changes. A hook that is called without need
        must do nothing.
        """
        return False

    # Hooks for storing new messages

    def validate_order(self, queue: QueueRecord, parts: Sequence[EnqueuePart]) -> tuple[str, str] | None:
        """Return (reason, detail) of a refusal if the queue takes no new messages with the priorities, delays or
        replace keys of these parts, else None. Not called for copies, or if no part has any of the three.
        """

    def mark_new_messages(self, queue: QueueRecord, part: EnqueuePart) -> Sequence[Mark | None] | None:
        """Choose the new messages that the feature handles itself. Return a list with a label (`Mark`) for each such
        message of `part` and None for the others, or return None if there is no such message.

        Labelled messages are stored in the table SIDE_BLOCK, which leases do not scan, and share a block only with
        messages that have an equal label. If the part has replace keys, this hook is called even for queues that the
        feature does not apply to.
        """

    def before_store(self, meta: Meta, queue: QueueRecord, mark: Mark) -> None:
        """Called before storing the messages for which `mark_new_messages` returned the label `mark`."""

    def after_store(self, queue: QueueRecord, mark: Mark, priority: int, number: int) -> None:
        """Called after storing the messages for which `mark_new_messages` returned the label `mark`. `number` is the
        sequence number of the first.
        """

    # Hooks for ready messages

    def on_ready(self, queue: QueueRecord, message_range: MessageRange) -> bool:
        """Called when messages become ready. Return True if the feature will track them and decide when they can be
        leased.

        The feature then owns these messages, and offers them to leases through `next_ready_key`. Return False to leave
        them in the queue's normal delivery order.
        """
        return False

    def ready_ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        """Yield the ready messages that this feature has claimed in `on_ready` or `before_take`, from sequence number
        `number` on.
        """
        return iter(())

    def find_ready_range(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        """Return a `MessageRange` that contains this ready message, or None if this feature does not manage the
        message.

        The cost must not grow with the size of the queue.
        """

    def before_take(self, queue: QueueRecord, selection: LeaseSelection | None = None) -> None:
        """Called before ready messages are taken out of the queue: into `selection`, or individually if `selection` is
        None.

        A feature with its own delivery order takes ownership of the queue's never-delivered messages here.
        """

    def next_ready_key(self, queue: QueueRecord, priority: int, selection: LeaseSelection) -> bytes | None:
        """Return the key (see `keys.position_key`) of the first ready message that this feature manages and that
        `selection` may take, or None.

        If `selection.enqueued_ms_max` is set, as in a search for messages past retention, the caller reads the record
        at this key to find the message's age. The record must then be a `MessageRange`.
        """

    def take_ready(self, queue: QueueRecord, key: bytes, selection: LeaseSelection) -> None:
        """Move the message at `key`, which `next_ready_key` returned, into the selection if it fits."""

    def take_from_groups(self, queue: QueueRecord, groups: list[str], selection: LeaseSelection) -> None:
        """Fill the selection with messages that have one of these group keys."""

    def remove_ready(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        """Remove and return one ready message that the feature owns, or return None if it does not own the message."""

    def leasable_count(self, queue: QueueRecord, count: int, whole_groups: bool = False) -> int:
        """Return how many messages can be leased now, given that `count` could be leased without this feature.

        `whole_groups` is true for a lease that takes all ready messages of each group that it starts. A feature that
        allows no message of one partition must allow none of the other partitions either.
        """
        return count

    # Hooks for leased messages

    def skip_selected(self, meta: Meta, queue: QueueRecord, selection: LeaseSelection) -> Sequence[MessageRange]:
        """Called before the selected messages are leased. Remove those that must never be delivered, from the selection
        and from the queue, and return them.
        """
        return ()

    def on_lease(self, queue: QueueRecord, count: int) -> None:
        """Called after `count` messages of the queue were leased."""

    def before_delivery(
        self, queue_number: int, lease_id: int, ranges: list[LeasedRange], deliveries: list[Delivery | None]
    ) -> None:
        """Called before the messages of a lease are sent to the worker.

        The feature may replace items of `deliveries`, which is indexed by slot, to add information.
        """

    def on_lease_end(self, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        """Called when the lease of these messages has ended, in any way. The messages are not freed yet."""

    def before_requeue(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], failure: str | None
    ) -> list[MessageRange]:
        """Called before messages are requeued after their lease. Return the messages to requeue, and remove the others.

        `failure` is the reason for the failure, "" for a failure without a reason, or None if the job did not fail.
        """
        return ranges

    def find_started(self, queue: QueueRecord, ranges: list[MessageRange]) -> list[MessageRange]:
        """Return those of these leased messages that must not start again. `before_requeue` dead-letters them."""
        return []

    def after_lease_expiry(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Called when an expired lease has counted as a failure, before the messages are requeued or dead-lettered."""

    def find_expired(self, queue: QueueRecord, message_range: MessageRange) -> range | None:
        """Return the sequence numbers of the first consecutive messages in `message_range` whose TTL has passed, or
        None.

        Their TTL ran out while they were leased or delayed, so they must not become ready again.
        """

    def on_delay_change(self, queue: QueueRecord, message_range: MessageRange, change: int) -> None:
        """Called when messages become delayed (`change` is 1), or stop being delayed (`change` is -1)."""

    def delay_end_cost(self, queue: QueueRecord, message_range: MessageRange) -> int:
        """Return the work of `on_delay_end` for these delayed messages, in units of an `Expire` command's budget."""
        return 0

    def on_delay_end(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Called before delayed messages become ready, because their delay is over or an operator has ended it."""

    # Hooks for finished messages

    def on_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        """Called when messages are acked, before they are deleted from storage.

        `slots` is a bitmap, in which bit i is set if the i-th message of the lease is among them.
        """

    def on_worker_ack(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], worker: str | None, since_ms: int | None
    ) -> None:
        """Like `on_ack`, for observers. It has the lease's worker and start time, if the lease recorded them."""

    def on_auto_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        """Called instead of `on_worker_ack` for messages that are acked as they are leased."""

    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        """Called when messages leave the queue without an ack: they are removed, or dead-lettered if `is_dead_letter`.

        They are not freed yet.
        """

    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Called when the storage of messages is freed. Delete whatever the feature has stored for them."""

    # Hooks for unsuccessful attempts and moves, called for every queue

    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        """Called when the lease of these messages has ended without an ack. The stored lease record is still unchanged.

        `reason` is why the job failed or was rejected, or "".
        """

    def before_dead_letters(self, queue: QueueRecord, target: QueueRecord, *, is_new: bool) -> None:
        """Called before `target` gets dead letters of the queue. `is_new` is true if it was created for them."""

    def on_discard(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], reason: str) -> None:
        """Called before messages are freed that would be dead letters if the queue had a dead-letter queue."""

    def on_move(
        self, meta: Meta, queue: QueueRecord, position: MessagePosition, origin: DeadLetter
    ) -> MoveCallback | None:
        """Called before a message moves to another queue. Return a callback that receives its new position, or None.

        `origin` describes the position that the message leaves, and why.
        """

    # Hooks for the life cycle of queues, called for every queue

    def after_create(self, queue: QueueRecord) -> None:
        """Called after a queue or a partition was created, by any command."""

    def before_define(self, queue: QueueRecord, settings: QueueSettings, command: SettingsCommand) -> QueueSettings:
        """Return the settings that an existing queue actually gets when a command requests `settings`."""
        return settings

    def validate_settings(
        self, queue: QueueRecord | None, settings: QueueSettings, command: SettingsCommand
    ) -> tuple[str, str] | None:
        """Return (reason, detail) of a refusal if the queue cannot have these settings, else None.

        `queue` is None for a new queue.
        """

    def before_adoption(self, queue: QueueRecord) -> None:
        """Called when a queue with messages has got its first `max_leased_per_group`, before they join their groups."""

    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        """Called after the queue got new settings. Return True to wake long polls for all ready messages of the queue.

        `queue_count` is the number of queues that the command changes together, as with the partitions of one queue.
        """
        return False

    def after_define(self, queue: QueueRecord, command: SettingsCommand) -> None:
        """Called after `on_define` if a `DefineQueue` command changed the settings, but not if a pause changed them."""

    def on_limits_change(self, meta: Meta, queue: QueueRecord, queue_count: int) -> None:
        """Called when the result of `leasable_count` may have changed for all messages of the queue, for example after
        a new rate limit. `queue_count` is the number of queues that the command changes together.
        """

    def on_order_change(self, meta: Meta, queue: QueueRecord) -> None:
        """Called when the queue becomes fair (serves its groups round robin), or stops being fair."""

    def before_purge(self, queue: QueueRecord, *, deletes_queue: bool) -> None:
        """Called first when a purge or a deletion discards the messages of the queue. A move does not call it."""

    def before_clear(self, queue: QueueRecord) -> None:
        """Called before a purge or a deletion removes all messages of the queue.

        `queue.number` is unused afterwards.
        """

    def after_cleanup(self, queue_number: int) -> None:
        """Called when the last leftover record of a purged or deleted queue was removed."""

    def on_queue_delete(self, key: str) -> None:
        """Called when a queue is deleted, and also for the name that stands for all partitions of a
        partitioned queue.
        """

    # Hooks that are called only for `Hooks.observers`

    def on_logs(self, meta: Meta, key: str, logs: Sequence[SentLog]) -> None:
        """Called with the logs that a worker has sent for the queue `key`."""

    def on_traceback(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], traceback: str) -> None:
        """Called before a nack or a reject with a traceback requeues or dead-letters these messages."""

    def before_leftover_delete(self, key: bytes) -> None:
        """Called before a record of a purged or deleted queue is removed. The queue's key in DELETED comes last.

        This is also called for other records that a timer simply deletes, such as expired dedup ids.
        """

    # Hooks that run during a command only if the feature has added itself to a pending list of `Hooks`

    def on_flush(self) -> None:
        """Write the changes that the feature has buffered during a command, before the leasable messages are counted.

        Called only for features in `Hooks.pending_flush`.
        """

    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        """Called at the end of a command, only for features in `Hooks.pending_after_command`.

        Yield the queues whose long polls should be woken.
        """
        return iter(())


#: Callback for a moved message. Receives its new position, and True if it was redriven or False if it was
#: dead-lettered.
MoveCallback = Callable[[MessagePosition, bool], None]


class Hooks:
    """The features of one state machine, and which of them have pending work in the current command."""

    __slots__ = (
        "by_queue",
        "dead_letter_listeners",
        "features",
        "move_listeners",
        "observers",
        "pending_after_command",
        "pending_flush",
    )

    def __init__(self, queue_of: Callable[[int], QueueRecord | None]) -> None:
        """`queue_of` looks up a queue by its number."""
        #: All features, in the order in which their hooks run.
        self.features: tuple[Feature, ...] = ()
        #: The features that override `on_move`.
        self.move_listeners: tuple[Feature, ...] = ()
        #: The features that override `before_dead_letters`.
        self.dead_letter_listeners: tuple[Feature, ...] = ()
        #: Objects that only read the tables, and that may differ between nodes. For every queue, their `on_worker_ack`,
        #: `on_auto_ack`, `on_drop` and `before_leftover_delete` are called, before the features' hooks.
        self.observers: tuple[Feature, ...] = ()
        #: Queue number -> the features that apply to the queue. Filled on demand.
        self.by_queue = _FeaturesByQueue(self, queue_of)
        #: Features that have requested a call of their `on_flush` hook, and of their `after_command` hook.
        self.pending_flush: list[Feature] = []
        self.pending_after_command: list[Feature] = []

    def weight_per_message(self, queue: QueueRecord) -> float:
        """Return the extra cost per message of the most expensive feature that applies to the queue."""
        return max((feature.weight_per_message for feature in self.by_queue[queue.number]), default=0.0)

    def flush(self) -> None:
        features = self.pending_flush
        self.pending_flush = []
        for feature in features:
            feature.on_flush()


class _FeaturesByQueue(dict[int, tuple[Feature, ...]]):
    """A cache of the features that apply to each queue.

    Delete an entry when the result of `Feature.applies_to` changes; the next lookup recomputes it.
    """

    def __init__(self, hooks: Hooks, queue_of: Callable[[int], QueueRecord | None]) -> None:
        super().__init__()
        self._hooks = hooks
        self._queue_of = queue_of

    def __missing__(self, number: int) -> tuple[Feature, ...]:
        if len(self) >= _CACHE_MAX:
            self.clear()
        queue = self._queue_of(number)
        found = tuple([feature for feature in self._hooks.features if queue is not None and feature.applies_to(queue)])
        self[number] = found
        return found
