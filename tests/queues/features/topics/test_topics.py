from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from raftq.queues import keys, message_format, records
from raftq.queues.commands import (
    DEAD_LETTERS,
    AppliedOption,
    Command,
    DefineQueue,
    DefineQueueWithMetadata,
    DefineTopic,
    DefineTopicWithMetadata,
    DeleteQueue,
    DeleteTopic,
    EnqueuePart,
    Expire,
    Publish,
    PublishStripped,
    PublishWithOptions,
    QueueSettings,
    RequestKey,
    Subscribe,
    SubscribeDurable,
    Unsubscribe,
    decode,
    encode,
)
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.topics import publishing
from raftq.queues.features.topics.topics import SUBSCRIPTION, SUBSCRIPTIONS_MAX
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.replies import Published, QueueReady, Refused, TopicDefined, TopicDefinedWithMetadata, TopicDeleted
from raftq.queues.reply_cache import SHARED_MS_MAX
from tests.queues.conftest import Driver, blob

TOPIC = "default/news"
A, B, C = "default/a", "default/b", "default/c"


@pytest.fixture
def news(driver: Driver) -> Driver:
    """Two subscribed queues, one with a filter for red messages."""
    driver.do(DefineTopic(TOPIC))
    driver.do(Subscribe(TOPIC, A))
    driver.do(Subscribe(TOPIC, B, b'{"color":["red"]}'))
    return driver


def colored(*colors: str, **options: Any) -> EnqueuePart:
    attributes = [b'{"color":"%b"}' % color.encode() for color in colors]
    packed = [message_format.pack_message(b"%d" % at, attributes=text) for at, text in enumerate(attributes)]
    return EnqueuePart(
        options.pop("priority", 0), options.pop("delay_ms", None), message_format.pack(packed), **options
    )


def bodies(driver: Driver, queue: str) -> list[bytes]:
    return [message_format.unpack_message(m.data).body for m in driver.machine.view().peek(queue, "ready", 1_000)[0]]


def test_a_topic_is_defined_once(driver: Driver) -> None:
    assert driver.do(DefineTopic(TOPIC)) == TopicDefined(created=True)
    assert driver.do(DefineTopic(TOPIC)) == TopicDefined(created=False)


def test_commands_on_unknown_topics_are_refused(driver: Driver) -> None:
    for command in (
        DeleteTopic(TOPIC),
        Subscribe(TOPIC, A),
        Unsubscribe(TOPIC, A),
        Publish(TOPIC, [EnqueuePart(0, None, blob(b"x"))], RequestKey("r", 1_000)),
    ):
        assert driver.do(command).reason == "unknown_topic"
    driver.do(DefineTopic(TOPIC))
    assert driver.do(Unsubscribe(TOPIC, A)).reason == "unknown_subscription"


def test_a_subscription_creates_its_queue_and_takes_another_filter(driver: Driver) -> None:
    driver.do(DefineTopic(TOPIC))
    assert driver.do(Subscribe(TOPIC, A)) == TopicDefined(created=True)
    assert driver.info(A).ready == 0
    assert driver.do(Subscribe(TOPIC, A, b'{ "color": ["red"] }')) == TopicDefined(created=False)
    [(key, subscription)] = driver.machine.view().subscriptions(TOPIC)
    assert (key, subscription.filter, subscription.created_index) == (A, b'{"color":["red"]}', driver.index - 1)


@pytest.mark.parametrize("given", [b"", b'{"color":"red"}'])
def test_a_bad_filter_is_refused(news: Driver, given: bytes) -> None:
    assert news.do(Subscribe(TOPIC, A, given)).reason == "invalid"


def test_topic_and_queue_must_be_in_one_namespace(news: Driver) -> None:
    assert news.do(Subscribe(TOPIC, "other/a")).reason == "invalid"
    assert news.do(Unsubscribe(TOPIC, "other/a")).reason == "unknown_subscription"


def test_each_queue_gets_what_its_filter_takes(news: Driver) -> None:
    reply = news.do(Publish(TOPIC, [colored("red", "blue", "red")]))
    assert reply == Published([2, 1, 2], [])
    assert news.effects == [QueueReady(A, 3), QueueReady(B, 2)]
    assert (bodies(news, A), bodies(news, B)) == ([b"0", b"1", b"2"], [b"0", b"2"])
    assert news.machine.view().topic(TOPIC).published == 3


def test_publish_counts_are_in_request_order(news: Driver) -> None:
    parts = [colored("red", "blue", request_indexes=[1, 3]), colored("blue", "red", priority=9, request_indexes=[0, 2])]
    assert news.do(Publish(TOPIC, parts)) == Published([1, 2, 2, 1], [])
    assert bodies(news, B) == [b"1", b"0"]


def test_without_a_subscription_nothing_is_stored(driver: Driver) -> None:
    driver.do(DefineTopic(TOPIC))
    assert driver.do(Publish(TOPIC, [EnqueuePart(0, None, blob(b"x", b"y"))])) == Published([0, 0], [])


def test_each_queue_has_its_own_delay_and_dedup_window(news: Driver) -> None:
    news.do(DefineQueue(A, QueueSettings(delay_ms=500, dedup_window_ms=0)))
    part = colored("red", dedup_ids=["x"])
    assert news.do(Publish(TOPIC, [part])) == Published([2], [])
    assert news.do(Publish(TOPIC, [part])) == Published([1], [1])
    assert (news.info(A).delayed, news.info(B).ready, news.info(B).duplicates) == (2, 1, 1)


def test_a_filter_keeps_the_dedup_ids_with_their_messages(news: Driver) -> None:
    news.do(Publish(TOPIC, [colored("blue", "red", dedup_ids=["x", "y"])]))
    assert news.do(Publish(TOPIC, [colored("red", "red", dedup_ids=["x", "y"])])) == Published([1, 0], [1, 2])
    assert bodies(news, B) == [b"1", b"0"]


def test_one_full_queue_refuses_all(news: Driver) -> None:
    news.do(DefineQueue(B, QueueSettings(max_messages=1)))
    assert news.do(Publish(TOPIC, [colored("red", "red")])).reason == "full"
    assert news.info(A).ready == 0
    assert news.do(Publish(TOPIC, [colored("red", "blue")])) == Published([2, 1], [])


def test_a_publish_is_bounded_by_its_copies(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.do(DefineTopic(TOPIC))
    for at in range(11):
        driver.do(Subscribe(TOPIC, f"default/q{at}", b'{"color":["none"]}'))
    refused = driver.do(Publish(TOPIC, [EnqueuePart(0, None, blob(*[b"x"] * 1_000))]))
    assert isinstance(refused, Refused)
    assert refused.reason == "too_large"
    monkeypatch.setattr("raftq.queues.features.topics.publishing.COPIED_BYTES_MAX", 100)
    assert driver.do(Publish(TOPIC, [EnqueuePart(0, None, blob(b"xxxx"))])).reason == "too_large"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("command", "copies"),
    [
        (Subscribe(TOPIC, A), 4),
        (Subscribe(TOPIC, A, b'{"color":["red"]}'), 8),
        (Subscribe(TOPIC, A, b'{"color":["none"]}'), 8),
        (DefineQueue(A, QueueSettings(max_leased_per_group=2)), 12),
        (DefineQueue(A, QueueSettings(), partitions=2), 44),
        (DefineQueue(A, QueueSettings(max_leased_per_group=2), partitions=2), 52),
    ],
)
def test_the_limit_of_copies_counts_their_cost(
    driver: Driver, command: Command, copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """10,000 plain copies take 3 ms. With dedup ids and replace keys, in queues with group limits, they take 490 ms."""
    driver.do(DefineTopic(TOPIC))
    driver.do(command)
    if isinstance(command, DefineQueue):
        driver.do(Subscribe(TOPIC, A))
    four = colored(*["red"] * 4)
    parts = [colored("red", priority=at) for at in range(4)]
    taken = copies != 8 or b"red" in getattr(command, "filter", b"")
    for given, more in (
        ([four], 0),
        (parts, 6),
        ([replace(four, dedup_ids=["a", None, "b", "c"])], 3 * taken),
        ([replace(four, replace_keys=["a", None, "b", "c"])], 15 * taken),
        ([replace(four, dedup_ids=["d", "e", "f", "g"], replace_keys=list("abcd"))], 24 * taken),
    ):
        monkeypatch.setattr(publishing, "COPIES_MAX", copies + more - 1)
        refused = driver.do(Publish(TOPIC, given))
        assert refused == Refused("too_large", refused.detail)
        monkeypatch.setattr(publishing, "COPIES_MAX", copies + more)
        assert driver.do(Publish(TOPIC, given)) == Published([int(taken)] * 4, [])


def test_options_of_published_messages_count(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.do(DefineTopic(TOPIC))
    driver.do(Subscribe(TOPIC, A))
    parts = [EnqueuePart(0, None, blob(b"1", b"2", b"3"), None, [PREFIXES["done"] + "a", "b", None])]
    command = PublishWithOptions(
        TOPIC, parts, options=[AppliedOption(msgspec.Raw(records.encode(Expires(1_000))), [2])]
    )
    monkeypatch.setattr(publishing, "COPIES_MAX", 3 + 6 + 6 + 1 - 1)
    assert driver.do(command).reason == "too_large"
    monkeypatch.setattr(publishing, "COPIES_MAX", 3 + 6 + 6 + 1)
    assert driver.do(command).queues == [1, 1, 1]


def test_the_refusal_lists_the_weights(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.do(DefineTopic(TOPIC))
    driver.do(Subscribe(TOPIC, A))
    monkeypatch.setattr(publishing, "COPIES_MAX", 1)
    assert driver.do(Publish(TOPIC, [colored("red", "red")])).detail == (
        "the topic has 1 subscriptions: over all of them one publish makes at most 1 copies and 16,777,216 bytes. "
        "A message counts 1, or 2 where there is a filter; 1 more with a dedup_id, 6 with dedup_until, "
        "5 with a replace_key, 2 in a queue with max_leased_per_group, 10 in one with partitions; "
        "each further priority or delay counts 2, and each expires_seconds 6. Publish fewer at once"
    )


@pytest.mark.slow
def test_the_number_of_subscriptions_is_limited(driver: Driver) -> None:
    driver.do(DefineTopic(TOPIC))
    for at in range(64):
        assert driver.do(Subscribe(TOPIC, f"default/q{at}")) == TopicDefined(created=True)
    assert driver.do(Subscribe(TOPIC, A)).reason == "too_many_subscriptions"
    assert driver.do(Subscribe(TOPIC, "default/q9")) == TopicDefined(created=False)
    for at in range(63):
        driver.do(DefineTopic(f"default/t{at}"))
        driver.do(Subscribe(f"default/t{at}", "default/q0"))
    driver.do(DefineTopic("default/last"))
    assert driver.do(Subscribe("default/last", "default/q0")).reason == "too_many_subscriptions"


def test_the_number_of_topics_is_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.topics.topics.TOPICS_MAX", 1)
    driver.do(DefineTopic(TOPIC))
    assert driver.do(DefineTopic("default/more")).reason == "too_many_topics"
    driver.do(DeleteTopic(TOPIC))
    assert driver.do(DefineTopic("default/more")) == TopicDefined(created=True)


def test_a_retried_publish_repeats_its_first_reply(news: Driver) -> None:
    command = Publish(TOPIC, [colored("red", "blue")], RequestKey("r", 1_000))
    assert news.do(command) == Published([2, 1], [])
    assert news.do(command) == Published([2, 1], [], repeated=True)
    news.wall_ms += 1_000
    assert news.do(Expire()).records_removed == 1
    assert news.do(command) == Published([2, 1], [])
    assert news.info(A).ready == 4


def test_deleting_a_topic_removes_its_subscriptions_and_requests(news: Driver) -> None:
    command = Publish(TOPIC, [colored("red")], RequestKey("r", SHARED_MS_MAX + 1))
    news.do(command)
    assert news.do(DeleteTopic(TOPIC)) == TopicDeleted(2)
    assert news.info(A).ready == 1
    news.do(DefineTopic(TOPIC))
    assert news.do(command) == Published([0], [])
    news.do(Expire())
    assert len(news.keys(keys.REQUEST)) == 1
    assert news.keys(SUBSCRIPTION) == news.keys(keys.DELETED) == []


def test_deleting_a_queue_removes_its_subscriptions(news: Driver) -> None:
    news.do(DeleteQueue(A))
    assert [key for key, _ in news.machine.view().subscriptions(TOPIC)] == [B]
    assert news.do(Publish(TOPIC, [colored("red", "blue")])) == Published([1, 0], [])
    assert news.info(A) is None


def test_a_queue_can_be_unsubscribed(news: Driver) -> None:
    assert news.do(Unsubscribe(TOPIC, A)) == TopicDeleted(1)
    assert news.do(Publish(TOPIC, [colored("red")])) == Published([1], [])
    assert news.machine.view().subscription(TOPIC, A) is None


def test_queues_with_the_note_get_messages_without_some_attributes(news: Driver) -> None:
    for queue, notes in ((B, {"raw": ""}), (C, {"raw": ""})):
        news.do(DefineQueueWithMetadata(queue, QueueSettings(), metadata=dict(notes)))
    news.do(Subscribe(TOPIC, C))
    given = [b'{"color":"red","from":"\\"from\\":","to":1}', b'{"from":"a"}', b'{"color":"blue"}', b""]
    blob = message_format.pack([message_format.pack_message(b"1", attributes=text) for text in given])
    assert news.do(PublishStripped(TOPIC, [EnqueuePart(0, None, blob)], None, "raw", "from")) == Published(
        [3, 2, 2, 2], []
    )

    def attributes(queue: str) -> list[bytes]:
        found, _ = news.machine.view().peek(queue, "ready", 9)
        return [message_format.unpack_message(message.data).attributes for message in found]

    assert attributes(A) == given
    assert attributes(B) == [b'{"color":"red"}']
    assert attributes(C) == [b'{"color":"red"}', b"", b'{"color":"blue"}', b""]


def test_a_publish_is_repeated_by_a_later_command(news: Driver) -> None:
    given = TOPIC, [colored("red")], RequestKey("r", 1_000)
    assert news.do(Publish(*given)) == Published([2], [])
    assert news.do(PublishStripped(*given, "raw", "color")) == Published([2], [], repeated=True)


def test_a_topic_keeps_its_notes_until_they_are_changed(driver: Driver) -> None:
    assert driver.do(DefineTopicWithMetadata(TOPIC, metadata={"a": "1"}, create=False)).reason == "unknown_topic"
    driver.do(DefineTopic(TOPIC))
    assert driver.do(DefineTopicWithMetadata(TOPIC, metadata={"b": "2", "a": "1"})) == TopicDefinedWithMetadata(
        {"a": "1", "b": "2"}
    )
    assert driver.do(DefineTopicWithMetadata(TOPIC, metadata={"c": "3"})) == TopicDefinedWithMetadata(
        {"a": "1", "b": "2"}
    )
    assert driver.do(DefineTopicWithMetadata(TOPIC, metadata={"a": None}, create=False)) == TopicDefinedWithMetadata(
        {"b": "2"}
    )
    driver.do(DeleteTopic(TOPIC))
    assert driver.machine.view().topic_metadata(TOPIC) == {}
    assert driver.do(DefineTopicWithMetadata(TOPIC)) == TopicDefinedWithMetadata({})


def test_topics_are_listed_in_pages(driver: Driver) -> None:
    for name in ("default/a", "default/ab", "default/b", "other/a"):
        driver.do(DefineTopic(name))
    view = driver.machine.view()
    page, cursor = view.topics("default", limit=2)
    assert ([topic.key for topic in page], cursor) == (["default/a", "default/ab"], "ab")
    page, cursor = view.topics("default", limit=2, cursor=cursor)
    assert ([topic.key for topic in page], cursor) == (["default/b"], None)
    assert [topic.key for topic in view.topics("default", "ab")[0]] == ["default/ab"]


def test_keys_with_a_common_prefix_are_kept_apart(driver: Driver) -> None:
    for topic in ("default/a", "default/ab"):
        driver.do(DefineTopic(topic))
        driver.do(Subscribe(topic, topic))
    driver.do(DeleteQueue("default/a"))
    driver.do(DeleteTopic("default/a"))
    assert [key for key, _ in driver.machine.view().subscriptions("default/ab")] == ["default/ab"]


@pytest.mark.parametrize(
    "command",
    [DefineTopic(TOPIC), DeleteTopic(TOPIC), Subscribe(TOPIC, A), Unsubscribe(TOPIC, A)],
)
def test_topic_commands_are_as_they_were_written(command: Command) -> None:
    assert decode(encode(command)) == command
    assert not command.needs_disk_space()


def test_a_publish_counts_as_adding_messages() -> None:
    assert Publish(TOPIC, [EnqueuePart(0, None, blob(b"x"))]).needs_disk_space()


@pytest.mark.slow
def test_subscriptions_without_a_queue_make_room_for_others(driver: Driver) -> None:
    """A program may create, subscribe and delete a queue at each start, for years."""
    driver.do(DefineTopic(TOPIC))
    driver.do(DefineQueue("default/dead", QueueSettings()))
    noted: dict[str, str | None] = {"Protocol": "sqs"}
    driver.do(SubscribeDurable(TOPIC, A, metadata=noted | {DEAD_LETTERS: "default/dead"}))
    for at in range(2 * SUBSCRIPTIONS_MAX):
        queue = f"default/at {at}"
        driver.do(DefineQueue(queue, QueueSettings()))
        assert driver.do(SubscribeDurable(TOPIC, queue, metadata=noted)) == TopicDefined(created=True)
        driver.do(DeleteQueue(queue))
    subscribed = [queue for queue, _ in driver.machine.view().subscriptions(TOPIC)]
    assert A in subscribed
    assert len(subscribed) <= SUBSCRIPTIONS_MAX
    for at in range(SUBSCRIPTIONS_MAX - 1):
        driver.do(Subscribe(TOPIC, f"default/kept {at}"))
    assert driver.do(Subscribe(TOPIC, B)).reason == "too_many_subscriptions"
    assert driver.do(SubscribeDurable(TOPIC, B, metadata=noted)).reason == "too_many_subscriptions"
