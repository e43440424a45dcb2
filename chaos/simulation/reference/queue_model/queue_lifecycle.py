"""Reference model of creating, purging and deleting a queue, and of changing its settings.

The state machine implements this in `queues/queue_lifecycle.py` and `queues/features/purges.py`.
"""

import msgspec

from raftq.chaos.simulation.reference.queue_model.declarations import held_group_limit
from raftq.chaos.simulation.reference.queue_model.implicit_dead_letters import update_inheritances
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Queue
from raftq.queues import commands, replies, versions
from raftq.queues.commands import DefineQueue, QueueSettings
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta


def create_queue(model: ModelState, meta: Meta, key: str, settings: QueueSettings) -> Queue:
    model.last_queue += 1
    number = model.last_queue
    queue = model.queues[key] = Queue(key, number, settings, meta.index, model.outcomes, number, meta.wall_ms)
    queue.next_number = model.first_number
    update_inheritances(model, queue)
    return queue


def delete_queue(model: ModelState, queue: Queue) -> Reply:
    model.batches.on_purge(queue.messages)
    del model.queues[queue.key]
    model.metadata.pop(queue.key, None)
    model.archive_modes.pop(queue.key, None)
    _forget_outcomes(model, queue.number)
    end_subscriptions(model, queue.key)
    return replies.QueueDeleted(len(queue.messages))


def end_subscriptions(model: ModelState, key: str) -> None:
    """Remove the subscriptions of a deleted queue, except for durable ones."""
    for topic in model.topics.values():
        if key not in topic.durable:
            topic.subscriptions.pop(key, None)


def purge_queue(model: ModelState, command: commands.PurgeQueue, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if isinstance(command, commands.PurgeQueueAndIds):
        queue.dedup_from_number = queue.next_number
    count = len(queue.messages)
    if count:
        model.batches.on_purge(queue.messages)
        model.last_queue += 1
        _forget_outcomes(model, queue.number)
        queue.number = model.last_queue
        queue.messages = []
        queue.leases = {}
        queue.retention_check_ms = None
        queue.redrive = None
        queue.redrives = []
        queue.copies = []
        queue.counts["removed"] += count
    return replies.Purged(count)


def _forget_outcomes(model: ModelState, number: int) -> None:
    """Unlink dead letters and redriven messages from their original ids, if these ids contain this queue number.

    A purge or a deletion makes such ids invalid, so no outcome may be stored under them any more.
    """
    for message in [message for queue in model.queues.values() for message in queue.messages]:
        if message.original_id is not None and message.original_id[0] == number:
            message.original_id = None


def new_settings(model: ModelState, command: DefineQueue, queue: Queue | None) -> QueueSettings:
    """Return the settings that the queue will have after the command."""
    settings = _requested_settings(command, queue)
    if settings.max_leased_per_group is not None:
        return settings
    return msgspec.structs.replace(settings, max_leased_per_group=held_group_limit(model, command.queue))


def _requested_settings(command: DefineQueue, queue: Queue | None) -> QueueSettings:
    if queue is not None and queue.pause is not None and command.only is None:
        return msgspec.structs.replace(command.settings, paused=True)
    if queue is None or command.only is None:
        return command.settings
    changes = {name: getattr(command.settings, name) for name in command.only}
    return msgspec.structs.replace(queue.settings, **changes)


def has_invalid_group_limit(settings: QueueSettings) -> bool:
    return settings.max_leased_per_group not in (None, *range(1, 1_001))


def group_limit_refusal(model: ModelState, queue: Queue, settings: QueueSettings) -> Refused | None:
    """Return a refusal if the queue's messages keep the new settings from turning `max_leased_per_group` on or off."""
    limit = settings.max_leased_per_group
    if not queue.messages or (queue.settings.max_leased_per_group is None) == (limit is None):
        return None
    if limit is None or model.version < versions.ADOPTED_GROUPS:
        return Refused("not_empty")
    return Refused("leased") if any(message.state == "leased" for message in queue.messages) else None


def apply_settings(queue: Queue, settings: QueueSettings, command: DefineQueue) -> None:
    old_retention_ms = queue.settings.retention_ms
    queue.settings = settings
    asks_for_pause = command.settings.paused and (command.only is None or "paused" in command.only)
    if not settings.paused or (asks_for_pause and queue.pause is not None and queue.pause.until_ms is not None):
        queue.pause = None
    if settings.retention_ms != old_retention_ms:
        queue.reschedule_retention_check()
