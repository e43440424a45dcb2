"""Subscriptions that stay when their queue is deleted, as those of SNS do.

They have notes: texts that clients keep with them. While there is no queue, their messages go to the queue that the
note `DEAD_LETTERS` names, or nowhere. When the queue is created again, it gets the messages again.
"""

from __future__ import annotations

from typing import NamedTuple

from raftq.queues import records
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.features.metadata import METADATA_BYTES_MAX, Metadata, apply_changes
from raftq.queues.features.topics import topics
from raftq.queues.features.topics.topics import (
    Subscribe,
    SubscriptionRecord,
    TopicDefined,
    TopicKey,
    Topics,
)
from raftq.queues.reads import Reads
from raftq.queues.records import QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class SubscribeDurable(Subscribe, tag=60):
    """Subscribe a queue that may not exist, or change the subscription. It stays when its queue is deleted."""

    since = 10
    feature_name = "Subscriptions with a dead-letter queue or a filter on the body"
    #: Notes to change. None removes a note. A lasting subscription has at least one.
    metadata: dict[str, str | None] = {}
    #: False: change a subscription that exists.
    create: bool = True
    #: Change the filter of a subscription that exists.
    replaces_filter: bool = True


class Target(NamedTuple):
    """A queue that gets the messages of a topic, for a subscription with these notes."""

    queue: QueueKey
    subscription: SubscriptionRecord
    metadata: Metadata


def targets(state: State, topic: TopicKey) -> list[Target]:
    """Return the queues that get the messages of the topic, sorted by the names of the subscribed queues."""
    found = []
    table = state.component(Topics)
    for queue, subscription in table.subscriptions(topic):
        target = topics.target_queue(state, topic, queue)
        if target is not None:
            found.append(Target(target, subscription, table.subscription_metadata(topic, queue)))
    return found


@handles(SubscribeDurable, accepts_partitioned=True)
def subscribe(state: State, meta: Meta, command: SubscribeDurable) -> tuple[TopicDefined | Refused, list[Effect]]:
    table, topic, queue = state.component(Topics), command.topic, command.queue
    refused = topics.check_subscribe(state, command)
    if refused is not None:
        return refused, []
    existing = table.subscription(topic, queue)
    if existing is None and not command.create:
        return topics.not_subscribed(topic, queue), []
    metadata = apply_changes(dict(table.subscription_metadata(topic, queue)), command.metadata)
    if not metadata or len(records.encode(metadata)) > METADATA_BYTES_MAX:
        return Refused("invalid", f"notes: must have 1 to {METADATA_BYTES_MAX:,} bytes"), []
    text = topics.cached_filter(command.filter).text
    if existing is None:
        topics.prune_subscriptions(state, topic)
    else:
        text = text if command.replaces_filter else existing.filter
    table.subscribe(topic, queue, SubscriptionRecord(text, meta.index if existing is None else existing.created_index))
    table.put_subscription_metadata(topic, queue, metadata)
    return TopicDefined(created=existing is None), []


class DurableSubscriptionReads(Reads):
    """Reads of the notes of subscriptions."""

    __slots__ = ()

    def subscription_metadata(self, topic: TopicKey, queue: QueueKey) -> Metadata:
        return self._state.component(Topics).subscription_metadata(topic, queue)
