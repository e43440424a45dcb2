"""The commands that create, change and delete queues."""

import msgspec

from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    handles,
    ready_effects,
    too_many_queues,
    unknown_queue,
)
from raftq.queues.records import QueueKey, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class DefineQueue(QueueCommand, tag=8):
    """Create the queue, or change the settings of an existing queue. The command is idempotent."""

    queue: QueueKey
    settings: QueueSettings
    #: If false, refuse the command (`unknown_queue`) instead of creating a missing queue.
    create: bool = True
    #: Names of the settings to change in an existing queue. None: replace all settings.
    only: list[str] | None = None
    #: Number of partitions, 1 to 64. None: create an unpartitioned queue, or keep the partitions of an existing queue.
    partitions: int | None = None


class QueueDefined(Reply, tag=5):
    queue_number: int
    created: bool
    #: The queue's settings after the command.
    settings: QueueSettings | None = None


class DeleteQueue(QueueCommand, tag=9):
    passes_quarantine = True
    queue: QueueKey


class QueueDeleted(Reply, tag=6):
    messages: int


def weight(state: State, command: DefineQueue) -> int:
    """Return the estimated cost of the command.

    It is higher with `max_leased_per_group`, because a change then updates many groups at once.
    """
    queue = state.queues.get(state.first_queue_key(command.queue))
    limits = [command.settings.max_leased_per_group, None if queue is None else queue.settings.max_leased_per_group]
    return 32 if limits == [None, None] else 300


@handles(DefineQueue, weight=weight)
def define(
    state: State, meta: Meta, command: DefineQueue, queue_count: int = 1
) -> tuple[QueueDefined | Refused, list[Effect]]:
    """Create the queue or change its settings.

    `queue_count` is the number of queues (partitions) that the command defines together.
    """
    queue = state.queues.get_flushed(command.queue)
    if queue is None and not command.create:
        return unknown_queue(command.queue), []
    settings = new_settings(state, queue, command)
    refusal = validate(state, queue, settings, command)
    if refusal is not None:
        return refusal, []
    if queue is None:
        queue = state.queues.create(command.queue, settings, meta.index)
        if queue is None:
            return too_many_queues(state), []
        return QueueDefined(queue.number, created=True, settings=settings), []
    ready = change_settings(state, meta, queue, settings, queue_count)
    for feature in state.hooks.features:
        feature.after_define(queue, command)
    return QueueDefined(queue.number, created=False, settings=settings), ready_effects(state, queue, ready)


def change_settings(state: State, meta: Meta, queue: QueueRecord, settings: QueueSettings, queue_count: int) -> int:
    """Give an existing queue new settings, which the caller has validated.

    Return the `before` argument for `ready_effects`, which wakes long polls if more messages than that can be leased
    now. It is the number of leasable messages before the change, or 0 if the queue was paused or a feature wants a
    wake-up.
    """
    before = queue.settings
    ready = queue.leasable
    queue.settings = settings
    state.hooks.by_queue.pop(queue.number, None)
    for feature in state.hooks.features:
        ready = 0 if feature.on_define(meta, queue, before, queue_count) else ready
    if settings.retention_ms != before.retention_ms:
        state.waiting.reschedule_retention(queue)
    state.queues.mark_changed(queue)
    return 0 if before.paused else ready


def validate(state: State, queue: QueueRecord | None, settings: QueueSettings, command: DefineQueue) -> Refused | None:
    """Return a refusal if the queue cannot have these settings. `queue` is None for a new queue."""
    if settings.dead_letter_queue == command.queue:
        return Refused("invalid", "dead_letter_queue: must be another queue")
    for feature in state.hooks.features:
        if (refusal := feature.validate_settings(queue, settings, command)) is not None:
            return Refused(*refusal)
    return None


def new_settings(state: State, queue: QueueRecord | None, command: DefineQueue) -> QueueSettings:
    """Return the settings that the queue has after the command. `queue` is None for a new queue."""
    if queue is None:
        return command.settings

    settings = _merged(queue.settings, command)
    for feature in state.hooks.features:
        settings = feature.before_define(queue, settings, command)
    return settings


def _merged(before: QueueSettings, command: DefineQueue) -> QueueSettings:
    """Return the new settings. With `only`, just the named fields change, so that concurrent changes of different
    fields both take effect.
    """
    if command.only is None:
        return command.settings
    changes = {
        name: getattr(command.settings, name) for name in QueueSettings.__struct_fields__ if name in command.only
    }
    return msgspec.structs.replace(before, **changes)


@handles(DeleteQueue)
def delete(state: State, _meta: Meta, command: DeleteQueue) -> tuple[QueueDeleted | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    for feature in state.hooks.features:
        feature.before_purge(queue, deletes_queue=True)
    state.waiting.schedule_retention(queue, None)
    for feature in state.hooks.features:
        feature.before_clear(queue)
        feature.on_queue_delete(queue.key)
    state.queues.delete(queue)
    return QueueDeleted(queue.ready + queue.leased + queue.delayed), []
