"""Durable subscriptions, which survive the deletion of their queue, like subscriptions in Amazon SNS.

A durable subscription has metadata: strings that clients store with it. While its queue does not exist, its messages go
to the queue named in the metadata entry `DEAD_LETTERS`, or nowhere. When the queue is created again, it receives the
messages again.
"""

from typing import NamedTuple

from raftq.queues import records, versions
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.features.metadata import METADATA_BYTES_MAX, Metadata, apply_changes
from raftq.queues.features.topics import topics
from raftq.queues.features.topics.topics import Subscribe, SubscriptionRecord, TopicDefined, TopicKey, Topics
from raftq.queues.reads import Reads
from raftq.queues.records import QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class SubscribeDurable(Subscribe, tag=60):
    """Create or change a durable subscription.

    Its queue need not exist, and the subscription stays when the queue is deleted.
    """

    since = versions.DURABLE_SUBSCRIPTIONS
    #: Metadata entries to change. None removes an entry. A durable subscription must have at least one entry.
    metadata: dict[str, str | None] = {}
    #: If false, only change an existing subscription, and refuse the command if there is none.
    create: bool = True
    #: Whether `filter` replaces the filter of an existing subscription.
    replaces_filter: bool = True


class Target(NamedTuple):
    """A queue that receives a topic's messages, with the subscription that routes them there and that subscription's
    metadata.
    """

    queue: QueueKey
    subscription: SubscriptionRecord
    metadata: Metadata


def targets(state: State, topic: TopicKey) -> list[Target]:
    """Return the queues that receive the topic's messages, sorted by the names of the subscribed queues."""
    found = []
    table = state.component(Topics)
    for queue, subscription in table.subscriptions(topic):
        target = topics.target_queue(state, topic, queue)
        if target is not None:
            found.append(Target(target, subscription, table.subscription_metadata(topic, queue)))
    return found


@handles(SubscribeDurable, accepts_partitioned=True)
def subscribe(state: State, meta: Meta, command: SubscribeDurable) -> tuple[TopicDefined | Refused, list[Effect]]:
    table = state.component(Topics)
    topic = command.topic
    queue = command.queue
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
    """The methods of `View` that read the metadata of durable subscriptions."""

    __slots__ = ()

    def target_filters(self, topic: TopicKey) -> list[bytes]:
        """Return the filter of each subscription that has a queue to deliver to."""
        return [subscription.filter for _, subscription, _ in targets(self._state, topic)]

    def subscription_metadata(self, topic: TopicKey, queue: QueueKey) -> Metadata:
        return self._state.component(Topics).subscription_metadata(topic, queue)
