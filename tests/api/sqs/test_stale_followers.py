"""A follower that has not applied all acknowledged changes answers AWS clients like the leader."""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from botocore.exceptions import ClientError

from raftq.api.routes.messages import leases
from tests.api.fake_node import LocalNode
from tests.api.lagging_follower import Lag
from tests.api.sqs.conftest import Served, aws_client


class Follower(NamedTuple):
    lag: Lag
    sqs: Any
    sns: Any


@pytest.fixture
def follower(served: Served) -> Iterator[Follower]:
    node = served.do(LocalNode)
    url = served.do(node.start)
    lag = served.do(lambda: Lag(node, served.node))
    yield Follower(lag, *(aws_client(service, url) for service in ("sqs", "sns")))
    served.do(node.api.stop)


@pytest.mark.sweep
def test_a_follower_takes_a_message_that_a_raised_limit_allows(sqs: Any, sns: Any, follower: Follower) -> None:
    small = {"MaximumMessageSize": "1024"}
    queue = sqs.create_queue(QueueName="jobs", Attributes=small)["QueueUrl"]
    topic = sns.create_topic(Name="news", Attributes=small)["TopicArn"]
    follower.lag.stop_here()
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"MaximumMessageSize": "4096"})
    sns.set_topic_attributes(TopicArn=topic, AttributeName="MaximumMessageSize", AttributeValue="4096")
    assert follower.sqs.send_message(QueueUrl=queue, MessageBody="x" * 2000)["MessageId"]
    follower.lag.forget()
    entries = [{"Id": "a", "MessageBody": "x" * 2000}]
    assert follower.sqs.send_message_batch(QueueUrl=queue, Entries=entries)["Successful"]
    follower.lag.forget()
    assert follower.sns.publish(TopicArn=topic, Message="x" * 2000)["MessageId"]


def test_a_follower_obeys_the_limit_of_a_topic_that_it_does_not_know_yet(sns: Any, follower: Follower) -> None:
    follower.lag.stop_here()
    topic = sns.create_topic(Name="news", Attributes={"MaximumMessageSize": "1024"})["TopicArn"]
    with pytest.raises(ClientError, match="Message too long"):
        follower.sns.publish(TopicArn=topic, Message="x" * 2000)


@pytest.mark.parametrize(("old", "new"), [(0, 7), (7, 0)])
def test_a_follower_waits_as_long_as_the_queue_says_now(
    sqs: Any, follower: Follower, monkeypatch: pytest.MonkeyPatch, old: int, new: int
) -> None:
    waits = []

    async def take(request: Any) -> None:
        waits.append(request.wait_seconds)

    monkeypatch.setattr(leases, "acquire", take)
    queue = sqs.create_queue(QueueName="jobs", Attributes={"ReceiveMessageWaitTimeSeconds": str(old)})["QueueUrl"]
    follower.lag.stop_here()
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"ReceiveMessageWaitTimeSeconds": str(new)})
    follower.sqs.receive_message(QueueUrl=queue)
    assert waits == [new]


def test_a_follower_hides_a_message_for_a_new_visibility_timeout(sqs: Any, follower: Follower) -> None:
    queue = sqs.create_queue(QueueName="jobs", Attributes={"VisibilityTimeout": "0"})["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="a")
    follower.lag.stop_here()
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"VisibilityTimeout": "30"})
    assert follower.sqs.receive_message(QueueUrl=queue)["Messages"]
    assert "Messages" not in sqs.receive_message(QueueUrl=queue)


def test_an_empty_follower_keeps_the_attributes_of_a_new_topic(sns: Any, follower: Follower) -> None:
    topic = follower.sns.create_topic(Name="news", Attributes={"DisplayName": "News"})["TopicArn"]
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"]["DisplayName"] == "News"


@pytest.mark.sweep
def test_an_empty_follower_publishes_to_filters_on_arrays(sqs: Any, sns: Any, topic: str, follower: Follower) -> None:
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"FilterPolicy": '{"tags": ["a"]}'})
    tags = {"tags": {"DataType": "String.Array", "StringValue": '["a", "b"]'}}
    sent = follower.sns.publish(TopicArn=topic, Message="hi", MessageAttributes=tags)
    [message] = sqs.receive_message(QueueUrl=queue)["Messages"]
    assert json.loads(message["Body"])["MessageId"] == sent["MessageId"]


def test_a_follower_that_has_caught_up_needs_no_read_for_messages(sqs: Any, topic: str, follower: Follower) -> None:
    queue = follower.sqs.create_queue(QueueName="jobs")["QueueUrl"]
    follower.lag.reads = 0
    follower.sns.publish(TopicArn=topic, Message="a")
    follower.sqs.send_message(QueueUrl=queue, MessageBody="a")
    [message] = follower.sqs.receive_message(QueueUrl=queue)["Messages"]
    follower.sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
    assert follower.lag.reads == 0
