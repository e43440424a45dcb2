"""The data structures of the reference model: queues with their messages and leases, topics, and partitioned queues.

There are no indexes: every result is computed by scanning the messages.
"""

import zlib
from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field, replace
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple

import msgspec

from raftq.chaos.simulation.reference import message_history_audit
from raftq.chaos.simulation.reference.batch_model import BatchPart
from raftq.chaos.simulation.reference.round_robin import RoundRobin
from raftq.queues import message_format, versions
from raftq.queues.commands import EnqueuePart, QueueSettings, Redrive
from raftq.queues.features.groups.stops import StopRecord
from raftq.queues.features.message_history import Entry, FinishedHistoryRecord, Move
from raftq.queues.features.pauses import Pause
from raftq.queues.features.queue_options import RATE_MS
from raftq.queues.features.results import DROPPED
from raftq.queues.features.topics import filters
from raftq.queues.reads import Delivery, PeekedMessage, QueueInfo
from raftq.queues.replies import LeasedRange, RedriveProgress, Reply

#: Identifies a message in the cluster: (queue number, priority, sequence number).
MessageId = tuple[int, int, int]


@dataclass
class ReceivedCopy:
    identity: bytes
    first_ms: int
    at_ms: int
    outcome: int
    #: Its sequence number, or None if it was left out.
    number: int | None
    #: The key of the queue that it came from, if its command has named one.
    source: str | None
    #: True once a later copy of the same original is recorded.
    is_overwritten: bool = False


class CachedReply(NamedTuple):
    """The reply to the first attempt of a request, cached to make retries idempotent."""

    expires_ms: int
    reply: Reply
    #: True if the real state machine stores this reply in one table record together with the replies to other requests.
    #: The model does not know how many replies that record contains.
    is_shared: bool
    #: What a retry must have in common with the first attempt, or None.
    subject: object = None


#: (command type, request id) -> the cached reply.
ReplyCache = dict[tuple[type, str], CachedReply]

#: Stands for an unlimited rate: more messages than any queue has.
_NO_LIMIT: Final = 1 << 60


# Outcomes of finished messages


@dataclass(eq=False)
class Outcome:
    """How a message finished, or the fact that it was redriven."""

    #: "acked", "dead" or "moved" (redriven).
    state: str
    ended_ms: int
    result: bytes = b""
    reason: str = ""
    nack_reason: str | None = None
    keep_ms: int = 0
    #: The id that the message now has as a dead letter or after a redrive.
    moved_to: MessageId | None = None
    #: The message's delivery history, once the message no longer exists in any queue.
    history: FinishedHistoryRecord | None = None
    #: The queue to which the message had moved when a worker last gave it a new error.
    error_queue: str | None = None


class Outcomes:
    """The stored outcomes of messages, by message id.

    The model never deletes an outcome. An outcome is visible for its queue's result retention (`result_ms`), or as long
    as its message lives on in another queue.
    """

    def __init__(self) -> None:
        self.by_id: dict[MessageId, Outcome] = {}
        #: Whether the current machine version records message histories.
        self.records_history = False
        #: Whether, in the current machine version, a dead letter's outcome stays "dead" even if the dead letter is
        #: acked.
        self.dead_letter_stays_dead = False
        #: Whether the current machine version records `Outcome.error_queue`.
        self.names_error_queues = False

    def add(
        self, keep_ms: int | None, key: str, message_id: MessageId, original_id: MessageId | None, outcome: Outcome
    ) -> None:
        """Store a message's outcome under its id if its queue retains outcomes, and also under `original_id` if the
        message was moved.
        """
        if keep_ms is not None:
            self.by_id[message_id] = replace(outcome, keep_ms=keep_ms)
        if original_id is not None:
            known = self.by_id[original_id]
            has_new_nack = outcome.nack_reason is not None and outcome.nack_reason != known.nack_reason
            has_new_error = has_new_nack or outcome.reason.startswith("rejected")
            if self.dead_letter_stays_dead and outcome.state == "acked" and known.state == "dead":
                outcome = replace(outcome, state="dead", result=b"", reason=known.reason, nack_reason=known.nack_reason)
            if self.names_error_queues and outcome.state == "dead":
                outcome = replace(outcome, error_queue=key if has_new_error else known.error_queue)
            history = outcome.history and msgspec.structs.replace(outcome.history, final_position=(key, message_id))
            self.by_id[original_id] = replace(outcome, keep_ms=known.keep_ms, history=history)

    def record_move(
        self, keep_ms: int | None, original_id: MessageId, to: MessageId, now_ms: int, *, is_redrive: bool
    ) -> MessageId | None:
        """Record that a message moved to the id `to`. Return its original id, or None if no outcome is stored for it.

        `is_redrive` is true for a redrive, and false for a move to a dead-letter queue.
        """
        if is_redrive and keep_ms is not None:
            self.by_id.setdefault(original_id, Outcome("moved", now_ms, keep_ms=keep_ms))
        outcome = self.by_id.get(original_id)
        if outcome is None:
            return None
        outcome.moved_to = to
        outcome.state = "moved" if is_redrive else outcome.state
        return original_id

    def visible(self, message_id: MessageId, now_ms: int, live: Container[MessageId]) -> Outcome | None:
        """Return the outcome that a client sees for this message id at `now_ms`.

        `live` has the ids of all live messages.
        """
        outcome = self.by_id.get(message_id)
        if outcome is None or outcome.moved_to in live:
            return outcome
        return (
            None
            if outcome.state == "moved" or outcome.ended_ms + outcome.keep_ms <= now_ms
            else replace(outcome, moved_to=None)
        )


# Sliding windows of rate limits


@dataclass(eq=False)
class RateWindow:
    """The sliding window of a rate limit: counts of recently leased messages.

    A message counts until the first `Expire` step after its window has passed. That can be up to 1% longer, because
    leases within one hundredth of the window share a bucket, with the time of the last lease.
    """

    ms: int
    #: Bucket time (on the monotonic clock that times leases) -> number of messages leased, earliest first.
    leased: dict[int, int] = field(default_factory=dict)

    @property
    def slides_ms(self) -> int:
        return min(self.leased) + self.ms

    def add(self, now_ms: int, count: int) -> None:
        last = max(self.leased, default=None)
        if last is not None and last * 100 // self.ms == now_ms * 100 // self.ms:
            count += self.leased.pop(last)
        self.leased[now_ms] = count

    def slide(self, now_ms: int) -> int:
        """Drop the buckets that have left the window, and return the number of messages in them."""
        before = sum(self.leased.values())
        self.leased = {ms: count for ms, count in self.leased.items() if ms + self.ms > now_ms}
        return before - sum(self.leased.values())


# Messages, leases and queues


@dataclass(eq=False)
class Message:
    priority: int
    number: int
    data: bytes
    enqueued_at_ms: int
    state: str = "ready"
    due_ms: int | None = None
    deliveries: int = 0
    failures: int = 0
    #: The reason that the worker gave for the last failed delivery, or "".
    reason: str = ""
    replace_key: str | None = None
    #: A newer message has the same replace key. This message is removed instead of requeued when its lease ends.
    superseded: bool = False
    #: A `LeaseGroups` command has leased the message together with other messages of its group.
    leased_with_group: bool = False
    #: The message was cancelled while leased. It is removed instead of requeued when its lease ends.
    cancelled: bool = False
    #: The progress that the message's worker last reported, as JSON text.
    progress: bytes = b""
    #: Sort position that is used instead of `number` within the message's group. Set when a `NackToTail` has requeued
    #: the message at the end of its group in a fair queue.
    position: int | None = None
    #: For a dead letter or a redriven message: its original id, under which its outcome is stored.
    original_id: MessageId | None = None
    part: BatchPart | None = None
    #: The message's attempts, moves and cancellation so far, oldest first.
    history: list[Entry] = field(default_factory=list)
    #: Wall time at which the message's initial delay ended, if its age counts from then. None: its age counts from the
    #: enqueue.
    delay_ended_ms: int | None = None
    #: The queue to which the message was moved, while its quarantined queue still stores it.
    moved_to: str | None = None
    #: For a message that waits for a signal: the queue that it was restored from.
    restored_from: str | None = None
    #: (clock, time) of the first enqueue, if the message was copied, moved or edited.
    first: tuple[int | str, int] | None = None
    #: For a failed message that has returned to its stopped group: the sequence number by which the group sorts it.
    place: int | None = None

    def first_enqueue(self, incarnation: int) -> tuple[int | str, int]:
        return self.first or (incarnation, self.enqueued_at_ms)

    @property
    def age_start_ms(self) -> int:
        """Return the wall time from which the message's age counts."""
        return self.enqueued_at_ms if self.delay_ended_ms is None else self.delay_ended_ms

    @property
    def group(self) -> str:
        return message_format.unpack_message(self.data).group

    @property
    def awaited_name(self) -> str | None:
        return message_format.extension_of(self.data).awaited_name

    @property
    def nack_reason(self) -> str | None:
        """Return the reason of the message's last failure: in this queue, or else in the queue that it
        was moved from.
        """
        extension = message_format.extension_of(self.data)
        if self.reason or (self.failures and extension.dead is None):
            return self.reason or None
        return extension.nack_reason

    @property
    def sort_key(self) -> tuple[int, int]:
        return 9 - self.priority, self.number

    def as_delivery(self) -> Delivery:
        counted = self.deliveries, self.failures, self.enqueued_at_ms
        batch = (None, False, False) if self.part is None or self.part.outcome else self.part.delivery_fields()
        return Delivery(self.priority, self.number, *counted, self.data, self.reason or None, self.progress, *batch)

    def peek_fields(self, deadline_ms: int | None = None, worker: Worker | None = None) -> tuple[Any, ...]:
        """Return the message as the fields of a `PeekedMessage`, with the given deadline and worker of its lease."""
        lease_fields = {
            "due_ms": self.due_ms if self.state == "delayed" else None,
            "deadline_ms": deadline_ms,
            "worker": worker and worker.name,
            "leased_at_ms": worker and worker.since_ms,
        }
        return tuple(
            [lease_fields[name] if name in lease_fields else getattr(self, name) for name in PeekedMessage._fields]
        )


def size_of(messages: list[Message]) -> int:
    return sum(message_format.plain_size(message.data) for message in messages)


@dataclass(eq=False)
class Slot:
    message: Message
    deadline_ms: int
    #: "held" while the message is leased, then "acked", or "gone" after any other end of the lease.
    state: str = "held"
    expiry_reason: str = ""
    #: True if the job must not start again.
    has_started: bool = False


@dataclass(eq=False)
class Worker:
    name: str
    since_ms: int
    seen_ms: int


@dataclass(eq=False)
class RedriveState:
    command: Redrive
    begun_ms: int
    number_max: int
    ready: int
    due_ms: int | None
    #: Where the redrive continues its scan of the queue: the lowest `Message.sort_key` that it has not scanned.
    cursor: tuple[int, int] = (0, 0)
    moved: int = 0
    skipped: int = 0
    state: str = "running"
    ended_ms: int | None = None

    def end(self, state: str, ms: int) -> None:
        self.state = state
        self.ended_ms = ms
        self.due_ms = None

    def info(self) -> RedriveProgress:
        left = 0 if self.due_ms is None else max(self.ready - self.moved - self.skipped, 0)
        g = self.command
        limited = g.target, filters.parse(g.filter).text, g.per_second, g.redrives_max, g.limit
        return RedriveProgress(self.state, *limited, self.moved, self.skipped, left, self.begun_ms, self.ended_ms)


@dataclass(eq=False)
class Queue:
    key: str
    number: int
    settings: QueueSettings
    created_index: int
    outcomes: Outcomes
    #: The queue number that the queue got at its creation. `number` changes with each purge.
    first_queue_number: int
    #: Wall time of the last applied command.
    now_ms: int
    #: Wall time of the cluster's latest `RestartRetention`.
    retention_restarted_ms: int | None = None
    #: For an implicit dead-letter queue: the key of its source, and the retention that the source has or last had.
    source: str | None = None
    inherited_retention_ms: int | None = None
    options: dict[str, int] = field(default_factory=dict)
    #: For a partition, all partitions of its queue, including itself. They share one `max_leased`.
    partitions: list[Queue] = field(default_factory=list, repr=False)
    #: Group key -> sliding window of that group's rate limit. The key "" has the window of the whole queue.
    windows: dict[str, RateWindow] = field(default_factory=dict)
    #: If true, the current command wakes long polls as if all ready messages of the queue were new.
    announce_all: bool = False
    is_quarantined: bool = False
    #: The ids of the leases that were open when a quarantine was last lifted. Their expiry counts as a release.
    excused_leases: set[int] = field(default_factory=set)
    next_number: int = 1
    messages: list[Message] = field(default_factory=list)
    leases: dict[int, list[Slot]] = field(default_factory=dict)
    #: Lease id -> worker, for the leases that name a worker, even after they no longer hold any message.
    workers: dict[int, Worker] = field(default_factory=dict)
    #: Dedup id -> (expiry time, priority, sequence number, queue number at the enqueue) of the original message.
    dedup: dict[str, tuple[int, int, int, int]] = field(default_factory=dict)
    #: Dedup ids of messages with lower sequence numbers are ignored, because a purge has reset them.
    dedup_from_number: int = 0
    #: The copies that the queue has got since its last purge, also those that it has left out.
    copies: list[ReceivedCopy] = field(default_factory=list)
    requests: ReplyCache = field(default_factory=dict)
    redrive: RedriveState | None = None
    #: The queue's earlier redrives, newest first.
    redrives: list[Any] = field(default_factory=list)
    #: Wall time of the next scan for messages past retention. It is the earliest time at which a ready message may
    #: exceed the retention period. None: no scan is scheduled.
    retention_check_ms: int | None = None
    #: The pause by an operator or a worker, which redefining the queue does not lift.
    pause: Pause | None = None
    #: Group key -> the pause of that group.
    group_pauses: dict[str, Pause] = field(default_factory=dict)
    #: Group key -> the stops of that group, by the sequence numbers of their messages. No group is without one.
    stops: dict[str, dict[int, StopRecord]] = field(default_factory=dict)
    #: Name -> (expiry time, value) of the stored signals. The first partition has those of its whole queue.
    signals: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    #: Original number of the target of an unfinished move -> the names of the signals that the move has passed.
    moved_signals: dict[int, set[str]] = field(default_factory=dict)
    #: The order in which groups are served. Used only if the queue is fair.
    round_robin: RoundRobin = field(default_factory=RoundRobin)
    #: The cumulative counters of `QueueInfo` since the queue was created, such as "acked".
    counts: Counter[str] = field(default_factory=Counter)

    def info(self) -> QueueInfo:
        ready = self.in_state("ready")
        found = {
            **vars(self),
            **self.counts,
            "ready": len(ready),
            "leased": len(self.in_state("leased")),
            "delayed": len(self.in_state("delayed")),
            "bytes": size_of(self.messages),
            "oldest_ready_ms": None if self.is_quarantined else min((m.age_start_ms for m in ready), default=None),
            "partitions": None,
        }
        return QueueInfo(**{name: found.get(name, 0) for name in QueueInfo.__struct_fields__})

    def in_state(self, state: str) -> list[Message]:
        """Return the messages in `state`, in delivery order."""
        return sorted([m for m in self.messages if m.state == state], key=lambda m: m.sort_key)

    # Which messages can be leased

    def rate_allowance(self, group: str = "") -> int:
        """Return how many more messages the rate limit allows now, for one group or, with "", for the whole queue."""
        option = "group_rate" if group else "rate"
        is_stopped = group in self.stops and self.settings.max_leased_per_group is not None
        limit = 0 if is_stopped or group in self.group_pauses else self.options.get(option, _NO_LIMIT)
        window = self.windows.get(group)
        is_same = window is not None and window.ms == self.options.get("rate_ms", RATE_MS)
        return max(limit - (sum(window.leased.values()) if window and is_same else 0), 0)

    def leased_against_limit(self) -> int:
        """Return the number of leased messages that count against `max_leased`, or 0 without that limit."""
        if "max_leased" not in self.options:
            return 0
        return sum(m.state == "leased" for queue in self.partitions or [self] for m in queue.messages)

    def lease_allowance(self) -> int:
        """Return how many more messages `max_leased` allows to be leased now."""
        return max(self.options.get("max_leased", _NO_LIMIT) - self.leased_against_limit(), 0)

    def allowance(self) -> int:
        """Return how many more messages the limits of the whole queue allow to be leased now."""
        return min(self.rate_allowance(), self.lease_allowance())

    def count_leased(self, group: str, now_ms: int, count: int) -> None:
        if ("group_rate" if group else "rate") in self.options:
            window_ms = self.options.get("rate_ms", RATE_MS)
            window = self.windows.get(group)
            if window is None or window.ms != window_ms:
                window = self.windows[group] = RateWindow(window_ms)
            window.add(now_ms, count)

    def leasable(self) -> list[Message]:
        """Return the ready messages that their group's limits allow to lease, in delivery order.

        The queue's own rate limit is ignored.
        """
        limit = self.settings.max_leased_per_group
        if limit is None:
            return self.in_state("ready")
        busy = Counter(m.group for m in self.in_state("leased"))
        if limit == 1:
            busy.update(m.group for m in self.in_state("delayed") if m.deliveries)
        found = []
        for message in sorted(self.in_state("ready"), key=lambda m: (-m.priority, m.place or m.number)):
            if not message.group or busy[message.group] < limit:
                busy[message.group] += 1
                found.append(message)
        return sorted(self.within_rates(found), key=lambda m: m.sort_key)

    def has_places(self, group: str) -> bool:
        return any(m.place for m in self.messages if m.group == group)

    def awaits_failed_job(self, group: str) -> bool:
        pause = self.group_pauses.get(group)
        is_paused_like_stop = "strict_order" in self.options and pause is not None and pause.until_ms is None
        awaits = group in self.stops or self.has_places(group) or is_paused_like_stop
        return self.settings.max_leased_per_group is not None and awaits

    def within_rates(self, messages: list[Message]) -> list[Message]:
        """Return only as many messages of each group as the group's rate limit allows."""
        groups = Counter[str]()
        found = []
        for message in messages:
            groups[message.group] += 1
            if not message.group or groups[message.group] <= self.rate_allowance(message.group):
                found.append(message)
        return found

    def ready_now(self, groups: list[str] | None = None) -> int:
        """Return how many messages can be leased now, optionally only from `groups`."""
        found = [message for message in self.leasable() if groups is None or message.group in groups]
        return 0 if self.settings.paused or self.is_quarantined else min(len(found), self.allowance())

    def before_leased(self) -> dict[str, list[Message]]:
        """Return group key -> the ready messages that come before all leased messages of that group.

        Only groups whose leased messages were taken together by `LeaseGroups` are included. Such ready messages were
        requeued while later messages stayed leased. Another `LeaseGroups` may take them without waiting for the rest of
        the group.
        """
        found = {}
        for group in {m.group for m in self.in_state("leased") if m.group}:
            leased = [m for m in self.in_state("leased") if m.group == group]
            delayed = any(m.group == group and m.deliveries for m in self.in_state("delayed"))
            before = [m for m in self.in_state("ready") if m.group == group and m.sort_key < leased[0].sort_key]
            is_held = delayed or self.has_places(group) or not self.rate_allowance(group)
            if before and all(m.leased_with_group for m in leased) and not is_held:
                found[group] = before
        return found if self.settings.max_leased_per_group == 1 else {}

    def first_before_leased(self) -> set[Message]:
        return {before[0] for before in self.before_leased().values()}

    def with_groups(self, found: list[Message], before_leased: dict[str, list[Message]]) -> list[Message]:
        """Return the messages that a `LeaseGroups` command takes, which leases whole groups at once.

        These are the messages in `found`. Each group's last leasable message is followed by the group's other ready
        messages, which the per-group limit would otherwise block.
        """
        leasable = self.leasable()
        left = Counter(m.group for m in leasable)
        blocked = [m for m in self.in_state("ready") if m not in leasable]
        selected: list[Message] = []
        firsts = [*found, *(m[0] for m in before_leased.values())]
        # A fair queue first serves its groups round robin. A group whose only candidates are requeued messages ahead of
        # its leased ones is not in that rotation, so these messages sort last.
        firsts.sort(key=lambda m: (9 - m.priority, m not in leasable) if self.is_fair else m.sort_key)
        for message in firsts:
            takes_one = "strict_order" in self.options or self.has_places(message.group)
            if message not in leasable:
                selected += before_leased[message.group][: 1 if takes_one else None]
                continue
            selected.append(message)
            left[message.group] -= 1
            if message.group and not left[message.group] and not takes_one:
                selected += [m for m in blocked if m.group == message.group]
        return selected if self.settings.max_leased_per_group is None else self.within_rates(selected)

    @property
    def is_fair(self) -> bool:
        return "fair" in self.options

    # Methods that change the queue

    def update_round_robin(self) -> None:
        """Update the round-robin order of a fair queue. Call this after each change of the leasable messages."""
        if self.is_fair:
            self.round_robin.update(self.leasable())

    def find_duplicate(self, dedup_id: str) -> tuple[int, int, int] | None:
        """Return (priority, sequence number, queue number) of the earlier message with this dedup id, or None if there
        is none or it has expired.
        """
        expires_ms, priority, number, queue_number = self.dedup.get(dedup_id, (0, 0, 0, 0))
        known = expires_ms > self.now_ms and number >= self.dedup_from_number
        return (priority, number, queue_number) if known else None

    def add(self, message: Message) -> None:
        """Add a new message, whose sequence number must be `next_number`."""
        self.next_number += 1
        self.counts["enqueued"] += 1
        self.messages.append(message)
        if message.state == "ready":
            self.make_ready(message)

    def replace(self, replace_key: str) -> None:
        for message in [m for m in self.messages if m.replace_key == replace_key and not m.superseded]:
            message.superseded = True
            if message.state != "leased":
                self.drop(message)

    def drop(self, message: Message) -> bool:
        """Remove the message if it was cancelled or replaced. Return whether it was removed."""
        if message.cancelled or message.superseded:
            self.remove(message, "cancelled" if message.cancelled else "replaced")
            return True
        return False

    def remove(self, message: Message, reason: str) -> None:
        self.end(message, "dead", reason)
        self.counts["removed"] += 1

    def end(
        self, message: Message, state: str, reason: str = "", result: bytes = b"", *, is_dead_letter: bool = False
    ) -> None:
        """Remove the message from the queue, and store its outcome.

        With `is_dead_letter`, it lives on in the dead-letter queue.
        """
        self.messages.remove(message)
        self.update_round_robin()
        if message.part is not None:
            own_id = None if self.options.get("result_ms") is None else self.id_of(message)
            message.part.outcome_id = message.original_id or own_id
        if message.part is not None and state == "dead":
            why = f"{reason}: {message.reason}" if reason == "max_failures" and message.reason else reason
            message.part.failure = self.key, "-".join(map(str, self.id_of(message))), why
        if message.part is not None and not is_dead_letter:
            if state == "dead":
                message.part.on_removal(self.first_id_of(message))
            if state == "acked" and not (
                self.outcomes.dead_letter_stays_dead and message.part.named_part.is_dead_letter
            ):
                message.part.complete("acked", b"" if result == DROPPED else result)
                if message.cancelled:
                    message.part.cancellation = self.key, "-".join(map(str, self.id_of(message))), "cancelled"
            else:
                message.part.complete("cancelled" if reason == "cancelled" else "lost")
        nack_reason = message.nack_reason if state == "dead" else None
        outcome = Outcome(state, self.now_ms, result, reason, nack_reason)
        if self.outcomes.records_history and not is_dead_letter:
            sender = message_format.extension_of(message.data).sender
            outcome.history = FinishedHistoryRecord(
                1, message.enqueued_at_ms, sender, message_history_audit.visible_history(message.history)
            )
        self.outcomes.add(self.options.get("result_ms"), self.key, self.id_of(message), message.original_id, outcome)

    def first_id_of(self, message: Message) -> MessageId:
        """Return the id with which the message was enqueued."""
        origin = next((entry.origin for entry in message.history if isinstance(entry, Move)), None)
        return self.id_of(message) if origin is None else (origin.queue_number, origin.priority, origin.number)

    def id_of(self, message: Message) -> MessageId:
        return self.number, message.priority, message.number

    def make_ready(self, message: Message) -> None:
        if not self.drop(message):
            message.state = "ready"
            self.update_round_robin()
            self.schedule_retention_check(message.age_start_ms, self.now_ms + 1)

    def end_delay(self, message: Message, ended_ms: int | None, version: int) -> None:
        if message.awaited_name is not None:
            message.data = message_format.with_signal(message.data, message_format.TIMED_OUT)
        if version >= versions.MESSAGE_AGES and not message.deliveries:
            message.delay_ended_ms = ended_ms
        self.make_ready(message)

    @property
    def retention_ms(self) -> int | None:
        own_ms = self.settings.retention_ms
        return self.inherited_retention_ms if own_ms is None else own_ms

    @property
    def restarted_retention_end_ms(self) -> int:
        """No message passes retention before this time."""
        restarted_ms = self.retention_restarted_ms
        return 0 if restarted_ms is None else restarted_ms + (self.retention_ms or 0)

    def past_retention(self) -> list[Message]:
        """Return the ready messages that are older than the queue's retention.

        Within a priority, the expired messages at the front of the queue come first, and then the others by age.
        """
        start_ms_max = self.now_ms - (self.retention_ms or 0)
        found: list[Message] = []
        for _, same_priority in groupby(self.in_state("ready"), key=lambda message: message.priority):
            ready = list(same_priority)
            front = list(takewhile(lambda message: message.age_start_ms <= start_ms_max, ready))
            others = [message for message in ready[len(front) :] if message.age_start_ms <= start_ms_max]
            found += front + sorted(others, key=lambda message: message.age_start_ms)
        return found

    def put_behind(self, message: Message) -> None:
        """Move a message to the end of its group, for a `NackToTail`.

        This applies only in a fair queue, and not to messages whose group is subject to `max_leased_per_group`.
        """
        if self.is_fair and (self.settings.max_leased_per_group is None or not message.group):
            message.position = self.next_number
            self.next_number += 1

    def schedule_retention_check(self, start_ms: int, earliest_ms: int = 0) -> None:
        if self.retention_ms is not None:
            due_ms = max(start_ms + self.retention_ms, earliest_ms)
            self.retention_check_ms = (
                due_ms if self.retention_check_ms is None else min(self.retention_check_ms, due_ms)
            )

    def reschedule_retention_check(self) -> None:
        self.retention_check_ms = None
        for message in self.in_state("ready"):
            self.schedule_retention_check(message.age_start_ms)


def ranges(messages: list[Message]) -> list[LeasedRange]:
    """Describe the messages as a lease reply does: as runs of consecutive sequence numbers that have the same priority,
    delivery count and failure count.
    """
    found: list[LeasedRange] = []
    for m in messages:
        last = found[-1] if found else LeasedRange(-1, 0, 0, 0, 0)
        if last == LeasedRange(m.priority, m.number - last.count, last.count, m.deliveries, m.failures):
            last.count += 1
        else:
            found.append(LeasedRange(m.priority, m.number, 1, m.deliveries, m.failures))
    return found


# Topics and partitioned queues


@dataclass(eq=False)
class Topic:
    number: int
    created_index: int
    #: Key of a subscribed queue -> (filter, log index at which the subscription was created).
    subscriptions: dict[str, tuple[filters.Filter, int]] = field(default_factory=dict)
    #: Key of a subscribed queue -> the text of its filter.
    filter_texts: dict[str, bytes] = field(default_factory=dict)
    #: Queue key -> metadata of a durable subscription, which survives the deletion of its queue.
    durable: dict[str, dict[str, str]] = field(default_factory=dict)
    requests: ReplyCache = field(default_factory=dict)
    published: int = 0
    partitions: int | None = None
    metadata: dict[str, str] = field(default_factory=dict)


@dataclass(eq=False)
class Partitioned:
    number: int
    created_index: int
    #: Queue keys of the partitions.
    keys: list[str]
    requests: ReplyCache = field(default_factory=dict)
    options: dict[str, int] = field(default_factory=dict)
    #: Round-robin cursors: the partition for the next lease, and the partition for the next messages without a routing
    #: key.
    next_lease_partition: int = 0
    next_enqueue_partition: int = 0

    def split(self, parts: list[EnqueuePart], turn: int) -> tuple[dict[str, list[tuple[int, EnqueuePart]]], bool]:
        """Split messages by partition. Those without a routing key go to the partition `turn`.

        Return partition key -> [(index in the request, message)], and whether any message had no routing key.
        """
        found: dict[str, list[tuple[int, EnqueuePart]]] = {}
        uses_round_robin = False
        for position, part in split_into_singles(parts):
            routing_key = message_format.unpack_message(message_format.unpack(part.blob)[0]).group or None
            for ids in (part.replace_keys, part.dedup_ids):
                routing_key = routing_key or (ids[0] if ids else None)
            uses_round_robin = uses_round_robin or routing_key is None
            at = turn if routing_key is None else zlib.crc32(routing_key.encode())
            found.setdefault(self.keys[at % len(self.keys)], []).append((position, part))
        return {key: found[key] for key in self.keys if key in found}, uses_round_robin


def split_into_singles(parts: list[EnqueuePart]) -> list[tuple[int, EnqueuePart]]:
    """Split the messages of an enqueue into one `EnqueuePart` each.

    Return (index in the request, `EnqueuePart`) for each message.
    """
    found = []
    for part in parts:
        for at, data in enumerate(message_format.unpack(part.blob)):
            position = part.request_indexes[at] if part.request_indexes else at
            dedup_ids = [part.dedup_ids[at]] if part.dedup_ids else None
            replace_keys = [part.replace_keys[at]] if part.replace_keys else None
            single = EnqueuePart(
                part.priority, part.delay_ms, message_format.pack([data]), None, dedup_ids, replace_keys
            )
            found.append((position, single))
    return found


def strip_attributes(part: EnqueuePart, attribute: str) -> EnqueuePart:
    """Return a copy of the single message in `part`, without `attribute` and all attributes that follow it."""
    [data] = message_format.unpack(part.blob)
    attributes = msgspec.json.decode(message_format.unpack_message(data).attributes or b"{}")
    kept = dict(takewhile(lambda item: item[0] != attribute, attributes.items()))
    data = message_format.with_attributes(data, msgspec.json.encode(kept) if kept else b"")
    return msgspec.structs.replace(part, blob=message_format.pack([data]))
