"""The dedup ids of the messages that SNS publishes from a FIFO topic.

On AWS, the topic deduplicates first, and then each FIFO queue does, with its own scope. Here both happen in the queue.
"""

from hashlib import sha256

from msgspec.structs import replace

from raftq.queues import dedup, message_format, versions
from raftq.queues.enqueue import Enqueued
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.topics.topics import Topics
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


def scoped_id(scope: str, dedup_id: str) -> str:
    """Return a dedup id that counts only within a topic or a group."""
    return sha256(f"{scope}\0{dedup_id}".encode()).hexdigest()


def has_only_topic_scope(state: State, queue: str) -> bool:
    """Return whether the queue is a standard queue, which on AWS does not deduplicate."""
    return not queue.endswith(".fifo") and state.cluster.version >= versions.TOPIC_DEDUP_IDS


def with_topic_scope(part: EnqueuePart, topic: str) -> EnqueuePart:
    ids = part.dedup_ids and [item and scoped_id(topic, item) for item in part.dedup_ids]
    return replace(part, dedup_ids=ids)


def second_scope(state: State, topic: str, queue: str) -> str | None:
    """Return the `DeduplicationScope` of a FIFO queue, or None if only the topic's scope counts there."""
    if state.cluster.version < versions.QUEUE_DEDUP_SCOPE or not queue.endswith(".fifo"):
        return None
    if state.component(Topics).metadata.get(topic).get("FifoThroughputScope") == "MessageGroup":
        return None  # the ids already include their group
    return state.component(QueueMetadata).get(queue).get("DeduplicationScope", "queue")


class TwoScopes:
    """Makes a message a duplicate if its id is taken in either scope. Store the parts between `apply` and `claim`."""

    def __init__(self, state: State, meta: Meta, topic: str, queue: QueueRecord, queue_scope: str) -> None:
        self._state = state
        self._meta = meta
        self._topic = topic
        self._queue = queue
        self._is_by_group = queue_scope == "messageGroup"
        #: For each message, its id in the topic's scope.
        self._topic_ids: list[str | None] = []
        #: An id in the topic's scope -> the id with which its first message is stored.
        self._stored_ids: dict[str, str] = {}

    def apply(self, part: EnqueuePart) -> EnqueuePart:
        messages = message_format.unpack(part.blob)
        given_ids = part.dedup_ids or [None] * len(messages)
        return replace(part, dedup_ids=list(map(self._id_to_store, messages, given_ids, strict=False)))

    def _id_to_store(self, message: bytes, dedup_id: str | None) -> str | None:
        if dedup_id is None:
            self._topic_ids.append(None)
            return None
        topic_id = scoped_id(self._topic, dedup_id)
        self._topic_ids.append(topic_id)
        if dedup.find_original(self._state, self._meta, self._queue, topic_id) is not None:
            return topic_id
        if not self._is_by_group:
            return dedup_id
        group_id = scoped_id(message_format.unpack_message(message).group, dedup_id)
        return self._stored_ids.setdefault(topic_id, group_id)

    def claim(self, stored: Enqueued) -> None:
        """Take the ids in the topic's scope too."""
        if self._queue.settings.dedup_window_ms <= 0:
            return
        for topic_id, (_, priority, number, _) in zip(self._topic_ids, stored.messages(), strict=True):
            if topic_id is not None:
                dedup.claim(self._state, self._meta, self._queue, topic_id, priority, number)
