"""Reference model of topics: their definition, their subscriptions, and the fan-out of published messages.

The state machine implements this in `queues/features/topics/`.
"""

from hashlib import sha256
from typing import Any

import msgspec

from raftq.chaos.simulation.reference import queue_state
from raftq.chaos.simulation.reference.queue_model.enqueue import (
    attach_options,
    check_new_messages,
    options_of,
    store_messages,
)
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.partitions import create_partitions
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import create_queue
from raftq.chaos.simulation.reference.queue_model.queue_settings import merge_metadata
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Partitioned, Queue, Topic
from raftq.queues import commands, message_format, replies, versions
from raftq.queues.commands import DefineQueue, EnqueuePart, QueueSettings
from raftq.queues.features.topics import filters, publishing
from raftq.queues.features.unique_jobs import HELD_PREFIX
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta


def apply_to_topic(model: ModelState, meta: Meta, command: Any) -> Reply:
    topic = model.topics.get(command.topic)
    match command:
        case commands.DefineTopicWithMetadata():
            return _define_topic_with_metadata(model, meta, command, topic)
        case commands.DefineTopic():
            if command.partitions is not None and not 1 <= command.partitions <= 64:
                return INVALID
            created = topic is None
            if topic is None:
                model.last_queue += 1
                topic = model.topics[command.topic] = Topic(model.last_queue, meta.index)
            if command.partitions is not None:
                topic.partitions = command.partitions
            return replies.TopicDefined(created, topic.published, topic.partitions)
        case commands.SubscribeDurable() if model.version < command.since:
            return TOO_EARLY
        case commands.Subscribe():
            same_namespace = command.topic.partition("/")[0] == command.queue.partition("/")[0]
            if not same_namespace or filter_needs_newer_version(model, command.filter):
                return INVALID
    if topic is None:
        return Refused("unknown_topic")
    if isinstance(command, commands.DeleteTopic):
        del model.topics[command.topic]
        return replies.TopicDeleted(len(topic.subscriptions))
    if isinstance(command, commands.SubscribeDurable):
        return _subscribe_durable(meta, command, topic)
    before = topic.subscriptions.pop(command.queue, None)
    if isinstance(command, commands.Unsubscribe):
        topic.durable.pop(command.queue, None)
        return Refused("unknown_subscription") if before is None else replies.TopicDeleted(1)
    if command.queue not in model.queues and command.queue not in model.partitioned:
        if topic.partitions is None:
            create_queue(model, meta, command.queue, QueueSettings())
        else:
            define = DefineQueue(command.queue, QueueSettings())
            reply = create_partitions(model, meta, define, topic.partitions)
            if isinstance(reply, Refused):
                return reply
    topic.subscriptions[command.queue] = filters.parse(command.filter), before[1] if before else meta.index
    topic.filter_texts[command.queue] = command.filter
    return replies.TopicDefined(created=before is None)


def _subscribe_durable(meta: Meta, command: commands.SubscribeDurable, topic: Topic) -> Reply:
    before = topic.subscriptions.get(command.queue)
    if before is None and not command.create:
        return Refused("unknown_subscription")
    metadata = merge_metadata(topic.durable.get(command.queue, {}), command.metadata)
    if not metadata:
        return INVALID
    message_filter, index = before or (None, meta.index)
    if message_filter is None or command.replaces_filter:
        message_filter = filters.parse(command.filter)
        topic.filter_texts[command.queue] = command.filter
    topic.subscriptions[command.queue] = (message_filter, index)
    topic.durable[command.queue] = metadata
    return replies.TopicDefined(created=before is None)


def _exists(model: ModelState, key: str) -> bool:
    return key in model.queues or key in model.partitioned


def _define_topic_with_metadata(
    model: ModelState, meta: Meta, command: commands.DefineTopicWithMetadata, topic: Topic | None
) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if topic is None and not command.create:
        return Refused("unknown_topic")
    metadata: dict[str, str] | None = {} if topic is None else topic.metadata
    if not (metadata and command.create):
        metadata = merge_metadata(metadata or {}, command.metadata)
    if metadata is None:
        return Refused("too_large")
    reply = apply_to_topic(model, meta, commands.DefineTopic(command.topic, command.partitions))
    if isinstance(reply, Refused):
        return reply
    model.topics[command.topic].metadata = metadata
    return replies.TopicDefinedWithMetadata(metadata)


def _scope_dedup_id(single: EnqueuePart, topic: str) -> EnqueuePart:
    [dedup_id] = single.dedup_ids or [None]
    if not dedup_id:
        return single
    return msgspec.structs.replace(single, dedup_ids=[sha256(f"{topic}\0{dedup_id}".encode()).hexdigest()])


def _dedup_id(single: EnqueuePart) -> str | None:
    return single.dedup_ids[0] if single.dedup_ids else None


def _has_two_scopes(model: ModelState, topic: Topic, queue: str) -> bool:
    if model.version < versions.QUEUE_DEDUP_SCOPE or not queue.endswith(".fifo"):
        return False
    return topic.metadata.get("FifoThroughputScope") != "MessageGroup"


def _in_two_scopes(queue: Queue, singles: list[EnqueuePart], topic: str, is_by_group: bool) -> list[EnqueuePart]:
    """Give each message an id that is taken if the topic or the queue's scope has used its id."""
    scoped = []
    for single in singles:
        in_topic = _scope_dedup_id(single, topic)
        first = next(each for each in singles if _dedup_id(each) == _dedup_id(single))
        group = message_format.unpack_message(message_format.unpack(first.blob)[0]).group
        is_known = queue.find_duplicate(_dedup_id(in_topic) or "") is not None
        in_queue = _scope_dedup_id(single, group) if is_by_group else single
        scoped.append(in_topic if is_known else in_queue)
    return scoped


def _lacks_matches(model: ModelState, command: commands.PublishMatched, topic: Topic, count: int) -> bool:
    for key, (message_filter, _) in topic.subscriptions.items():
        text = topic.filter_texts[key]
        dead_letters = topic.durable.get(key, {}).get(commands.DEAD_LETTERS, "")
        has_target = _exists(model, key) or _exists(model, dead_letters)
        if has_target and message_filter.reads_body and len(command.matches.get(sha256(text).digest(), b"")) != count:
            return True
    return False


def publish(model: ModelState, meta: Meta, command: commands.Publish, topic: Topic, *, is_from_producer: bool) -> Reply:
    """Enqueue into each subscribed queue the messages that its filter matches, each message as a separate
    `EnqueuePart`.
    """
    singles = queue_state.split_into_singles(command.parts)
    #: For each target queue: (queue, indexes of its messages in the request, the messages).
    plan: list[tuple[Queue, list[int], list[EnqueuePart]]] = []
    rotated: list[Partitioned] = []
    #: Index in `plan` -> for each message, its dedup id in the topic's scope.
    topic_ids: dict[int, list[str | None]] = {}
    copies = 0
    #: The part of the cost that does not depend on the matches.
    base_copies = 0
    for key, (message_filter, _) in sorted(topic.subscriptions.items()):
        metadata = topic.durable.get(key, {})
        if not _exists(model, key):
            key = metadata.get(commands.DEAD_LETTERS, "")
            if not _exists(model, key):
                continue
        matching = [
            (position, part) for position, part in singles if _matches(model, message_filter, command, position, part)
        ]
        if isinstance(command, commands.PublishStripped) and command.metadata_name in metadata | model.metadata.get(
            key, {}
        ):
            matching = [
                (position, queue_state.strip_attributes(part, command.attribute)) for position, part in matching
            ]
        is_from_fifo_topic = isinstance(command, commands.PublishStripped) and command.metadata_name.endswith(".fifo")
        if is_from_fifo_topic and not key.endswith(".fifo") and model.version >= versions.TOPIC_DEDUP_IDS:
            matching = [(position, _scope_dedup_id(part, command.topic)) for position, part in matching]
        has_two_scopes = is_from_fifo_topic and _has_two_scopes(model, topic, key)
        is_by_group = model.metadata.get(key, {}).get("DeduplicationScope") == "messageGroup"
        key = model.receiver(key)
        if not _exists(model, key):
            create_queue(model, meta, key, QueueSettings())
        partitioned = model.partitioned.get(key)
        shares = {key: matching} if matching else {}
        if partitioned is not None:
            unplaced = [msgspec.structs.replace(part, request_indexes=[at]) for at, (_, part) in enumerate(matching)]
            spread, uses_round_robin = partitioned.split(unplaced, partitioned.next_enqueue_partition)
            shares = {target: [matching[at] for at, _ in share] for target, share in spread.items()}
            rotated += [partitioned] if uses_round_robin else []
        base_copies += len(singles) * (1 if message_filter.matches_all else 2) + 2 * (len(command.parts) - 1)
        base_copies += 6 * len([*options_of(command)])
        for target, share in shares.items():
            parts = [part for _, part in share]
            if has_two_scopes:
                topic_ids[len(plan)] = [_dedup_id(_scope_dedup_id(part, command.topic)) for part in parts]
                parts = _in_two_scopes(model.queues[target], parts, command.topic, is_by_group)
            plan.append((model.queues[target], [position for position, _ in share], parts))
            grouped = model.queues[target].settings.max_leased_per_group is not None
            copies += len(share) * (2 * grouped + 10 * (partitioned is not None))
            for _, part in share:
                [dedup_id] = part.dedup_ids or [None]
                [replace_key] = part.replace_keys or [None]
                if dedup_id is not None:
                    copies += 6 if dedup_id.startswith(HELD_PREFIX) else 1
                copies += 0 if replace_key is None else 5
    is_outdated = isinstance(command, commands.PublishMatched) and _lacks_matches(model, command, topic, len(singles))
    if is_outdated and base_copies <= publishing.COPIES_MAX:
        return Refused("filters_changed")
    if base_copies + copies > publishing.COPIES_MAX:
        return Refused("too_large")
    for queue, _, _ in plan:
        whole = [part for target, _, parts in plan if target is queue for part in parts]
        if refusal := check_new_messages(model, whole, queue, is_from_producer=is_from_producer):
            return Refused(refusal.reason, queue=queue.key)
    stored = [0] * len(singles)
    duplicates = [0] * len(singles)
    for index, (queue, positions, parts) in enumerate(plan):
        messages = [(0, 0, 0, True)] * len(singles)
        for position, message in zip(positions, store_messages(model, meta, parts, queue).messages(), strict=True):
            (duplicates if message[-1] else stored)[position] += 1
            messages[position] = message
        window_ms = queue.settings.dedup_window_ms
        for position, topic_id in zip(positions, topic_ids.get(index, ()), strict=False):
            if topic_id is not None and window_ms and queue.find_duplicate(topic_id) is None:
                _, priority, number, _ = messages[position]
                queue.dedup[topic_id] = meta.wall_ms + window_ms, priority, number, queue.number
        attach_options(model, command, messages)
    topic.published += len(singles)
    for partitioned in rotated:
        partitioned.next_enqueue_partition = (partitioned.next_enqueue_partition + 1) % len(partitioned.keys)
    return replies.Published(stored, duplicates if any(duplicates) else [])


def _matches(
    model: ModelState, message_filter: filters.Filter, command: commands.Publish, position: int, part: EnqueuePart
) -> bool:
    message = message_format.unpack_message(message_format.unpack(part.blob)[0])
    attributes = filters.parse_attributes(message.attributes)
    if isinstance(command, commands.PublishWithOptions):
        attributes |= filters.parse_attributes(command.filter_attributes.get(position, b""))
    return message_filter.matches_parsed(attributes, filters.parse_body(message.body, model.version))


def filter_needs_newer_version(model: ModelState, message_filter: bytes) -> bool:
    return filters.parse(message_filter).since > model.version
