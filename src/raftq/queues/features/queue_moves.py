"""Moves all messages of a queue to another queue, in steps. This is the way out of a quarantined queue.

Each `MoveMessages` command moves the next messages in enqueue order, atomically, so a move can be interrupted and
repeated by anyone. A moved message keeps its bytes, priority, due time, TTL and replace key. Features follow it through
their `on_move` hooks, so it stays the same part of its batch or chain. The target's limits and default delay do not
apply. The queue's stored signals are copied before the messages, see `signal_copies`.

The indexes of a quarantined queue may be corrupt, so nothing is taken out of them. A cursor marks the moved
messages, and the last step clears the queue as a purge does, which reads no index either. If a message is unreadable,
the queue is not cleared. From any other queue, each message is removed when it is moved.

A group that waits for a failed job (see `strict_order`) leaves only a quarantined queue, and is paused in the target.
Any other group with a pause without an end is paused there too. If the target cannot pause a group, the step that would
move a message of that group is refused, because no index leads from a group to its delayed messages.

Owns the table MOVE. Invariant: a queue with a record in MOVE is quarantined, because it still stores moved messages.
"""

from typing import Final, override

import msgspec

from raftq.queues import enqueue, keys, message_format, records, retries, versions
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
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import partition_routing, purges, queue_options
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.queues.features.groups import group_pauses, strict_order
from raftq.queues.features.message_ttl import MessageTtls
from raftq.queues.features.metadata import QueueMetadata, exists
from raftq.queues.features.queue_export import CopyReads, MessageCopy
from raftq.queues.features.queue_options import DefineQueueWithOptions, QueueOptions
from raftq.queues.features.redrives import REDRIVEN
from raftq.queues.features.replace_keys import ReplaceKeys
from raftq.queues.features.signal_copies import MovedSignals
from raftq.queues.features.signals import Signals
from raftq.queues.features.single_starts import SingleStarts
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.keys import table
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition, QueueKey, QueueRecord
from raftq.queues.retries import MovedMessage
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import NAME_CHARACTERS_MAX

#: Table: queue -> MoveRecord of a quarantined queue from which some messages were moved.
MOVE = table(b"\xbb", cleanup_order=187)

#: Maximum number of messages that one step reads, and the total size at which it reads no further one.
STEP_MESSAGES_MAX = 150
STEP_BYTES_MAX = 1024 * 1024
#: Replaces `STEP_MESSAGES_MAX` from `versions.SHORT_MOVE_STEPS` on.
SHORT_STEP_MESSAGES_MAX = 50
#: Maximum number of unreadable messages that a move lists.
UNREADABLE_MAX: Final = 20


class MoveMessages(QueueCommand, tag=121):
    """Move the next messages of a queue, in any state, to the end of another queue.

    A missing target is created with the settings, partitions, metadata and archive mode of the queue.
    """

    since = versions.QUEUE_MOVES
    passes_quarantine = True
    queue: QueueKey
    target: QueueKey
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: MessagesMoved) -> object:
        return self.target


class MoveSkippingSignals(MoveMessages, tag=193):
    """A move that leaves out the stored signals that the target refuses. A quarantined queue cannot delete them."""

    since = versions.SIGNAL_COPIES


class MessagesMoved(Reply, tag=121):
    #: Number of messages that this step has moved.
    moved: int
    #: Number of messages that are not moved yet, according to the queue's counters.
    left: int
    #: False if another step has work to do.
    done: bool
    created_target: bool = False
    #: Number of messages that the counters included, but that were not stored. Set by the step that clears a queue.
    missing: int = 0
    #: Some of the messages that stay because they are unreadable. An unreadable block is listed as its first message.
    unreadable: list[MessagePosition] = []


class MovedWithSignals(MessagesMoved, tag=193):
    """The reply to a step that has copied stored signals, or has left some out."""

    signals: int = 0
    #: Number of signals that the target stores with another value or has refused, or that are unreadable.
    lost_signals: int = 0


class MoveRecord(msgspec.Struct, array_like=True, gc=False):
    target: QueueKey
    #: All messages with a lower sequence number were moved, or are unreadable.
    next_number: int = 0
    moved: int = 0
    unreadable: list[MessagePosition] = []
    #: True if all messages were read. The record then still exists only because some are unreadable.
    is_finished: bool = False


decode_move = msgspec.msgpack.Decoder(MoveRecord).decode


def step_messages_max(version: int) -> int:
    return (
        min(STEP_MESSAGES_MAX, SHORT_STEP_MESSAGES_MAX) if version >= versions.SHORT_MOVE_STEPS else STEP_MESSAGES_MAX
    )


def find(state: State, queue: QueueRecord) -> MoveRecord | None:
    value = state.txn.get(keys.queue_prefix(MOVE, queue.number))
    return None if value is None else decode_move(value)


def refuse_lift(state: State, queues: list[QueueRecord]) -> Refused | None:
    """Return a refusal if the quarantine of these queues must stay, because they would deliver moved messages again."""
    for queue in queues:
        if (record := find(state, queue)) is not None and record.moved:
            name = _name(state.whole_queue_key(queue.key))
            target = _name(record.target)
            advice = "purge it" if record.is_finished else f"finish with raftq move {name} --to {target}"
            return Refused("move_unfinished", f"{name} still has messages that were moved to {target}: {advice}")
    return None


def forget(state: State, queues: list[QueueRecord]) -> None:
    """Drop the cursors of moves that found only unreadable messages. A later move must read the queue again."""
    for queue in queues:
        if find(state, queue) is not None:
            state.txn.delete(keys.queue_prefix(MOVE, queue.number))


@handles(MoveSkippingSignals, weight=1_000, accepts_partitioned=True)
@handles(MoveMessages, weight=1_000, accepts_partitioned=True)
def move(state: State, meta: Meta, command: MoveMessages) -> tuple[MessagesMoved | Refused, list[Effect]]:
    name = state.partitioned.get(command.queue)
    found = [state.queues.get_flushed(key) for key in ([command.queue] if name is None else name.queues)]
    queues = [queue for queue in found if queue is not None]
    if not queues:
        return unknown_queue(command.queue), []
    if (refusal := _validate(state, meta, command, queues)) is not None:
        return refusal, []
    signals = MovedSignals(state, queues, command.target) if state.cluster.version >= versions.SIGNAL_COPIES else None
    skips_refused = isinstance(command, MoveSkippingSignals)
    if signals is not None and (refusal := signals.check(skips_refused=skips_refused)) is not None:
        return refusal, []
    reply = MessagesMoved(0, 0, done=True, created_target=not exists(state, command.target))
    if reply.created_target and (refusal := _create_target(state, meta, command, queues[0])) is not None:
        return refusal, []
    if signals is not None:
        signals.store()
        if (lost := signals.reply.different + signals.reply.refused) or signals.reply.copied:
            reply = MovedWithSignals(0, 0, True, reply.created_target, signals=signals.reply.copied, lost_signals=lost)
        reply.done = signals.is_complete
    effects: list[Effect] = []
    if reply.done and (pending := [index for index, queue in enumerate(queues) if has_work(state, queue)]):
        # Equal partition counts route each key alike, so a partition can keep even the messages that have no key.
        target = state.partitioned.get(command.target)
        is_alike = name is not None and target is not None and len(target.queues) == len(queues)
        step = _Step(state, meta, queues[pending[0]], f"{command.target}.{pending[0]}" if is_alike else command.target)
        effects = step.run(command.target, reply)
    for queue in queues:
        record = find(state, queue) or MoveRecord(command.target)
        reply.left += max(_count(queue) - record.moved, 0)
        reply.done = reply.done and not has_work(state, queue)
        reply.unreadable = [*reply.unreadable, *record.unreadable][:UNREADABLE_MAX]
    if signals is not None and reply.done:
        signals.finish()
    return reply, effects


def _validate(state: State, meta: Meta, command: MoveMessages, queues: list[QueueRecord]) -> Refused | None:
    if state.whole_queue_key(command.target) == state.whole_queue_key(command.queue):
        return Refused("invalid", "to: must be another queue")
    if not _is_quarantined(state, command.queue) and any(queue.leased for queue in queues):
        advice = "stop its workers, and wait until the leases have ended"
        return Refused("leased", f"{_name(command.queue)} has leased messages: {advice}")
    for record in [find(state, queue) for queue in queues]:
        if record is None or record.target == command.target:
            continue
        if exists(state, record.target) and not _is_quarantined(state, record.target):
            return Refused("move_unfinished", f"a move to {_name(record.target)} has begun: continue with that target")
    return _check_order(state, command, queues) or _check_pauses(state, meta, command, queues)


def _check_order(state: State, command: MoveMessages, queues: list[QueueRecord]) -> Refused | None:
    """Return a refusal if the target would run the jobs that wait for a failed job."""
    waiting = ((queue, group) for queue in queues for group in strict_order.groups_awaiting_failed_jobs(state, queue))
    if (first := next(waiting, None)) is None:
        return None

    queue, group = first
    pause = group_pauses.stop_or_pause(state, queue, group.encode())
    if pause is None or pause.is_by_worker:
        condition = "waits for a failed job"
        advice = "redrive that job and let it finish, or skip it"
    else:
        condition = "is paused"
        advice = "if a repair has paused it, do the work of its failed job. Then resume the group, and move again"

    cause = f"the group {group} of {_name(command.queue)} {condition}"
    if not _is_quarantined(state, command.queue):
        return Refused("conflict", f"{cause}: {advice}")

    target = state.queues.peek(state.first_queue_key(command.target))
    if target is not None and target.settings.max_leased_per_group is None:
        return Refused("conflict", f"{cause}, and {_name(command.target)} cannot pause a group: move to a new queue")
    return None


def _check_pauses(state: State, meta: Meta, command: MoveMessages, queues: list[QueueRecord]) -> Refused | None:
    """Return a refusal if the target would run a message of this step, although its group is paused."""
    target = state.queues.peek(state.first_queue_key(command.target))
    can_pause = target is None or target.settings.max_leased_per_group is not None
    if can_pause or state.cluster.version < versions.MOVED_GROUP_PAUSES:
        return None

    queue = next((queue for queue in queues if has_work(state, queue)), None)
    if queue is None or not any(group_pauses.paused_groups(state, queue)):
        return None

    for copy in read_next(state, meta.wall_ms, queue, find(state, queue) or MoveRecord(command.target)):
        group = message_format.group_of(copy.message.data)
        if group_pauses.is_held(state, queue, group):
            return cannot_pause(command, group.decode())
    return None


def cannot_pause(command: MoveMessages, group: str) -> Refused:
    target = _name(command.target)
    cause = f"the group {group} of {_name(command.queue)} is paused, and {target} cannot pause a group"
    return Refused("conflict", f"{cause}: give {target} max_leased_per_group, resume the group, or move to a new queue")


def _create_target(state: State, meta: Meta, command: MoveMessages, queue: QueueRecord) -> Refused | None:
    name = state.partitioned.get(command.queue)
    metadata = state.component(QueueMetadata)
    if name is not None and len(f"{_name(command.target)}.63") > NAME_CHARACTERS_MAX:
        return Refused("invalid", "to: partitions add up to three characters to the name: choose a shorter one")
    definition = DefineQueueWithOptions(
        command.target,
        queue.settings,
        partitions=None if name is None else len(name.queues),
        options=dict(state.component(QueueOptions).get(command.queue)),
    )
    reply, _ = queue_options.define_with_options(state, meta, definition)
    if isinstance(reply, Refused):
        return reply
    if values := metadata.get(command.queue):
        metadata.put(command.target, dict(values))
    archive = state.component(ArchiveOptions)
    if (record := archive.modes.get(state.whole_queue_key(command.queue))) is not None:
        archive.set_mode(command.target, record.mode, meta.wall_ms)
    return None


def has_work(state: State, queue: QueueRecord) -> bool:
    if (record := find(state, queue)) is not None:
        return not record.is_finished
    return bool(_count(queue) or state.blocks.priorities(queue.number))


def _is_quarantined(state: State, key: str) -> bool:
    return state.receiver_key(key) != key


def _count(queue: QueueRecord) -> int:
    return queue.ready + queue.leased + queue.delayed


def _name(key: str) -> str:
    return key.partition("/")[2]


def part_of(meta: Meta, copy: MessageCopy) -> EnqueuePart:
    """Return the copy as a new message, with its remaining delay and its replace key."""
    message = copy.message
    delay_ms = max((message.due_ms or 0) - meta.wall_ms, 0)
    # A message past its TTL is delayed, so that no lease gets it before `Expire` has dead-lettered it.
    # So is a message that waits, so that the end of its delay records a timeout.
    if copy.obsolete == "expired" or message_format.extension_of(message.data).awaited_name is not None:
        delay_ms = max(delay_ms, 1)
    part = EnqueuePart(message.priority, delay_ms, message_format.pack([message.data]))
    if copy.replace_key is not None:
        part.replace_keys = [copy.replace_key]
    return part


def store_copy(
    state: State, meta: Meta, target: QueueRecord, part: EnqueuePart, copy: MessageCopy, moved: MovedMessage
) -> None:
    """Add `part`, which `part_of` has returned, to the target, and let the features follow the message."""
    message = copy.message
    delay_ms = part.delay_ms or 0
    if copy.replace_key is not None and state.component(ReplaceKeys).has_key(target, copy.replace_key):
        part.replace_keys = None  # the target's message may be the newer one, and must not be replaced
    position = target.number, message.priority, target.next_number
    enqueue.store(state, meta, target, [part], [1], are_copies=True)
    if copy.replace_key is not None and part.replace_keys and state.cluster.version >= versions.COPY_ORIGINS:
        first = copy.first_enqueue(state.cluster.incarnation)
        state.component(ReplaceKeys).set_first_enqueue(target, copy.replace_key, first)
    is_dead_letter = message_format.extension_of(message.data).dead is not None
    for callback in moved.callbacks:
        callback(position, not is_dead_letter)
    if copy.expires_ms is not None:
        state.component(MessageTtls).add(position, 1, max(copy.expires_ms, meta.wall_ms))
    if copy.obsolete in ("cancelled", "replaced"):
        # Its lease ends with the move. Finish it in the target, where all the usual rules can run.
        state.blocks.close(target.number)
        message_range = state.waiting.remove(target, *position[1:])
        assert message_range is not None, position
        retries.remove(state, meta, target, message_range, copy.obsolete)
    elif copy.has_started:
        state.component(SingleStarts).dead_letter_copy(meta, target, *position[1:])
    elif delay_ms and message.deliveries:
        # Keep the counts of a message that waits for a retry. They make it block the later messages of its group.
        message_range = state.waiting.remove_delayed(target, *position[1:], 1)
        assert message_range is not None, position
        message_range.deliveries = message.deliveries
        message_range.failures = message.failures
        state.waiting.delay(target, message_range, keys.after(meta.wall_ms, delay_ms))
    elif delay_ms:
        state.component(Signals).add_waiter(position)
    if state.hooks.pending_flush:
        state.hooks.flush()


def read_next(state: State, now_ms: int, queue: QueueRecord, record: MoveRecord) -> list[MessageCopy]:
    """Return the messages of the next step, and advance the record's cursor past them."""
    copies: list[MessageCopy] = []
    stored = CopyReads(state).stored_messages(queue, record.next_number, now_ms)
    size = 0
    count_max = step_messages_max(state.cluster.version)
    for count, (position, copy) in enumerate(stored):
        if count >= count_max or size >= STEP_BYTES_MAX:
            return copies
        record.next_number = position[2] + 1
        if copy is None:
            record.unreadable = [*record.unreadable, position][:UNREADABLE_MAX]
        else:
            copies.append(copy)
            size += message_format.plain_size(copy.message.data)
    record.is_finished = True
    return copies


class _Step:
    """Moves the next messages of one queue or partition."""

    def __init__(self, state: State, meta: Meta, queue: QueueRecord, target: str) -> None:
        self._state = state
        self._meta = meta
        self._queue = queue
        self._target = target
        self._is_quarantined = _is_quarantined(state, queue.key)
        #: Key -> (queue, its leasable count before the step), for the queues that receive messages.
        self._receivers: dict[str, tuple[QueueRecord, int]] = {}

    def run(self, named_target: str, reply: MessagesMoved) -> list[Effect]:
        """Move the messages, and count them in `reply`. `named_target` is the target that the command names."""
        state = self._state
        queue = self._queue
        record = find(state, queue) or MoveRecord(named_target)
        copies = read_next(state, self._meta.wall_ms, queue, record)
        for copy in copies:
            self._move(copy)
        reply.moved = len(copies)
        record.target = named_target
        record.moved += len(copies)
        queue.redriven += len(copies)
        state.queues.mark_changed(queue)
        if not self._is_quarantined:
            if record.unreadable or not copies:
                raise_invariant_broken(f"queue {queue.number} has unreadable or missing messages")
        elif record.is_finished and not record.unreadable:
            reply.missing = max(_count(queue) - record.moved, 0)
            purges.clear(state, queue)
        else:
            state.txn.put(keys.queue_prefix(MOVE, queue.number), records.encode(record))
        return [effect for target, ready in self._receivers.values() for effect in ready_effects(state, target, ready)]

    def _move(self, copy: MessageCopy) -> None:
        state = self._state
        meta = self._meta
        moved = self._take(copy)
        part = part_of(meta, copy)
        target = state.queues.get(partition_routing.queue_of(state, self._target, part))
        assert target is not None, self._target
        self._receivers.setdefault(target.key, (target, target.leasable))

        group = message_format.group_of(copy.message.data)
        moves_pauses = state.cluster.version >= versions.MOVED_GROUP_PAUSES
        is_held = moves_pauses and group_pauses.is_held(state, self._queue, group)
        if is_held or strict_order.awaits_failed_job(state, self._queue, group):
            group_pauses.pause_until_resumed(state, meta, target, group)
        store_copy(state, meta, target, part, copy, moved)

    def _take(self, copy: MessageCopy) -> MovedMessage:
        """Run the `on_move` hooks, and remove the message unless its queue is quarantined."""
        state = self._state
        queue = self._queue
        message = copy.message
        counts = message.failures, message.deliveries, message.enqueued_at_ms, self._meta.wall_ms
        origin = DeadLetter(queue.key, queue.number, message.priority, message.number, REDRIVEN, *counts)
        moved = retries.prepare_move(state, self._meta, queue, message.data, origin)
        if not self._is_quarantined:
            message_range = state.waiting.remove(queue, message.priority, message.number)
            assert message_range is not None, (queue.number, message.priority, message.number)
            state.waiting.free(queue, message_range)
        return moved
