"""The moments at which features take part in the life of a message or a queue.

The core stores, leases and ends messages, and knows no feature. A feature is a class with the tables that it owns, and
overrides the moments that matter to it. `State` has one object of each, and at each moment they act in the order of
`machine.FEATURES`.

The moments of messages come only for the queues that a feature concerns. So a queue without features pays nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, Final, Literal

from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord, QueueSettings
from raftq.replication.state_machine import Meta

#: Maximum number of queues whose features are remembered.
_CACHE_MAX: Final = 10_000

#: How a lease ends without an ack.
AttemptOutcome = Literal["failed", "expired", "released", "rejected"]


class Feature:
    #: Work on each message of its queues, next to that of enqueuing one.
    weight_per_message: ClassVar[float] = 0.0

    def applies_to(self, queue: QueueRecord) -> bool:
        """Return whether the feature needs the moments of the queue's messages.

        Remove the queue from `Moments.of` when the answer changes. A moment that comes without need must do nothing."""
        return False

    # Stored

    def mark_new_messages(self, queue: QueueRecord, part: Any) -> Sequence[Any] | None:
        """Return a mark or None for each message of a part that is about to be stored, or None for a part without any.

        Messages with a mark are stored aside, and share a batch only with equal ones. This comes for each queue if the
        part has replace keys."""

    def before_store(self, meta: Meta, queue: QueueRecord, mark: Any) -> None:
        """Messages with this mark are about to be stored."""

    def after_store(self, queue: QueueRecord, mark: Any, priority: int, number: int) -> None:
        """They were stored, from that number on."""

    # Leasable

    def on_ready(self, queue: QueueRecord, message_range: MessageRange) -> bool:
        """Keep messages that are ready now, and return True, or return False to leave them to the core.

        The feature that keeps them offers them with `first`."""
        return False

    def ready_ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        """Yield the ready messages that the feature keeps, from that number on."""
        return iter(())

    def find_ready_range(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        """Return a piece with this ready message if the feature keeps it. Its cost must not grow with the queue."""

    def before_take(self, queue: QueueRecord, selection: Any = None) -> None:
        """Messages are about to be taken out of the queue: by `take` with a basket, else by `pull`. Keep those that are
        in line if the feature has another order."""

    def next_ready_key(self, queue: QueueRecord, priority: int, selection: Any) -> bytes | None:
        """Return the key of the first message that the feature keeps, and that the basket may take. See `keys.place`.

        If the basket has `enqueued_ms_max`, the record at the key is a `Piece`."""

    def take_ready(self, queue: QueueRecord, key: bytes, selection: Any) -> None:
        """Move the message that `first` returned into the basket if it fits."""

    def take_from_groups(self, queue: QueueRecord, groups: list[str], selection: Any) -> None:
        """Move only messages with one of these group keys into the basket."""

    def remove_ready(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        """Take out a ready message that the feature keeps, or return None."""

    def leasable_count(self, queue: QueueRecord, count: int, kind: type[Any] | None = None) -> int:
        """Return how many messages can be leased now, from the number without this feature. kind: of the lease."""
        return count

    # Leased

    def on_lease(self, queue: QueueRecord, count: int) -> None:
        """`count` messages of the queue were leased."""

    def before_delivery(self, leased: Any, deliveries: list[Any]) -> None:
        """Replace the messages of a `Leased`, by slot, of which the feature tells the worker something."""

    def on_lease_end(self, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        """The lease of these messages has ended. They are not freed yet."""

    def before_requeue(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], failure: str | None
    ) -> list[MessageRange]:
        """Return the messages that become ready again after their lease, and remove the others.

        failure: why the work on them failed, or "". None: it did not fail."""
        return ranges

    def find_expired(self, queue: QueueRecord, message_range: MessageRange) -> range | None:
        """Return the numbers of the piece's first consecutive messages that have expired while they were leased or
        delayed. They must not become ready."""

    def on_delay_change(self, queue: QueueRecord, message_range: MessageRange, change: int) -> None:
        """Messages are delayed now (`change` is 1), or no longer (-1)."""

    # Ended

    def on_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        """These messages were acked, which had these slots (a bitmap) of the lease. They are not freed yet."""

    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        """These messages were removed, or if `is_letter`, become dead letters. They are not freed yet."""

    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Remove what the feature has stored for these messages."""

    # Messages that were not acked at their first attempt, in every queue

    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        """The lease of these messages has ended without an ack. It is still in the tables, as it was.

        reason: why the work failed or was rejected, or ""."""

    def on_move(
        self, meta: Meta, queue: QueueRecord, position: MessagePosition, origin: DeadLetter
    ) -> MoveCallback | None:
        """A message moves to another queue. Return what to call with its new place, or None.

        left: the place that it leaves, and why."""

    # Moments of queues, for every queue

    def before_define(self, queue: QueueRecord, settings: QueueSettings, command: Any) -> QueueSettings:
        """Return the settings that an existing queue gets from a definition that asks for `settings`."""
        return settings

    def validate_settings(
        self, queue: QueueRecord | None, settings: QueueSettings, command: Any
    ) -> tuple[str, str] | None:
        """Return reason and detail of a refusal if the queue, or a new one, cannot have these settings."""

    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        """The queue has new settings, with `per_queue_tables` others. Return whether to announce all of its ready messages."""
        return False

    def on_limits_change(self, meta: Meta, queue: QueueRecord) -> None:
        """The answer of `leasable` may have changed for all messages of the queue."""

    def on_order_change(self, meta: Meta, queue: QueueRecord) -> None:
        """The groups of the queue take turns from now on, or no longer."""

    def before_clear(self, queue: QueueRecord) -> None:
        """The queue is about to lose all messages, and its number."""

    def on_queue_delete(self, key: str) -> None:
        """The queue, or the name that stood for several ones, is deleted."""

    # Moments of commands

    def on_flush(self) -> None:
        """Finish what a command has begun, before it is known which messages can be leased. See `Moments.unsettled`."""

    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        """The command has ended. Yield the queues with other messages that can be leased now. See `unannounced`."""
        return iter(())


#: Gets the new place of a message, and whether it lives again, after a redrive. Otherwise it is a dead letter.
MoveCallback = Callable[[MessagePosition, bool], None]


class Hooks:
    """The features of one state machine, and which of them have something to finish."""

    __slots__ = ("by_queue", "features", "move_listeners", "pending_after_command", "pending_flush")

    def __init__(self, queue_of: Callable[[int], QueueRecord | None]) -> None:
        """queue_of: returns the queue with a number."""
        #: All features, in the order in which they act.
        self.features: tuple[Feature, ...] = ()
        #: Those that follow messages to other queues.
        self.move_listeners: tuple[Feature, ...] = ()
        #: The features that concern a queue, by its number.
        self.by_queue = _FeaturesByQueue(self, queue_of)
        #: Features whose `settle`, or `announce`, must be called.
        self.pending_flush: list[Feature] = []
        self.pending_after_command: list[Feature] = []

    def weight_per_message(self, queue: QueueRecord) -> float:
        """Return how much features work on each message of the queue."""
        return max((feature.weight_per_message for feature in self.by_queue[queue.number]), default=0.0)

    def flush(self) -> None:
        features, self.pending_flush = self.pending_flush, []
        for feature in features:
            feature.on_flush()


class _FeaturesByQueue(dict[int, tuple[Feature, ...]]):
    """Delete an entry when the answer of `Feature.concerns` changes. A lookup asks again."""

    def __init__(self, hooks: Hooks, queue_of: Callable[[int], QueueRecord | None]) -> None:
        super().__init__()
        self._hooks, self._queue_of = hooks, queue_of

    def __missing__(self, number: int) -> tuple[Feature, ...]:
        if len(self) >= _CACHE_MAX:
            self.clear()
        queue = self._queue_of(number)
        found = tuple([feature for feature in self._hooks.features if queue is not None and feature.applies_to(queue)])
        self[number] = found
        return found
