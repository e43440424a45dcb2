"""Retry delays, and dead-lettering of messages that failed too often, were rejected, or are past retention.

A dead-lettered message leaves its queue. In the same step it becomes a new message at the end of the dead-letter queue,
with the same priority, group key, attributes and body. Its extension records which queue it came from, and why. The
limits and the default delay of the dead-letter queue do not apply.

In a queue without `dead_letter_queue`, a failed message goes to `QUEUE.dead`, and an expired message is discarded.

Invariant: each such message becomes exactly one dead letter, or is counted once as discarded.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from raftq.common import queue_names
from raftq.queues import enqueue, message_format, named_messages, versions
from raftq.queues.command_base import Refused
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.hooks import MoveCallback
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import Backoff, MessageRange, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Maximum total size of the messages that one command dead-letters. An `Expire` command checks this limit only between
#: leases and between runs of consecutive messages, so the last of these may exceed it.
MOVED_BYTES_MAX = 16 * 1024 * 1024
#: A backoff delay stops growing after this many failures, even if it has not reached its maximum.
BACKOFF_STEPS_MAX = 1_000

#: Called with `data` and `dead` of `prepare_move`, if the message may have an external id.
NAME_LISTENERS: Final[list[Callable[[State, bytes, DeadLetter | None], MoveCallback | None]]] = []
#: Called with `data` and `dead` of `prepare_move`, for each dead letter that is redriven or edited.
REDRIVE_LISTENERS: Final[list[Callable[[State, bytes, DeadLetter], MoveCallback | None]]] = []


class MovedMessage(NamedTuple):
    """A message that is being moved to another queue, as a dead letter or by a redrive."""

    priority: int
    #: The packed message.
    data: bytes
    #: Callbacks from the `on_move` hooks of features. Each is called with the message's new position.
    callbacks: list[MoveCallback]


#: A predicate that returns whether one more failure brings these messages to the queue's failure limit.
LastFailureTest = Callable[[MessageRange], bool]


def last_failure_test(queue: QueueRecord) -> LastFailureTest | None:
    """Return a predicate that says whether one more failure dead-letters the given messages.

    Return None if the queue has no failure limit.
    """
    maximum = queue.settings.failures_max()
    return None if maximum is None else lambda message_range: message_range.failures + 1 >= maximum


def delay_ms(queue: QueueRecord, requested_ms: int | None, failures: int) -> int:
    """Return the retry delay after a nack: `requested_ms` if the nack gave one, else the queue's backoff, else 0."""
    backoff = queue.settings.backoff
    return backoff_delay_ms(backoff, failures) if requested_ms is None and backoff is not None else requested_ms or 0


@lru_cache(1024)
def backoff_delay_ms(backoff: Backoff, failures: int) -> int:
    """Return the exponential backoff delay after this many failures."""
    delay = min(backoff.initial_ms, backoff.max_ms)
    for _ in range(min(failures, BACKOFF_STEPS_MAX) - 1):
        longer = min(delay * backoff.factor_milli // 1000, backoff.max_ms)
        if longer == delay:
            break
        delay = longer
    return delay


def dead_letter_key(state: State, key: str, settings: QueueSettings) -> str | None:
    """Return the key of the queue that gets the messages which are rejected or reach `max_failures`, or None."""
    if settings.dead_letter_queue is not None or state.cluster.version < versions.IMPLICIT_DEAD_LETTERS:
        return settings.dead_letter_queue
    return queue_names.implicit_key(state.whole_queue_key(key))


def dead_letter_queue(state: State, meta: Meta, queue: QueueRecord) -> QueueRecord | None:
    """Return the queue's dead-letter queue, and create it if needed."""
    key = dead_letter_key(state, queue.key, queue.settings)
    if key is None:
        return None

    queues_before = state.cluster.queues
    target = get_or_create_queue(state, meta, key)
    for feature in state.hooks.dead_letter_listeners:
        feature.before_dead_letters(queue, target, is_new=state.cluster.queues > queues_before)
    return target


def get_or_create_queue(state: State, meta: Meta, key: str) -> QueueRecord:
    """Return the queue that receives indirect messages for `key`, and create it if needed.

    The limit on the number of queues does not apply, because a refusal here would lose a message.
    """
    key = state.first_queue_key(state.receiver_key(key))
    queue = state.queues.get(key) or state.queues.create(key, QueueSettings(), meta.index, limited=False)
    assert queue is not None, key
    return queue


def too_large(state: State, queue: QueueRecord) -> Refused:
    maximum = MOVED_BYTES_MAX // (1024 * 1024)
    target = dead_letter_key(state, queue.key, queue.settings)
    return Refused("too_large", f"this would move more than {maximum} MiB to {target}: settle fewer messages at once")


def dead_letter(
    state: State,
    meta: Meta,
    queue: QueueRecord,
    ranges: list[MessageRange],
    reason: str,
    target: QueueRecord | None,
    traceback: str | None = None,
) -> None:
    """Dead-letter or discard these messages, in this order.

    The caller must already have taken them out of the leased, ready or delayed state.
    """
    count = sum(message_range.count for message_range in ranges)
    for feature in state.hooks.observers + state.hooks.by_queue[queue.number]:
        for message_range in ranges:
            feature.on_drop(meta, queue, message_range, reason, target is not None)
    if target is None:
        queue.discarded += count
        for feature in state.hooks.features:
            feature.on_discard(meta, queue, ranges, reason)
    else:
        queue.dead_lettered += count
        dead_letters = _prepare_dead_letters(state, meta, queue, ranges, reason, traceback)
        enqueue_moved(state, meta, target, dead_letters, are_redriven=False)
    state.waiting.free(queue, *ranges)
    state.queues.mark_changed(queue)


def remove(state: State, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str) -> None:
    """Remove messages on request, for example after a delete or a cancel.

    The caller must already have taken them out of the leased, ready or delayed state.
    """
    for feature in state.hooks.observers + state.hooks.by_queue[queue.number]:
        feature.on_drop(meta, queue, message_range, reason, False)
    state.waiting.free(queue, message_range)
    queue.removed += message_range.count


def remove_failed(
    state: State, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, failure: str | None
) -> None:
    """Remove messages whose lease has ended. Unless `failure` is None, first record a failure with that reason."""
    if failure is not None:
        message_range.failures += 1
        state.waiting.reasons.on_failure(queue.number, message_range, failure)
    remove(state, meta, queue, message_range, reason)


def _prepare_dead_letters(
    state: State, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], reason: str, traceback: str | None
) -> Iterator[MovedMessage]:
    for message_range in ranges:
        block = state.blocks.block_of(queue.number, message_range)
        for number, data in enumerate(
            block.messages(message_range.first - message_range.block, message_range.count), message_range.first
        ):
            dead = DeadLetter(
                queue.key,
                queue.number,
                message_range.priority,
                number,
                reason,
                message_range.failures,
                message_range.deliveries,
                block.enqueued_at_ms,
                meta.wall_ms,
            )
            extension = message_format.extension_of(data)
            stored_reason = (
                state.waiting.reasons.find(queue.number, message_range.priority, number)
                if message_range.failures
                else None
            )
            nack_reason = extension.last_reason(message_range.failures, stored_reason)
            moved = message_format.for_move(data, dead, extension.redriven, nack_reason, traceback)
            yield prepare_move(state, meta, queue, moved, dead)


def prepare_move(
    state: State, meta: Meta, queue: QueueRecord, data: bytes, origin: DeadLetter, dead: DeadLetter | None = None
) -> MovedMessage:
    """Prepare a live message for its move to another queue, and run the `on_move` hooks. The original may be freed
    before the copy is enqueued.

    `data` is the repacked message. `origin` describes the position that it leaves, and why. `dead` is the origin of
    a dead letter that is redriven, which `data` no longer has.
    """
    position = queue.number, origin.priority, origin.number
    found = [feature.on_move(meta, queue, position, origin) for feature in state.hooks.move_listeners]
    if named_messages.is_marked(data):
        found += [listener(state, data, dead) for listener in NAME_LISTENERS]
    if dead is not None:
        found += [on_redrive(state, data, dead) for on_redrive in REDRIVE_LISTENERS]
    return MovedMessage(origin.priority, data, [callback for callback in found if callback is not None])


def enqueue_moved(
    state: State, meta: Meta, target: QueueRecord, moved_messages: Iterable[MovedMessage], *, are_redriven: bool
) -> None:
    """Enqueue moved messages at the end of the target queue, packed into as few blobs as possible."""
    pending: list[MovedMessage] = []
    size = 0
    for moved_message in moved_messages:
        more = 4 + message_format.plain_size(moved_message.data)
        if pending and (moved_message.priority != pending[0].priority or size + more > message_format.BLOB_BYTES_MAX):
            _put(state, meta, target, pending, are_redriven)
            pending = []
        size = more + (size if pending else 4)
        pending.append(moved_message)
    if pending:
        _put(state, meta, target, pending, are_redriven)


def _put(state: State, meta: Meta, target: QueueRecord, moved_messages: list[MovedMessage], are_redriven: bool) -> None:
    priority = moved_messages[0].priority
    number = target.next_number
    blob = message_format.pack([moved_message.data for moved_message in moved_messages])
    enqueue.store(state, meta, target, [EnqueuePart(priority, 0, blob)], [len(moved_messages)], are_copies=True)
    for offset, moved_message in enumerate(moved_messages, number):
        for callback in moved_message.callbacks:
            callback((target.number, priority, offset), are_redriven)
