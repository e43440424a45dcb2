"""Subscriptions of SNS: their filters, their dead-letter queue, and how they outlive their queue."""

import json
from functools import partial
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from botocore.exceptions import ClientError

from raftq.queues import commands
from raftq.queues.commands import Subscribe, SubscribeDurable
from raftq.replication.commands import SetVersion
from tests.api.sqs.conftest import Served
from tests.api.sqs.sending_and_receiving_helpers import bodies, receive
from tests.api.sqs.sns.helpers import subscribed
from tests.docs import blocks

ARN = "arn:aws:sqs:eu-west-1:000000000000:"


def attribute(kind: str, text: str) -> dict[str, Any]:
    return {"a": {"DataType": kind, "StringValue": text}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "text", "policy"),
    [
        ("String.Array", '["red", "blue"]', {"a": ["red"]}),
        ("String.Array", "[1, null, true]", {"a": [{"numeric": ["<", 2]}]}),
        ("String.Array", '["red", "blue"]', {"a": [{"anything-but": "red"}]}),
        ("String.Array", "[]", {"a": [{"exists": False}]}),
        ("Number", "1e3", {"a": [{"numeric": ["=", 1000]}]}),
        ("Number", "+7", {"a": [7]}),
        ("Number", "1234567890123456789", {"a": [1234567890123456789]}),
        ("String", "RED", {"a": [{"equals-ignore-case": "red"}]}),
        ("String", "10.0.0.7", {"a": [{"cidr": "10.0.0.0/24"}]}),
        ("String", "eu-west-1", {"a": [{"wildcard": "eu-*-1"}]}),
        ("String", "a.png", {"a": [{"anything-but": {"suffix": ".tmp"}}]}),
        ("String", "red", {"$or": [{"a": ["red"]}, {"b": ["red"]}]}),
    ],
)
def test_a_filter_sees_attributes_as_sns_does(
    sqs: Any,
    sns: Any,
    topic: str,
    kind: str,
    text: str,
    policy: Any,
) -> None:
    queue, arn = subscribed(sqs, sns, topic, "some", RawMessageDelivery="true", FilterPolicy=json.dumps(policy))
    sns.publish(TopicArn=topic, Message="other", MessageAttributes={"b": {"DataType": "String", "StringValue": "x"}})
    sns.publish(TopicArn=topic, Message="taken", MessageAttributes=attribute(kind, text))
    [found] = [one for one in receive(sqs, queue, MessageAttributeNames=["All"]) if one["Body"] == "taken"]
    assert found["MessageAttributes"] == attribute(kind, text)
    assert json.loads(sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]["FilterPolicy"]) == policy


def test_a_policy_lists_up_to_150_values(sqs: Any, sns: Any, topic: str) -> None:
    tenants = [f"{number:036}" for number in range(151)]  # as long as UUIDs
    with pytest.raises(ClientError, match="at most 150 values"):
        subscribed(sqs, sns, topic, "some", FilterPolicy=json.dumps({"a": tenants}))
    queue, _ = subscribed(
        sqs, sns, topic, "some", RawMessageDelivery="true", FilterPolicy=json.dumps({"a": tenants[1:]})
    )
    for tenant in (tenants[0], tenants[-1]):
        sns.publish(TopicArn=topic, Message=tenant, MessageAttributes=attribute("String", tenant))
    assert bodies(receive(sqs, queue)) == [tenants[-1]]


BODY = {"order": {"items": [{"kind": "book", "price": 7}, {"kind": "pen", "price": 1}]}, "state": None}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("policy", "is_taken"),
    [
        ({"order": {"items": {"kind": ["book"], "price": [{"numeric": [">", 5]}]}}}, True),
        ({"order": {"items": {"kind": ["pen"], "price": [{"numeric": [">", 5]}]}}}, False),
        ({"order.items.kind": ["pen"]}, True),
        ({"order": {"sum": [{"exists": False}]}, "state": [None]}, True),
        ({"order": [{"exists": True}]}, False),
        ({"$or": [{"a": ["b"]}, {"order": {"items": {"kind": [{"prefix": "b"}]}}}]}, True),
    ],
)
def test_a_filter_selects_by_the_body(sqs: Any, sns: Any, topic: str, policy: Any, is_taken: bool) -> None:
    given = {"FilterPolicyScope": "MessageBody", "FilterPolicy": json.dumps(policy), "RawMessageDelivery": "true"}
    queue, arn = subscribed(sqs, sns, topic, "some", **given)
    for text in (json.dumps(BODY), "text", '"text"', "[" * 5_000, "7"):
        sns.publish(TopicArn=topic, Message=text)
    assert bodies(receive(sqs, queue)) == [json.dumps(BODY)] * is_taken
    assert subscribed(sqs, sns, topic, "some", **given)[1] == arn
    assert sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"].items() >= given.items()


@pytest.mark.sweep
def test_a_policy_that_no_filter_can_hold_is_refused(sqs: Any, sns: Any, topic: str) -> None:
    cases: list[tuple[str, Any, str]] = [
        ("MessageAttributes", {"a": {"b": ["c"]}}, "does not support nested"),
        ("MessageBody", {"a": {"b": ["c"] * 9}, "d": ["e"] * 9}, "too complex"),
        ("MessageBody", {str(at): ["a"] for at in range(6)}, "more than 5 keys"),
        ("MessageBody", {"a": [{"near": "b"}]}, "Unrecognized match type near"),
        ("MessageAttributes", {"a": "b"}, '"a" must be an object or an array'),
        ("MessageAttributes", {"a": []}, "Empty arrays are not allowed"),
        ("MessageAttributes", {"a": [["b"]]}, "Match value must be String"),
        ("MessageAttributes", {"a": [{"prefix": "b", "suffix": "c"}]}, "Only one key allowed"),
        ("MessageAttributes", {"a": [{"anything-but": {"cidr": "b"}}]}, "Unsupported anything-but pattern: cidr"),
        ("MessageAttributes", {"a": [{"exists": "b"}]}, "either true or false"),
        ("MessageAttributes", {"a": [{"cidr": "10.0.0/8"}]}, "Nonstandard IP address: 10.0.0"),
        ("MessageAttributes", {"$or": [{"a": ["b"]}, {"c": [{"prefix": 1}]}]}, "prefix match pattern must be"),
        ("Message", {"a": ["b"]}, "Please use either"),
    ]
    for scope, policy, why in cases:
        with pytest.raises(sns.exceptions.InvalidParameterException, match=why):
            subscribed(sqs, sns, topic, "jobs", FilterPolicyScope=scope, FilterPolicy=json.dumps(policy))
    assert sns.list_subscriptions()["Subscriptions"] == []


@pytest.mark.sweep
@pytest.mark.parametrize("raw", ["true", "false"])
def test_the_dead_letter_queue_gets_messages_while_the_queue_is_missing(
    sqs: Any,
    sns: Any,
    topic: str,
    raw: str,
) -> None:
    dead = sqs.create_queue(QueueName="dead")["QueueUrl"]
    policy = json.dumps({"deadLetterTargetArn": f"{ARN}dead"})
    jobs, arn = subscribed(sqs, sns, topic, "jobs", RedrivePolicy=policy, RawMessageDelivery=raw)
    assert sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]["RedrivePolicy"] == policy
    publish = partial(sns.publish, TopicArn=topic)
    publish(Message="before")
    assert receive(sqs, dead) == []
    sqs.delete_queue(QueueUrl=jobs)
    publish(Message="meanwhile")
    [letter] = receive(sqs, dead)
    if raw == "true":
        assert letter["Body"] == "meanwhile"
    else:
        assert json.loads(letter["Body"])["UnsubscribeURL"].endswith(arn)
    sqs.create_queue(QueueName="jobs")
    publish(Message="after")
    assert len(receive(sqs, jobs)) == 1
    sqs.delete_queue(QueueUrl=jobs)
    sqs.delete_queue(QueueUrl=dead)
    publish(Message="to nobody")
    assert [one["SubscriptionArn"] for one in sns.list_subscriptions()["Subscriptions"]] == [arn]


def test_a_dead_letter_queue_must_exist(sqs: Any, sns: Any, topic: str) -> None:
    for arn in (f"{ARN}none", "none", 7):
        policy = json.dumps({"deadLetterTargetArn": arn})
        with pytest.raises(sns.exceptions.InvalidParameterException):
            subscribed(sqs, sns, topic, "jobs", RedrivePolicy=policy)


def test_a_subscription_may_precede_its_queue(sqs: Any, sns: Any, topic: str) -> None:
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=f"{ARN}jobs", Attributes={"RawMessageDelivery": "true"})
    sns.publish(TopicArn=topic, Message="too early")
    queue = sqs.create_queue(QueueName="jobs", Attributes={"VisibilityTimeout": "7"})["QueueUrl"]
    sns.publish(TopicArn=topic, Message="a")
    assert bodies(receive(sqs, queue)) == ["a"]


def test_an_envelope_has_the_fields_of_sns(served: Served, sqs: Any, sns: Any, topic: str) -> None:
    queue, arn = subscribed(sqs, sns, topic, "jobs")
    sns.publish(TopicArn=topic, Message="a", Subject="s", MessageAttributes=attribute("String", "b"))
    [found] = receive(sqs, queue)
    envelope = json.loads(found["Body"])
    assert list(envelope) == [
        *("Type", "MessageId", "TopicArn", "Subject", "Message", "Timestamp", "SignatureVersion", "Signature"),
        *("SigningCertURL", "UnsubscribeURL", "MessageAttributes"),
    ]
    assert envelope["Signature"] == "unsigned"
    assert parse_qs(urlsplit(envelope["UnsubscribeURL"]).query)["SubscriptionArn"] == [arn]
    sns.unsubscribe(SubscriptionArn=arn)
    assert sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"] == []


@pytest.mark.sweep
@pytest.mark.machine_version(SubscribeDurable.since - 1)
def test_an_upgrade_keeps_subscriptions(served: Served) -> None:
    """A program that subscribes at each start goes on, and attributes that were forgotten have an effect."""
    sqs, sns = served.client(), served.client("sns")
    queue, others, _ = (sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("jobs", "other", "dead"))
    raw_delivery = partial(commands.DefineQueueWithMetadata, only=[], metadata={"sns.news": "raw"})
    served.apply(
        commands.DefineTopic("default/news"),
        raw_delivery("default/jobs", commands.QueueSettings()),
        commands.Subscribe("default/news", "default/jobs", b'{"a":["b"]}'),
        raw_delivery("default/other", commands.QueueSettings()),  # its subscription has ended
        SetVersion(commands.VERSION_MAX),
    )

    topic = sns.create_topic(Name="news", Tags=[{"Key": "a", "Value": "b"}])["TopicArn"]
    before = f"{topic}:jobs"
    policy = json.dumps({"deadLetterTargetArn": f"{ARN}dead"})
    given = {"RawMessageDelivery": "true", "FilterPolicy": '{"a":["b"]}', "RedrivePolicy": policy}
    subscribed(sqs, sns, topic, "other")
    after = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=f"{ARN}jobs", Attributes=given)["SubscriptionArn"]
    for arn in (before, after):
        assert sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"].items() >= given.items()

    sns.publish(TopicArn=topic, Message="a", MessageAttributes=attribute("String", "b"))
    assert bodies(receive(sqs, queue)) == ["a"]
    assert json.loads(receive(sqs, others)[0]["Body"])["Message"] == "a"

    sns.set_subscription_attributes(SubscriptionArn=before, AttributeName="RawMessageDelivery", AttributeValue="false")
    sns.publish(TopicArn=topic, Message="a", MessageAttributes=attribute("String", "b"))
    assert json.loads(receive(sqs, queue)[0]["Body"])["Message"] == "a"


def test_a_filter_of_another_client_is_shown_as_a_policy(served: Served, sqs: Any, sns: Any, topic: str) -> None:
    _, arn = subscribed(sqs, sns, topic, "jobs", FilterPolicy='{"a": ["b"]}')
    changed = b'{"$body":{"a":[{"anything_but":["c"]}]}}'
    nested = {"FilterPolicyScope": "MessageBody", "FilterPolicy": '{"a": {"b": ["c"]}}'}
    _, other = subscribed(sqs, sns, topic, "other", **nested)
    served.do(partial(served.node.replica.apply, Subscribe("default/news", "default/other", b'{"a":["b"]}')))
    assert sns.get_subscription_attributes(SubscriptionArn=other)["Attributes"]["FilterPolicy"] == '{"a":["b"]}'
    served.do(partial(served.node.replica.apply, Subscribe("default/news", "default/jobs", changed)))
    found = sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]
    assert (found["FilterPolicyScope"], found["FilterPolicy"]) == ("MessageBody", '{"a":[{"anything-but":["c"]}]}')


@pytest.mark.sweep
def test_the_example_of_the_page_works(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    [block] = blocks.of(blocks.ROOT / "docs/integrations/sns.md")
    exec(block.text.replace("http://127.0.0.1:7701", served.url), {})  # noqa: S102 - the program of the page
    assert capsys.readouterr().out.endswith('{"order": {"total": 1200}}\n')
