"""Fan-out by SNS: as boto3 does it."""

import json
from functools import partial
from typing import Any
from urllib.parse import urlencode

import pytest
import urllib3

from raftq.api.sqs import message_codec
from raftq.queues import commands, message_format, versions
from raftq.queues.commands import DefineTopic, DefineTopicWithMetadata, Subscribe
from raftq.queues.features.topics.topics import SUBSCRIPTIONS_MAX
from raftq.queues.replies import Refused
from raftq.replication.commands import SetVersion
from tests.api.sqs.conftest import Served
from tests.api.sqs.helpers import FORM, keys
from tests.api.sqs.sending_and_receiving_helpers import ATTRIBUTES, bodies, receive, refused
from tests.api.sqs.sns.helpers import subscribed
from tests.cluster.client import ask


@pytest.mark.sweep
def test_every_subscribed_queue_gets_the_message(served: Served, sqs: Any, sns: Any, topic: str) -> None:
    raw, _ = subscribed(sqs, sns, topic, "raw", RawMessageDelivery="true")
    wrapped, _ = subscribed(sqs, sns, topic, "wrapped")
    sns.publish(TopicArn=topic, Message="hé", Subject="s", MessageAttributes={"text": ATTRIBUTES["text"]})
    [found] = receive(sqs, raw)
    assert (found["Body"], found["MessageAttributes"]) == ("hé", {"text": ATTRIBUTES["text"]})
    [found] = receive(sqs, wrapped)
    notification = json.loads(found["Body"])
    assert (notification["Message"], notification["Subject"], notification["TopicArn"]) == ("hé", "s", topic)
    assert notification["MessageAttributes"] == {"text": {"Type": "String", "Value": "é"}}
    ask("POST", f"{served.url}/v1/topics/news/messages", {"body": "native"})
    assert bodies(receive(sqs, wrapped)) == ["native"]


def test_a_message_may_differ_between_protocols(sqs: Any, sns: Any, topic: str) -> None:
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    for texts in ({"default": "a", "sqs": "b", "http": 1}, {"default": "c", "email": "d"}):
        sns.publish(TopicArn=topic, MessageStructure="json", Message=json.dumps(texts))
    assert bodies(receive(sqs, queue)) == ["b", "c"]
    for wrong in ("text", '["default"]', '{"sqs": "a"}'):
        given = {"TopicArn": topic, "MessageStructure": "json", "Message": wrong}
        assert refused(sns.publish, **given) == "InvalidParameter"


def test_a_filter_policy_selects_messages(sqs: Any, sns: Any, topic: str) -> None:
    policy = json.dumps({"kind": [{"anything-but": ["b"]}]})
    queue, arn = subscribed(sqs, sns, topic, "some", RawMessageDelivery="true", FilterPolicy=policy)
    attributes = sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]
    assert json.loads(attributes["FilterPolicy"]) == json.loads(policy)
    entries = [
        {"Id": kind, "Message": kind, "MessageAttributes": {"kind": {"DataType": "String", "StringValue": kind}}}
        for kind in "abc"
    ]
    assert len(sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Successful"]) == 3
    assert bodies(receive(sqs, queue)) == ["a", "c"]
    sns.set_subscription_attributes(SubscriptionArn=arn, AttributeName="FilterPolicy", AttributeValue="{}")
    sns.publish(TopicArn=topic, Message="b")
    assert bodies(receive(sqs, queue)) == ["b"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("condition", "taken"),
    [
        ({"suffix": "b"}, ["ab", "b"]),
        ({"anything-but": {"prefix": "a"}}, ["b"]),
        ({"anything-but": "a"}, ["ab", "b"]),
        ({"prefix": "a"}, ["a", "ab"]),
    ],
)
def test_a_condition_selects_messages(sqs: Any, sns: Any, topic: str, condition: Any, taken: list[str]) -> None:
    policy = {"anything-but": [condition]}  # attributes can have the name of a condition
    queue, arn = subscribed(sqs, sns, topic, "some", RawMessageDelivery="true", FilterPolicy=json.dumps(policy))
    for text in ("a", "ab", "b"):
        attributes = {"anything-but": {"DataType": "String", "StringValue": text}}
        sns.publish(TopicArn=topic, Message=text, MessageAttributes=attributes)
    sns.publish(TopicArn=topic, Message="without")
    assert bodies(receive(sqs, queue)) == taken
    shown = json.loads(sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]["FilterPolicy"])
    assert shown["anything-but"][0].keys() == condition.keys()


@pytest.mark.machine_version(versions.AWS - 1)
@pytest.mark.parametrize("condition", [{"suffix": "b"}, {"anything_but": {"prefix": "a"}}])
def test_an_old_entry_with_a_later_condition_stays_refused(served: Served, condition: dict[str, Any]) -> None:
    subscribe = Subscribe("default/news", "default/jobs", json.dumps({"a": [condition]}).encode())
    assert isinstance(served.apply(DefineTopic("default/news"), subscribe), Refused)


@pytest.mark.sweep
def test_subscribing_again_changes_nothing(sqs: Any, sns: Any, topic: str) -> None:
    given = {"RawMessageDelivery": "true", "FilterPolicy": '{"kind":["a"]}', "RedrivePolicy": "{}"}
    _, arn = subscribed(sqs, sns, topic, "jobs", **given)
    before = sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]
    for same in ({}, given, {"FilterPolicy": '{ "kind": ["a"] }'}):
        assert subscribed(sqs, sns, topic, "jobs", **same)[1] == arn
    assert sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"] == before
    for other in ({"RawMessageDelivery": "false"}, {"FilterPolicy": "{}"}, {"FilterPolicyScope": "MessageBody"}):
        wanted = {"TopicArn": topic, "Protocol": "sqs", "Endpoint": before["Endpoint"], "Attributes": other}
        assert refused(sns.subscribe, **wanted) == "InvalidParameter"


@pytest.mark.sweep
@pytest.mark.parametrize("raw", ["true", "false"])
def test_a_notification_keeps_the_form_of_its_publish(served: Served, sqs: Any, sns: Any, topic: str, raw: str) -> None:
    """It does not matter what happens to the subscription or where the message moves."""
    dead, repaired = (sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("dead", "repaired"))
    jobs, subscription = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery=raw)
    arn = "arn:aws:sqs:eu-west-1:000000000000:"
    policy = {"deadLetterTargetArn": f"{arn}dead", "maxReceiveCount": 1}
    sqs.set_queue_attributes(QueueUrl=jobs, Attributes={"RedrivePolicy": json.dumps(policy), "VisibilityTimeout": "1"})
    sent = sns.publish(TopicArn=topic, Message="a", MessageAttributes={"text": ATTRIBUTES["text"]})["MessageId"]
    other = {"true": "false", "false": "true"}[raw]
    sns.set_subscription_attributes(
        SubscriptionArn=subscription, AttributeName="RawMessageDelivery", AttributeValue=other
    )
    [first] = receive(sqs, jobs)
    if raw == "true":
        assert (first["Body"], first["MessageAttributes"]) == ("a", {"text": ATTRIBUTES["text"]})
    else:
        assert json.loads(first["Body"])["MessageId"] == sent
    served.later(2)
    [letter] = receive(sqs, dead, VisibilityTimeout=0)
    sqs.start_message_move_task(SourceArn=f"{arn}dead", DestinationArn=f"{arn}repaired")
    served.later(1)
    [moved] = receive(sqs, repaired)
    for found in (letter, moved):
        # Only the URL to unsubscribe follows the queue.
        assert found["Body"].partition("Unsubscribe")[0] == first["Body"].partition("Unsubscribe")[0]
        assert found.get("MessageAttributes") == first.get("MessageAttributes")


@pytest.mark.machine_version(versions.AWS - 1)
@pytest.mark.parametrize("raw", ["raw", None])
def test_an_upgrade_keeps_messages_and_topics(served: Served, raw: str | None) -> None:
    message = message_codec.encode("before", {}, "", message_codec.SqsExtras(topic="news", subject="Old"))
    served.apply(
        DefineTopic("default/news"),
        commands.DefineQueueWithMetadata("default/jobs", commands.QueueSettings(), metadata={"sns.news": raw}),
        Subscribe("default/news", "default/jobs", b"{}"),
        commands.Publish("default/news", [commands.EnqueuePart(0, None, message_format.pack([message]))]),
        SetVersion(versions.VERSION_MAX),
    )
    sqs, sns = served.client(), served.client("sns")

    topic = sns.create_topic(Name="news", Attributes={"DisplayName": "News"})["TopicArn"]
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"]["DisplayName"] == "News"

    sns.publish(TopicArn=topic, Message="after", Subject="New")
    received = bodies(receive(sqs, sqs.get_queue_url(QueueName="jobs")["QueueUrl"]))
    if raw:
        assert received == ["before", "after"]
    else:
        envelopes = [(item["TopicArn"], item["Subject"], item["Message"]) for item in map(json.loads, received)]
        assert envelopes == [(topic, "Old", "before"), (topic, "New", "after")]


def test_a_topic_keeps_the_attributes_that_sns_has(sns: Any) -> None:
    given = {"DisplayName": "News", "Policy": '{"Version": "2012-10-17"}', "FifoTopic": "true"}
    topic = sns.create_topic(Name="news.fifo", Attributes=given)["TopicArn"]
    for same in ({}, given, {"Policy": '{"Version":"2012-10-17"}'}, {"FifoThroughputScope": "Topic"}):
        assert sns.create_topic(Name="news.fifo", Attributes=same)["TopicArn"] == topic
    for other in ({"DisplayName": "Old"}, {"TracingConfig": "Active"}, {"FifoTopic": "false"}, {"Colour": "red"}):
        assert refused(sns.create_topic, Name="news.fifo", Attributes=other) == "InvalidParameter"
    change = partial(sns.set_topic_attributes, TopicArn=topic)
    change(AttributeName="ContentBasedDeduplication", AttributeValue="True")
    change(AttributeName="Policy", AttributeValue="")
    for name, value in (("FifoTopic", "true"), ("FifoThroughputScope", "Queue"), ("Colour", "red")):
        assert refused(change, AttributeName=name, AttributeValue=value) == "InvalidParameter"
    found = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert found.items() >= {"DisplayName": "News", "ContentBasedDeduplication": "true"}.items()
    assert "FifoThroughputScope" not in found  # SNS shows it once it is set
    assert "__default_policy_ID" in found["Policy"]
    assert refused(sns.create_topic, Name="news", Attributes={"FifoThroughputScope": "Topic"}) == "InvalidParameter"


@pytest.mark.sweep
@pytest.mark.parametrize(("scope", "expected"), [("Topic", ["a"]), ("MessageGroup", ["a", "b"])])
def test_ids_count_for_the_topic_or_for_their_group(sqs: Any, sns: Any, scope: str, expected: list[str]) -> None:
    given = {"FifoTopic": "true", "FifoThroughputScope": scope, "ContentBasedDeduplication": "false"}
    topic = sns.create_topic(Name="news.fifo", Attributes=given)["TopicArn"]
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    for group in ("a", "b", "a"):
        sns.publish(TopicArn=topic, Message=group, MessageGroupId=group, MessageDeduplicationId="1")
    assert bodies(receive(sqs, queue)) == expected
    assert refused(sns.publish, TopicArn=topic, Message="no id", MessageGroupId="a") == "InvalidParameter"


def test_a_message_is_delivered_once_when_its_publish_is_repeated(served: Served, sqs: Any, sns: Any) -> None:
    topic = sns.create_topic(Name="news.fifo", Attributes={"ContentBasedDeduplication": "true"})["TopicArn"]
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    ids = []
    for invocation, body in (("1", "a"), ("1", "a"), ("2", "a"), ("3", "b")):  # a retry, and the same content again
        form = urlencode({"Action": "Publish", "TopicArn": topic, "Message": body, "MessageGroupId": "g"})
        headers = FORM | {"amz-sdk-invocation-id": invocation}
        answer = urllib3.request("POST", served.url, body=form, headers=headers)
        ids.append(answer.data.partition(b"<MessageId>")[2].partition(b"<")[0])
    assert bodies(receive(sqs, queue)) == ["a", "b"]
    assert ids[0] == ids[1]
    assert len(set(ids)) == 3


def test_a_standard_topic_delivers_all_messages_with_one_dedup_id(sqs: Any, sns: Any, topic: str) -> None:
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    sns.publish(TopicArn=topic, Message="paid", MessageDeduplicationId="order")
    entries = [{"Id": text, "Message": text, "MessageDeduplicationId": "order"} for text in ("packed", "shipped")]
    sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
    assert bodies(receive(sqs, queue)) == ["paid", "packed", "shipped"]


def test_a_new_fifo_topic_refuses_a_message_without_a_dedup_id(sqs: Any, sns: Any) -> None:
    topic = sns.create_topic(Name="news.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"]["ContentBasedDeduplication"] == "false"
    assert refused(sns.publish, TopicArn=topic, Message="paid", MessageGroupId="a") == "InvalidParameter"
    for dedup_id in "112":
        sns.publish(TopicArn=topic, Message="paid", MessageGroupId="a", MessageDeduplicationId=dedup_id)
    assert bodies(receive(sqs, queue)) == ["paid", "paid"]


@pytest.mark.sweep
@pytest.mark.parametrize("metadata", [{}, {"FifoTopic": "true"}, {"ContentBasedDeduplication": "true"}])
def test_an_existing_fifo_topic_still_deduplicates_by_content(
    served: Served, sqs: Any, sns: Any, metadata: dict[str, str | None]
) -> None:
    served.do(lambda: served.node.replica.apply(DefineTopicWithMetadata("default/news.fifo", metadata=metadata)))
    topic = sns.create_topic(Name="news.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    queue, _ = subscribed(sqs, sns, topic, "jobs", RawMessageDelivery="true")
    for _ in range(2):
        sns.publish(TopicArn=topic, Message="paid", MessageGroupId="a")
    assert bodies(receive(sqs, queue)) == ["paid"]


def test_a_fifo_topic_reports_whether_it_deduplicates_by_content(served: Served, sns: Any) -> None:
    name = "ContentBasedDeduplication"
    served.do(lambda: served.node.replica.apply(DefineTopic("default/news.fifo")))
    topic = sns.create_topic(Name="news.fifo")["TopicArn"]
    for value in ("true", "false"):  # the first is what the topic reports, the second what AWS would
        assert sns.create_topic(Name="news.fifo", Attributes={name: value})["TopicArn"] == topic
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"][name] == "true"
    sns.set_topic_attributes(TopicArn=topic, AttributeName=name, AttributeValue="false")
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"][name] == "false"
    assert refused(sns.create_topic, Name="news.fifo", Attributes={name: "true"}) == "InvalidParameter"


def test_a_topic_refuses_what_exceeds_its_maximum_size(sns: Any, topic: str) -> None:
    publish = partial(sns.publish, TopicArn=topic)
    limit = partial(sns.set_topic_attributes, TopicArn=topic, AttributeName="MaximumMessageSize")
    limit(AttributeValue="1024")
    publish(Message="é" * 512)
    assert refused(publish, Message="é" * 513) == "InvalidParameter"
    attributes = {"a": {"DataType": "String", "StringValue": "b"}}
    publish(Message="x" * 1016, MessageAttributes=attributes)
    assert refused(publish, Message="x" * 1017, MessageAttributes=attributes) == "InvalidParameter"
    entries = [{"Id": name, "Message": "x" * 600} for name in "ab"]
    assert refused(sns.publish_batch, TopicArn=topic, PublishBatchRequestEntries=entries) == "BatchRequestTooLong"
    for no_limit in ("", "large", "0"):
        limit(AttributeValue=no_limit)
        publish(Message="x" * 300_000)


def test_subscriptions_are_listed_until_they_end(sqs: Any, sns: Any, topic: str) -> None:
    queue, arn = subscribed(sqs, sns, topic, "jobs")
    [found] = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert (found["SubscriptionArn"], found["Protocol"], found["TopicArn"]) == (arn, "sqs", topic)
    assert found["Endpoint"].endswith(":jobs")
    assert sns.list_topics()["Topics"] == [{"TopicArn": topic}]
    sns.unsubscribe(SubscriptionArn=arn)
    sns.publish(TopicArn=topic, Message="a")
    assert receive(sqs, queue) == []
    sns.delete_topic(TopicArn=topic)
    assert refused(sns.publish, TopicArn=topic, Message="a") == "NotFound"


def test_only_queues_can_be_subscribed(sns: Any, topic: str) -> None:
    for protocol, endpoint in (("email", "a@b"), ("http", "http://localhost"), ("sqs", "none")):
        given = {"TopicArn": topic, "Protocol": protocol, "Endpoint": endpoint}
        assert refused(sns.subscribe, **given).startswith("InvalidParameter")


def test_errors_have_the_names_of_sns(served: Served, sqs: Any, sns: Any, topic: str) -> None:
    _, subscription = subscribed(sqs, sns, topic, "jobs")
    entry = {"Id": "a", "Message": "x"}
    untyped = {"MessageAttributes": {"x": {"DataType": "Text", "StringValue": "x"}}}
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("publish", {"Message": "x"} | untyped, "InvalidParameterValue"),
        ("publish", {"Message": ""}, "InvalidParameter"),
        ("publish", {"Message": "x", "TopicArn": topic + "x"}, "NotFound"),
        ("publish_batch", {"PublishBatchRequestEntries": []}, "EmptyBatchRequest"),
        ("publish_batch", {"PublishBatchRequestEntries": [entry, entry]}, "BatchEntryIdsNotDistinct"),
        ("publish_batch", {"PublishBatchRequestEntries": [entry | {"Id": "a b"}]}, "InvalidBatchEntryId"),
        ("publish_batch", {"PublishBatchRequestEntries": [entry | {"Id": "é"}]}, "InvalidBatchEntryId"),
        ("publish_batch", {"PublishBatchRequestEntries": [entry | {"Id": "b"} | untyped]}, "InvalidParameterValue"),
        ("subscribe", {"Protocol": "sqs", "Endpoint": "none"}, "InvalidParameter"),
        ("get_topic_attributes", {"TopicArn": topic + "x"}, "NotFound"),
    ]
    for operation, given, name in cases:
        with pytest.raises(getattr(sns.exceptions, f"{name}Exception")):
            getattr(sns, operation)(**{"TopicArn": topic} | given)
    with pytest.raises(sns.exceptions.NotFoundException):
        sns.get_subscription_attributes(SubscriptionArn=subscription + "x")
    served.node.tokens_required = True
    limited = served.client("sns", keys=keys(served, "produce:other"))
    with pytest.raises(limited.exceptions.AuthorizationErrorException):
        limited.publish(TopicArn=topic, Message="x")


def test_a_topic_has_a_limit_of_subscriptions(served: Served, sqs: Any, sns: Any, topic: str) -> None:
    for at in range(SUBSCRIPTIONS_MAX):
        served.do(partial(served.node.replica.apply, Subscribe("default/news", f"default/{at}", b"{}")))
    with pytest.raises(sns.exceptions.SubscriptionLimitExceededException):
        subscribed(sqs, sns, topic, "jobs")


def test_an_empty_dedup_id_is_refused_if_the_topic_does_not_deduplicate_by_content(sns: Any) -> None:
    topic = sns.create_topic(Name="news.fifo", Attributes={"ContentBasedDeduplication": "false"})["TopicArn"]
    assert refused(sns.publish, TopicArn=topic, Message="a", MessageDeduplicationId="") == "InvalidParameter"


def test_a_group_id_that_cannot_be_stored_is_refused(sns: Any, topic: str) -> None:
    sns.publish(TopicArn=topic, Message="a", MessageGroupId="g" * 255)
    assert refused(sns.publish, TopicArn=topic, Message="a", MessageGroupId="é" * 128) == "InvalidParameter"


@pytest.mark.sweep
def test_fifo_topics_do_not_share_dedup_ids_in_a_standard_queue(served: Served) -> None:
    sqs, sns = served.client(), served.client("sns")
    for name in ("paid", "sent", "paid"):
        topic = sns.create_topic(Name=f"{name}.fifo")["TopicArn"]
        queue, _ = subscribed(sqs, sns, topic, "audit", RawMessageDelivery="true")
        sns.publish(TopicArn=topic, Message=name, MessageDeduplicationId="order-7")
    assert bodies(receive(sqs, queue)) == ["paid", "sent"]


def test_half_an_emoji_does_not_hide_a_message_from_filters(served: Served) -> None:
    sqs, sns = served.client(), served.client("sns")
    topic, policy = sns.create_topic(Name="news")["TopicArn"], json.dumps({"tags": ["😀\\ud83d"]})
    by_body, _ = subscribed(sqs, sns, topic, "body", FilterPolicy=policy, FilterPolicyScope="MessageBody")
    by_array, _ = subscribed(sqs, sns, topic, "array", FilterPolicy=policy)
    tags = ["😀\\ud83d", "cut \ud83d", "\ude00 cut", "\\ud83d\ude00", "\ud83d😀\ude00"]
    attributes = {"tags": {"DataType": "String.Array", "StringValue": json.dumps(tags)}}
    sns.publish(TopicArn=topic, Message=json.dumps({"tags": tags}), MessageAttributes=attributes)
    assert (len(receive(sqs, by_body)), len(receive(sqs, by_array))) == (1, 1)


#: Topic and group. All have one dedup id.
PUBLISHES = [("paid", "a"), ("sent", "b"), ("paid", "c"), ("billed", "a"), ("billed", "d")]


@pytest.mark.sweep
@pytest.mark.parametrize(("scope", "groups"), [("Topic", "ab"), ("MessageGroup", "abcd")])
def test_a_topic_and_its_queue_each_deduplicate_in_their_own_scope(served: Served, scope: str, groups: str) -> None:
    sqs = served.client()
    sns = served.client("sns")
    attributes = {"FifoQueue": "true", "DeduplicationScope": "messageGroup"}
    queue = sqs.create_queue(QueueName="audit.fifo", Attributes=attributes)["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    for name, group in PUBLISHES:
        topic = sns.create_topic(Name=f"{name}.fifo", Attributes={"FifoThroughputScope": scope})["TopicArn"]
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": "true"})
        sns.publish(TopicArn=topic, Message=group, MessageGroupId=group, MessageDeduplicationId="order-7")
    sqs.send_message(QueueUrl=queue, MessageBody="b", MessageGroupId="b", MessageDeduplicationId="order-7")
    assert sorted(bodies(receive(sqs, queue))) == list(groups)


@pytest.mark.sweep
@pytest.mark.parametrize("scopes", [("queue", "messageGroup"), ("messageGroup", "queue")])
def test_a_topic_deduplicates_across_a_change_of_the_scope_of_its_queue(sqs, sns, scopes) -> None:
    queue = sqs.create_queue(QueueName="audit.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    topic = sns.create_topic(Name="paid.fifo")["TopicArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn)
    for scope in scopes:
        sqs.set_queue_attributes(QueueUrl=queue, Attributes={"DeduplicationScope": scope})
        sns.publish(TopicArn=topic, Message="m", MessageGroupId=scope, MessageDeduplicationId="order-7")
    assert len(receive(sqs, queue)) == 1
