"""Rules about subscriptions that stay without their queue, and about what filters see of messages."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule
from msgspec.structs import replace

from raftq.queues.commands import (
    DEAD_LETTERS,
    DefineQueueWithMetadata,
    DefineTopic,
    DefineTopicWithMetadata,
    EnqueuePart,
    PublishStripped,
    PublishWithOptions,
    QueueSettings,
    Subscribe,
    SubscribeDurable,
)
from raftq.queues.enqueue import count_packed
from raftq.queues.versions import MATCHED_PUBLISHES, QUEUE_DEDUP_SCOPE, TOPIC_DEDUP_IDS
from tests.queues.model.strategies import FILTERS, QUEUES, TOPICS, parts
from tests.queues.publish_helpers import matched

#: Notes of a subscription: `x` is also the note for which `publish_seen` removes attributes.
NOTES = st.dictionaries(st.sampled_from(["x", DEAD_LETTERS]), st.sampled_from([None, "default/b", "other/a"]))
WIDE_FILTERS = st.sampled_from(
    [
        *(b'{"$body":{"n":[1]}}', b'{"$or":[{"n":[1]},{"$body":{"n":[{"numeric":["<",1]}]}}]}'),
        *(b'{"c":[null]}', b'{"c":[{"wildcard":"r*d"}]}', b'{"c":[{"equals_ignore_case":"RED"}]}'),
        b'{"n":[%b1]}' % (b"7," * 149),
    ]
)


class TopicRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and `model`."""

    @precondition(lambda self: self.model.version >= SubscribeDurable.since - 1)
    @rule(
        topic=TOPICS,
        queue=QUEUES,
        accepts=st.one_of(FILTERS, WIDE_FILTERS),
        notes=NOTES,
        create=st.booleans(),
        changes_filter=st.booleans(),
    )
    def subscribe_lasting(
        self, topic: str, queue: str, accepts: bytes, notes: dict[str, str | None], create: bool, changes_filter: bool
    ) -> None:
        self.do(SubscribeDurable(topic, queue, accepts, notes, create, changes_filter))

    @precondition(lambda self: self.model.version >= PublishWithOptions.since)
    @rule(topic=TOPICS, given=parts(), seen=st.dictionaries(st.integers(0, 3), st.sampled_from([b'{"c":["red","b"]}'])))
    def publish_seen(self, topic: str, given: list[EnqueuePart], seen: dict[int, bytes]) -> None:
        self.do(PublishWithOptions(topic, given, metadata_name="x", attribute="c", filter_attributes=seen))

    @precondition(lambda self: self.model.version >= TOPIC_DEDUP_IDS - 1)
    @rule(queue=st.one_of(QUEUES, st.just("default/a.fifo")), given=parts())
    def publish_from_fifo_topics(self, queue: str, given: list[EnqueuePart]) -> None:
        given = [replace(part, dedup_ids=part.dedup_ids or ["same"] * count_packed(part)) for part in given]
        for topic in ("default/t", "default/u", "default/t"):
            self.do(DefineTopic(topic))
            self.do(Subscribe(topic, queue, b"{}"))
            self.do(PublishStripped(topic, given, metadata_name="sns.t.fifo", attribute="c"))

    @precondition(lambda self: self.model.version >= QUEUE_DEDUP_SCOPE - 1)
    @rule(scope=st.sampled_from(["Topic", "Topic", "MessageGroup"]), first=parts(), second=parts())
    def publish_into_the_scopes_of_groups(
        self, scope: str, first: list[EnqueuePart], second: list[EnqueuePart]
    ) -> None:
        queue = "default/a.fifo"
        self.do(DefineQueueWithMetadata(queue, QueueSettings(), metadata={"DeduplicationScope": "messageGroup"}))
        self.do(DefineTopicWithMetadata("default/u", metadata={"FifoThroughputScope": scope}))
        self.publish_from_fifo_topics(queue, first)
        self.publish_from_fifo_topics(queue, second)

    @precondition(lambda self: self.model.version >= MATCHED_PUBLISHES - 1)
    @rule(topic=TOPICS, queue=QUEUES, given=parts(), accepts=WIDE_FILTERS, is_current=st.booleans())
    def publish_matched(
        self, topic: str, queue: str, given: list[EnqueuePart], accepts: bytes, is_current: bool
    ) -> None:
        self.do(DefineTopic(topic))
        self.do(Subscribe(topic, queue, accepts))
        self.do(matched(PublishWithOptions(topic, given), accepts if is_current else b'{"$body":{"n":[1]}}'))
