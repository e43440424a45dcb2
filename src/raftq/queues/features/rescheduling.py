"""The `RescheduleMessage` command: gives a delayed message another due time.

The message keeps its position, and so everything that features store for it. A ready message cannot be delayed again,
because its age already counts, and its group would change order.
"""

from typing import override

from raftq.queues import keys, message_format, versions
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    unknown_queue,
)
from raftq.queues.features.groups import order_checks
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.late_retention import LateRetention
from raftq.queues.features.message_ttl import MessageTtls
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, MessageRange, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class RescheduleMessage(QueueCommand, tag=241):
    """Let the delay of a message end `delay_ms` from now."""

    since = versions.RESCHEDULING
    #: The queue or partition, and the message, as the request names them. A retry is recognized by these.
    queue: QueueKey
    position: MessagePosition
    #: Where the message is now. That differs after a redrive, an edit or a move, and can change before a retry.
    target: QueueKey
    target_position: MessagePosition
    delay_ms: int
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: MessageRescheduled) -> object:
        return self.position


class MessageRescheduled(Reply, tag=241):
    #: Wall time at which the message becomes ready.
    due_ms: int


@handles(RescheduleMessage)
def reschedule(
    state: State, meta: Meta, command: RescheduleMessage
) -> tuple[MessageRescheduled | Refused, list[Effect]]:
    if state.queues.get(command.queue) is None:
        return unknown_queue(command.queue), []
    queue = state.queues.get_flushed(command.target)
    if queue is None:
        return _unknown_message(), []
    message = _find_delayed(state, queue, command.target_position)
    if isinstance(message, Refused):
        return message, []

    if command.delay_ms > 0 and _can_be_overtaken(state, queue, message):
        return order_checks.refuse_delay(state, queue.key), []

    due_ms = keys.after(meta.wall_ms, command.delay_ms)
    if (refusal := _check_expiry(state, meta, queue, message, due_ms)) is not None:
        return refusal, []

    leasable_before = queue.leasable
    if command.delay_ms > 0:
        state.waiting.remove_delayed(queue, message.priority, message.first, 1)
        state.waiting.delay(queue, message, due_ms)
    else:
        state.waiting.end_delay_of(queue, message.priority, message.first)
    state.queues.mark_changed(queue)
    return MessageRescheduled(due_ms), ready_effects(state, queue, leasable_before)


def _can_be_overtaken(state: State, queue: QueueRecord, message: MessageRange) -> bool:
    """Return whether a strict group continues while this message is delayed. It waits only for a retry."""
    if message.deliveries or not order_checks.is_strict(state, queue.key):
        return False
    return bool(state.component(GroupLimits).group_key_of(queue, message))


def _unknown_message() -> Refused:
    return Refused("unknown_message", "there is no such message")


def _find_delayed(state: State, queue: QueueRecord, position: MessagePosition) -> MessageRange | Refused:
    """Return the range that consists of this message, if the message may be rescheduled."""
    queue_number, priority, number = position
    is_possible = queue_number == queue.number and 0 <= priority <= keys.PRIORITY_MAX and 0 < number < queue.next_number
    if not is_possible or state.blocks.find_live(*position) is None:
        return _unknown_message()

    found = Reads(state).waiting(queue, priority, number)
    if found is None:
        return Refused("leased", "The message is leased, and only a delayed message can be rescheduled")
    if found.source.state == "ready":
        return Refused("ready", "The message is ready, and only a delayed message can be rescheduled")

    message, _ = state.blocks.split(queue.number, found.source.message_range, number, 1)
    [header] = found.source.block.headers(number - message.block, 1)
    if message_format.extension_of(header).awaited_name is not None:
        return Refused("waits_for_signal", "The message waits for a signal, and its timeout cannot be rescheduled")
    return message


def _check_expiry(state: State, meta: Meta, queue: QueueRecord, message: MessageRange, due_ms: int) -> Refused | None:
    """Return a refusal if the message would have expired at `due_ms`."""
    limits = [
        (state.component(MessageTtls).expires_ms(queue, message), "its expires_seconds"),
        (_retention_end_ms(state, queue, message), "the queue's retention_seconds"),
    ]
    exceeded = [(end_ms, setting) for end_ms, setting in limits if end_ms is not None and end_ms <= due_ms]
    if not exceeded:
        return None

    end_ms, setting = min(exceeded)
    seconds = max(end_ms - meta.wall_ms, 0) // 1000
    detail = f"The message would never run: by {setting}, it expires in {seconds:,} s. Choose an earlier time"
    return Refused("expires_first", f"{detail}, or enqueue a new message")


def _retention_end_ms(state: State, queue: QueueRecord, message: MessageRange) -> int | None:
    """Retention limits only a retry, because it begins when the first delay ends."""
    retention_ms = state.retentions.of(queue)
    if retention_ms is None or not message.deliveries:
        return None

    start_ms = state.waiting.ages.start_ms(queue.number, message)
    restarted_ms = state.component(LateRetention).restarted_ms or 0
    return keys.after(max(start_ms, restarted_ms), retention_ms)
