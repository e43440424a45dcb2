"""Topics and their subscriptions: commands, records and tables. `publishing` delivers the messages.

Owns the tables TOPIC, SUBSCRIPTION, TOPIC_METADATA and SUBSCRIPTION_METADATA. Each subscription has two records: one
under its topic, for publishing, and one under its queue, so that deleting the queue finds it. A topic's number comes
from the counter of queue numbers. Its reply cache is stored under that number, and is cleaned up like the records of a
deleted queue.
"""

from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import override

import msgspec

from raftq.queues import records, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, no_queue_numbers
from raftq.queues.enqueue import DEFAULTS
from raftq.queues.features import partitions
from raftq.queues.features.metadata import METADATA_BYTES_MAX, Metadata, NamedValueTable, apply_changes
from raftq.queues.features.partitions import PARTITIONS_MAX
from raftq.queues.features.topics import filters
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.queue_lifecycle import DefineQueue
from raftq.queues.reads import Reads
from raftq.queues.records import QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table of topics: topic key -> TopicRecord.
TOPIC = table(b"t")
#: Table of subscriptions: topic key \0 queue name -> SubscriptionRecord. It also has the reverse index by queue: \0
#: queue key \0 topic name -> (empty).
SUBSCRIPTION = table(b"v")
#: Topic key -> metadata: strings that clients store with a topic.
TOPIC_METADATA = table(b"M")
#: Topic key \0 queue name -> metadata that clients store with a subscription. See `durable_subscriptions`.
SUBSCRIPTION_METADATA = table(b"0")

TOPICS_MAX = 100_000
#: Maximum number of subscriptions of one topic, and of one queue.
SUBSCRIPTIONS_MAX = 64

#: Name of the metadata entry in which a durable subscription names its dead-letter queue. That queue receives the
#: messages while the subscribed queue does not exist.
DEAD_LETTERS = "dead_letters"

#: Parses a filter's JSON text, with an LRU cache.
cached_filter = lru_cache(1024)(filters.parse)
#: Error message for a filter whose conditions the cluster's machine version does not support yet.
FILTER_NEEDS_UPGRADE = "some of its conditions need a newer version on every node"


#: Namespace and name of a topic, like a queue key: `default/prices`.
TopicKey = str


class DefineTopic(QueueCommand, tag=19):
    """Create the topic if it does not exist."""

    topic: TopicKey
    #: Number of partitions (1 to 64) for the queues that later subscriptions create. None: no change; a new topic
    #: creates unpartitioned queues.
    partitions: int | None = None


class DefineTopicWithMetadata(DefineTopic, tag=33):
    """Create a topic with metadata, or change the metadata of a topic.

    Metadata consists of named strings that clients store with the topic.
    """

    since = versions.AWS
    #: Metadata entries to change. None removes an entry.
    metadata: dict[str, str | None] = {}
    #: True: create the topic if it does not exist, and leave its metadata unchanged if it has any. False: change the
    #: metadata of an existing topic.
    create: bool = True


class DeleteTopic(QueueCommand, tag=20):
    """Remove the topic and its subscriptions. Published messages stay in the queues."""

    passes_quarantine = True
    topic: TopicKey


class Subscribe(QueueCommand, tag=21):
    """Subscribe the queue, or change the filter of its subscription. The queue is created if it does not exist."""

    topic: TopicKey
    #: The queue to subscribe, which must be in the topic's namespace.
    queue: QueueKey
    #: The subscription's filter as JSON text (see `filters`). `{}` matches every message.
    filter: bytes = b"{}"


class Unsubscribe(QueueCommand, tag=22):
    passes_quarantine = True
    topic: TopicKey
    queue: QueueKey


class TopicDefined(Reply, tag=14):
    """The reply to a command that defines a topic or a subscription."""

    created: bool
    #: Number of messages published to the topic so far. Not set in the reply for a subscription.
    published: int = 0
    #: Number of partitions of the queues that the topic's subscriptions create. Not set in the reply for a
    #: subscription.
    partitions: int | None = None


class TopicDefinedWithMetadata(Reply, tag=23):
    #: The topic's metadata after the command.
    metadata: dict[str, str]


class TopicDeleted(Reply, tag=18):
    #: Number of removed subscriptions. Always 1 in the reply to `Unsubscribe`.
    subscriptions: int


class TopicRecord(msgspec.Struct, array_like=True, gc=False):
    key: str
    #: Taken from the counter of queue numbers. The topic's reply cache is stored under this number.
    number: int
    created_index: int
    #: Number of messages published to the topic, whether or not any queue received them.
    published: int = 0
    #: Number of partitions of the queues that a subscription creates. None: they are not partitioned.
    partitions: int | None = None


class SubscriptionRecord(msgspec.Struct, array_like=True, gc=False):
    #: The subscription's filter as JSON text (see `filters`).
    filter: bytes
    created_index: int


decode_topic = msgspec.msgpack.Decoder(TopicRecord).decode


decode_subscription = msgspec.msgpack.Decoder(SubscriptionRecord).decode


class Topics(Feature):
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._cluster = state.cluster
        self.metadata = NamedValueTable(state.txn, TOPIC_METADATA, str)
        self._subscription_metadata = NamedValueTable(state.txn, SUBSCRIPTION_METADATA, str)

    def find(self, key: str) -> TopicRecord | None:
        value = self._txn.get(_key(key))
        return None if value is None else decode_topic(value)

    def put(self, topic: TopicRecord) -> None:
        self._txn.put(_key(topic.key), records.encode(topic))

    def create(self, key: str, index: int) -> TopicRecord | None:
        """Create and store a topic at the log index `index`. Return None if there are TOPICS_MAX topics already."""
        cluster = self._cluster
        if cluster.topics >= TOPICS_MAX:
            return None
        cluster.topics += 1
        cluster.last_queue += 1
        topic = TopicRecord(key, cluster.last_queue, index)
        self.put(topic)
        return topic

    def delete(self, topic: TopicRecord) -> int:
        """Delete the topic and its subscriptions. Return the number of subscriptions that it had."""
        self._cluster.topics -= 1
        subscribed = [queue for queue, _ in self.subscriptions(topic.key)]
        for queue in subscribed:
            self.unsubscribe(topic.key, queue)
        self._txn.delete(_key(topic.key))
        return len(subscribed)

    def subscription(self, topic: str, queue: str) -> SubscriptionRecord | None:
        value = self._txn.get(_subscription_key(topic, queue)) if _same_namespace(topic, queue) else None
        return None if value is None else decode_subscription(value)

    def subscriptions(self, topic: str) -> Iterator[tuple[str, SubscriptionRecord]]:
        """Yield (queue key, subscription) for each subscription of the topic, sorted by queue name."""
        for key, value in self._txn.scan(*_subscription_key_range(topic)):
            yield subscribed_key(key), decode_subscription(value)

    def topics_of(self, queue: str) -> list[str]:
        """Return the topics that the queue is subscribed to."""
        return [subscribed_key(key[1:]) for key, _ in self._txn.scan(*reverse_subscription_key_range(queue))]

    def subscribe(self, topic: str, queue: str, subscription: SubscriptionRecord) -> None:
        self._txn.put(_subscription_key(topic, queue), records.encode(subscription))
        self._txn.put(reverse_subscription_key(queue, topic), records.EMPTY)

    def unsubscribe(self, topic: str, queue: str) -> None:
        self._txn.delete(_subscription_key(topic, queue))
        self._txn.delete(reverse_subscription_key(queue, topic))
        self.put_subscription_metadata(topic, queue, {})

    def subscription_metadata(self, topic: str, queue: str) -> Metadata:
        return self._subscription_metadata.get(_pair(topic, queue))

    def put_subscription_metadata(self, topic: str, queue: str, metadata: dict[str, str]) -> None:
        self._subscription_metadata.put(_pair(topic, queue), metadata)

    @override
    def on_queue_delete(self, key: str) -> None:
        for topic in self.topics_of(key):
            if not self.subscription_metadata(topic, key):
                self.unsubscribe(topic, key)


def target_queue(state: State, topic: str, queue: str) -> str | None:
    """Return the key of the queue that receives a subscription's messages.

    If the queue of a durable subscription does not exist, this is the subscription's dead-letter queue, or None.
    """
    metadata = state.component(Topics).subscription_metadata(topic, queue)
    if not metadata or state.queues.get(state.first_queue_key(queue)) is not None:
        return queue
    dead_letters = metadata.get(DEAD_LETTERS, "")
    return None if state.queues.get(state.first_queue_key(dead_letters)) is None else dead_letters


def prune_subscriptions(state: State, topic: str) -> None:
    """If the topic has the maximum number of subscriptions, remove the durable ones that no longer have any target
    queue.

    These accumulate when a program creates and deletes a queue at each start.
    """
    topics = state.component(Topics)
    subscribed = [queue for queue, _ in topics.subscriptions(topic)]
    if len(subscribed) >= SUBSCRIPTIONS_MAX:
        for queue in subscribed:
            if target_queue(state, topic, queue) is None:
                topics.unsubscribe(topic, queue)


def _same_namespace(topic: str, queue: str) -> bool:
    return topic.partition("/")[0] == queue.partition("/")[0]


def checked_filter(state: State, text: bytes) -> filters.Filter:
    """Parse the filter of a command.

    Raises ValueError if it is invalid, or if the machine version lacks one of its conditions.
    """
    message_filter = cached_filter(text)
    if message_filter.since > state.cluster.version:
        raise ValueError(FILTER_NEEDS_UPGRADE)
    return message_filter


def unknown_topic(key: str) -> Refused:
    return Refused("unknown_topic", f"there is no topic {key}")


def not_subscribed(topic: str, queue: str) -> Refused:
    return Refused("unknown_subscription", f"{queue} is not subscribed to {topic}")


@handles(DefineTopic)
def define(state: State, meta: Meta, command: DefineTopic) -> tuple[TopicDefined | Refused, list[Effect]]:
    topics = state.component(Topics)
    if command.partitions is not None and not 1 <= command.partitions <= PARTITIONS_MAX:
        return Refused("invalid", f"partitions: must be a number from 1 to {PARTITIONS_MAX}"), []
    existing = topics.find(command.topic)
    if existing is None and not state.queues.has_numbers():
        return no_queue_numbers(), []
    topic = existing or topics.create(command.topic, meta.index)
    if topic is None:
        return Refused("too_many_topics", f"there are {TOPICS_MAX} topics already: delete some"), []
    if command.partitions is not None:
        topic.partitions = command.partitions
        topics.put(topic)
    return TopicDefined(existing is None, topic.published, topic.partitions), []


@handles(DeleteTopic)
def delete(state: State, _meta: Meta, command: DeleteTopic) -> tuple[TopicDeleted | Refused, list[Effect]]:
    topics = state.component(Topics)
    topic = topics.find(command.topic)
    if topic is None:
        return unknown_topic(command.topic), []
    subscriptions = topics.delete(topic)
    topics.metadata.put(topic.key, {})
    state.queues.schedule_cleanup(topic.number, records.EMPTY)
    return TopicDeleted(subscriptions), []


@handles(Subscribe, accepts_partitioned=True)
def subscribe(state: State, meta: Meta, command: Subscribe) -> tuple[TopicDefined | Refused, list[Effect]]:
    """Subscribe a queue, or change the filter of its subscription. Create the queue if it does not exist."""
    topics = state.component(Topics)
    topic = command.topic
    queue = command.queue
    if (refused := check_subscribe(state, command)) is not None:
        return refused, []
    record = topics.find(topic)
    existing = topics.subscription(topic, queue)
    assert record is not None, topic
    if existing is None:
        prune_subscriptions(state, topic)
    if state.queues.get(queue) is None and queue not in state.partitioned:
        reply, _ = partitions.define(state, meta, DefineQueue(queue, DEFAULTS, partitions=record.partitions))
        if isinstance(reply, Refused):
            return reply, []
    index = meta.index if existing is None else existing.created_index
    topics.subscribe(topic, queue, SubscriptionRecord(cached_filter(command.filter).text, index))
    return TopicDefined(created=existing is None), []


def check_subscribe(state: State, command: Subscribe) -> Refused | None:
    """Return a refusal if the queue cannot be subscribed to the topic with this filter, and None otherwise."""
    topics = state.component(Topics)
    topic = command.topic
    queue = command.queue
    if not _same_namespace(topic, queue):
        return Refused("invalid", "topic and queue must be in the same namespace")
    try:
        checked_filter(state, command.filter)
    except ValueError as error:
        return Refused("invalid", f"filter: {error}")
    if topics.find(topic) is None:
        return unknown_topic(topic)
    if topics.subscription(topic, queue) is not None:
        return None
    reachable = [other for other, _ in topics.subscriptions(topic) if target_queue(state, topic, other) is not None]
    if max(len(reachable), len(topics.topics_of(queue))) >= SUBSCRIPTIONS_MAX:
        detail = f"a topic or a queue can have at most {SUBSCRIPTIONS_MAX} subscriptions: remove some"
        return Refused("too_many_subscriptions", detail)
    return None


@handles(Unsubscribe, accepts_partitioned=True)
def unsubscribe(state: State, _meta: Meta, command: Unsubscribe) -> tuple[TopicDeleted | Refused, list[Effect]]:
    topics = state.component(Topics)
    if topics.find(command.topic) is None:
        return unknown_topic(command.topic), []
    if topics.subscription(command.topic, command.queue) is None:
        return not_subscribed(command.topic, command.queue), []
    topics.unsubscribe(command.topic, command.queue)
    return TopicDeleted(1), []


@handles(DefineTopicWithMetadata)
def define_with_metadata(
    state: State, meta: Meta, command: DefineTopicWithMetadata
) -> tuple[TopicDefinedWithMetadata | Refused, list[Effect]]:
    key = command.topic
    topics = state.component(Topics)
    if not command.create and topics.find(key) is None:
        return unknown_topic(key), []
    metadata = dict(topics.metadata.get(key))
    if not (command.create and metadata):
        metadata = apply_changes(metadata, command.metadata)
        if len(records.encode(metadata)) > METADATA_BYTES_MAX:
            return Refused("too_large", f"The notes of a topic have at most {METADATA_BYTES_MAX:,} bytes"), []
    reply, effects = define(state, meta, command)
    if isinstance(reply, Refused):
        return reply, []
    topics.metadata.put(key, metadata)
    return TopicDefinedWithMetadata(metadata), effects


class TopicReads(Reads):
    """The methods of `View` that read topics and subscriptions."""

    __slots__ = ()

    def topic(self, key: str) -> TopicRecord | None:
        return self._state.component(Topics).find(key)

    def topic_metadata(self, key: str) -> Metadata:
        """Return the metadata that clients have stored with the topic."""
        return self._state.component(Topics).metadata.get(key)

    def topics(
        self, namespace: str, prefix: str = "", limit: int = 100, cursor: str | None = None
    ) -> tuple[list[TopicRecord], str | None]:
        """Return a page of topics sorted by name, and the cursor of the next page (None after the last page)."""
        low = _key(f"{namespace}/{prefix}")
        high = low + b"\xff"
        if cursor is not None:
            low = max(low, _key(f"{namespace}/{cursor}") + b"\0")
        found = [decode_topic(value) for _, value in islice(self._state.txn.scan(low, high), limit + 1)]
        if len(found) <= limit:
            return found, None
        return found[:limit], found[limit - 1].key.partition("/")[2]

    def subscriptions(self, topic: str) -> list[tuple[str, SubscriptionRecord]]:
        """Return (queue key, subscription) for each subscription of the topic, sorted by queue name."""
        return list(self._state.component(Topics).subscriptions(topic))

    def subscription(self, topic: str, queue: str) -> SubscriptionRecord | None:
        return self._state.component(Topics).subscription(topic, queue)


def _key(key: str) -> bytes:
    return TOPIC + key.encode()


def _subscription_key(topic: str, queue: str) -> bytes:
    """Return the table key of a subscription under its topic.

    The queue's namespace is left out, because it equals the topic's, and two whole keys could exceed the maximum key
    length.
    """
    return SUBSCRIPTION + _pair(topic, queue).encode()


def _pair(topic: str, queue: str) -> str:
    return f"{topic}\0{queue.partition('/')[2]}"


def reverse_subscription_key(queue: str, topic: str) -> bytes:
    return b"%b\0%b\0%b" % (SUBSCRIPTION, queue.encode(), topic.partition("/")[2].encode())


def _subscription_key_range(topic: str) -> tuple[bytes, bytes]:
    """Return the lower and upper bound of the table keys of the topic's subscriptions."""
    low = b"%b%b\0" % (SUBSCRIPTION, topic.encode())
    return low, low[:-1] + b"\1"


def reverse_subscription_key_range(queue: str) -> tuple[bytes, bytes]:
    low = b"%b\0%b\0" % (SUBSCRIPTION, queue.encode())
    return low, low[:-1] + b"\1"


def subscribed_key(key: bytes) -> str:
    """Return the queue key from a table key made by `_subscription_key`.

    For a table key made by `reverse_subscription_key`, without its first byte, return the topic key.
    """
    owner, _, name = key[1:].decode().partition("\0")
    return f"{owner.partition('/')[0]}/{name}"
