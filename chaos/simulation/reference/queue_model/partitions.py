"""Reference model of partitioned queues: their creation, and the routing of commands to their partitions.

The state machine implements this in `queues/features/partitions.py`.
"""

from typing import Any

from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.implicit_dead_letters import update_inheritances
from raftq.chaos.simulation.reference.queue_model.leases import lease_messages
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import (
    apply_settings,
    create_queue,
    delete_queue,
    end_subscriptions,
    group_limit_refusal,
    has_invalid_group_limit,
    new_settings,
    purge_queue,
)
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID
from raftq.chaos.simulation.reference.queue_model.transactions import enqueue_partitioned, partition_key
from raftq.chaos.simulation.reference.queue_model.worker_limits import take_from_workers
from raftq.chaos.simulation.reference.queue_state import Partitioned, Queue
from raftq.queues import commands, replies
from raftq.queues.commands import DefineQueue, Enqueue, Lease, Redrive
from raftq.queues.replies import Leased, QueueDefined, Refused, Reply
from raftq.replication.state_machine import Meta


def is_partition(model: ModelState, key: str) -> bool:
    return key not in model.partitioned and any(key in partitioned.keys for partitioned in model.partitioned.values())


def apply_to_partitioned(model: ModelState, meta: Meta, command: Any, partitioned: Partitioned) -> Reply:
    partitions = [model.queues[key] for key in partitioned.keys]
    match command:
        case (
            Redrive()
            | commands.CancelRedrive()
            | commands.ManageMessages()
            | commands.RescheduleMessage()
            | commands.SkipFailed()
        ):
            return Refused("partitioned")
        case DefineQueue():
            return _define_partitions(model, command, partitioned, partitions)
        case commands.DeleteQueue():
            count = sum(len(queue.messages) for queue in partitions)
            for queue in partitions:
                delete_queue(model, queue)
            end_subscriptions(model, command.queue)
            del model.partitioned[command.queue]
            model.metadata.pop(command.queue, None)
            model.archive_modes.pop(command.queue, None)
            return replies.QueueDeleted(count)
        case commands.PurgeQueue():
            count = sum(len(queue.messages) for queue in partitions)
            purged = [purge_queue(model, command, queue) for queue in partitions]
            return purged[0] if isinstance(purged[0], Refused) else replies.Purged(count)
        case Enqueue():
            return enqueue_partitioned(model, meta, command)
        case Lease():
            for at in range(partitioned.next_lease_partition, partitioned.next_lease_partition + len(partitions)):
                reply = lease_messages(model, meta, command, partitions[at % len(partitions)])
                if isinstance(reply, Refused):
                    return reply
                if isinstance(reply, Leased) and (reply.ranges or model.batches.skip_budget.has_stopped(meta)):
                    partitioned.next_lease_partition = (at + 1) % len(partitions)
                    return reply
            return Leased(partitioned.number, 0, [], 0)
    return model.apply_to_queue(meta, command, model.queues[partition_key(model, partitioned, command.queue_number)])


def create_partitions(model: ModelState, meta: Meta, command: DefineQueue, count: int) -> Reply:
    key = command.queue
    if not 1 <= count <= 64:
        return INVALID
    partitions = [f"{key}.{at}" for at in range(count)]
    if any(
        queue_key in model.queues or (queue_key != key and queue_key in model.partitioned)
        for queue_key in [key, *partitions]
    ):
        return Refused("partitions_fixed")
    if command.settings.dead_letter_queue in [key, *partitions] or has_invalid_group_limit(command.settings):
        return INVALID
    model.last_queue += 1
    model.partitioned[key] = Partitioned(model.last_queue, meta.index, partitions)
    queues = [create_queue(model, meta, queue_key, command.settings) for queue_key in partitions]
    for queue in queues:
        queue.partitions = queues
    return QueueDefined(model.partitioned[key].number, created=True, settings=command.settings)


def _define_partitions(
    model: ModelState, command: DefineQueue, partitioned: Partitioned, partitions: list[Queue]
) -> Reply:
    if command.partitions not in (None, len(partitions)):
        return Refused("partitions_fixed")
    settings = new_settings(model, command, partitions[0])
    if settings.dead_letter_queue in [command.queue, *partitioned.keys] or has_invalid_group_limit(settings):
        return INVALID
    refusals = [group_limit_refusal(model, queue, settings) for queue in partitions]
    if strict_order.conflicts(partitioned.options, settings) and refusals[0] is None:
        return INVALID
    for refusal in refusals:
        if refusal is not None:
            return refusal
    for queue in partitions:
        apply_settings(queue, settings, command)
    update_inheritances(model, partitions[0])
    take_from_workers(model, command)
    return QueueDefined(partitioned.number, created=False, settings=settings)
