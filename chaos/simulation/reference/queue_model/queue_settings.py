"""Reference model of the commands that define a queue, with its settings, metadata and options.

The state machine implements this in `queues/queue_lifecycle.py`, and in `metadata.py` and `queue_options.py` of
`queues/features/`.
"""

from typing import Any

import msgspec

from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.declarations import with_held_options
from raftq.chaos.simulation.reference.queue_model.implicit_dead_letters import update_inheritances
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.partitions import create_partitions
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import (
    apply_settings,
    create_queue,
    group_limit_refusal,
    has_invalid_group_limit,
    new_settings,
)
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY, UNKNOWN_QUEUE
from raftq.chaos.simulation.reference.queue_model.worker_limits import take_from_workers
from raftq.chaos.simulation.reference.queue_state import Queue
from raftq.queues import commands, replies
from raftq.queues.commands import DefineQueue
from raftq.queues.features.queue_options import OPTIONS, RATE_MS
from raftq.queues.replies import QueueDefined, Refused, Reply
from raftq.replication.state_machine import Meta


def define_queue(model: ModelState, meta: Meta, command: DefineQueue, queue: Queue | None) -> Reply:
    if queue is None and not command.create:
        return UNKNOWN_QUEUE
    if command.partitions is not None:
        return create_partitions(model, meta, command, command.partitions)
    settings = new_settings(model, command, queue)
    if settings.dead_letter_queue == command.queue or has_invalid_group_limit(settings):
        return INVALID
    if queue is None:
        queue = create_queue(model, meta, command.queue, settings)
        return QueueDefined(queue.number, created=True, settings=settings)
    if (refusal := group_limit_refusal(model, queue, settings)) is not None:
        return refusal
    if settings.max_leased_per_group is None and "group_rate" in queue.options:
        return INVALID
    if strict_order.conflicts(queue.options, settings):
        return INVALID
    apply_settings(queue, settings, command)
    update_inheritances(model, queue)
    take_from_workers(model, command)
    return QueueDefined(queue.number, created=False, settings=settings)


def define_with_metadata(model: ModelState, meta: Meta, command: commands.DefineQueueWithMetadata) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    key = command.queue
    before = model.metadata.get(key, {})
    only = command.only
    changes = command.metadata
    if command.only_new and (key in model.queues or key in model.partitioned):
        only = []
        changes = {}
    elif merge_metadata(before, changes) is None:
        return Refused("too_large")
    reply = model.dispatch(meta, DefineQueue(key, command.settings, command.create, only, command.partitions))
    if not isinstance(reply, QueueDefined):
        return reply
    assert reply.settings is not None
    merged = model.metadata.get(key, {}) | changes
    metadata = model.metadata[key] = {name: text for name, text in sorted(merged.items()) if text is not None}
    if isinstance(command, commands.DefineQueueWithInitialOptions) and reply.created and command.partitions is None:
        model.queues[key].options = command.options
    return replies.QueueDefinedWithMetadata(reply.queue_number, reply.created, reply.settings, metadata)


def define_with_options(model: ModelState, meta: Meta, command: commands.DefineQueueWithOptions) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    key = command.queue
    owner = model.partitioned.get(key) or model.queues.get(key)
    before = {} if owner is None else owner.options
    changes = {} if owner is not None and command.create and command.only is not None else command.options
    options = {name: value for name, value in sorted((before | changes).items()) if value is not None}
    if (with_declared := with_held_options(model, command, options)) is None:
        return INVALID
    options = with_declared
    for name, value in options.items():
        if name not in OPTIONS:
            return INVALID
        if model.version < OPTIONS[name].since:
            return TOO_EARLY
        if not OPTIONS[name].minimum <= value <= OPTIONS[name].maximum:
            return INVALID
    if "strict_order" in options and command.only is None and command.settings.max_leased_per_group is None:
        command = msgspec.structs.replace(
            command, settings=msgspec.structs.replace(command.settings, max_leased_per_group=1)
        )
    first_queue = model.queues.get(model.partitioned[key].keys[0] if key in model.partitioned else key)
    if strict_order.conflicts(options, new_settings(model, command, first_queue)):
        return INVALID
    if "fair" in options and (command.partitions is not None or key in model.partitioned):
        return INVALID
    if "rate" in options or "group_rate" in options:
        if command.partitions is not None or key in model.partitioned:
            return INVALID
        if "group_rate" in options and new_settings(model, command, model.queues.get(key)).max_leased_per_group is None:
            return INVALID
    if owner is not None:
        owner.options = options
    define = DefineQueue(key, command.settings, command.create, command.only, command.partitions)
    reply = model.dispatch(meta, define)
    if not isinstance(reply, QueueDefined):
        if owner is not None:
            owner.options = before
        return reply
    take_from_workers(model, command)
    partitioned = model.partitioned.get(key)
    for queue in [model.queues[queue_key] for queue_key in (partitioned.keys if partitioned else [key])]:
        queue.announce_all = _rates(before) != _rates(options) or any(
            before.get(name) != options.get(name) for name in ("fair", "max_leased")
        )
        queue.options = options
        queue.update_round_robin()
    if partitioned is not None:
        partitioned.options = options
    return replies.QueueDefinedWithOptions(reply.queue_number, reply.created, reply.settings, options)


def merge_metadata(before: dict[str, str], changes: dict[str, str | None]) -> dict[str, str] | None:
    """Return the metadata after applying `changes`, or None if the result is too large."""
    merged = {name: text for name, text in sorted((before | changes).items()) if text is not None}
    return merged if len(msgspec.msgpack.encode(merged)) <= 64 * 1024 else None


def _rates(options: dict[str, int]) -> Any:
    """Return the rate limits in these queue options, for comparison. `rate_ms` is ignored unless a rate is set."""
    limited = options.get("rate"), options.get("group_rate")
    return limited, options.get("rate_ms", RATE_MS) if any(limited) else None
