"""What tools that manage topics ask for: tags, permissions, lists and long names."""

import json
from typing import Any
from urllib.parse import urlencode

import pytest
import urllib3

from tests.api.sqs.conftest import Served
from tests.api.sqs.sending_and_receiving_helpers import refused
from tests.api.sqs.sns.helpers import subscribed


def tags(sns: Any, topic: str) -> dict[str, str]:
    return {one["Key"]: one["Value"] for one in sns.list_tags_for_resource(ResourceArn=topic)["Tags"]}


@pytest.mark.sweep
def test_a_topic_keeps_its_tags(sns: Any, topic: str) -> None:
    assert tags(sns, topic) == {"a": "b"}
    sns.tag_resource(ResourceArn=topic, Tags=[{"Key": "a", "Value": "c"}, {"Key": "d", "Value": "e"}])
    sns.untag_resource(ResourceArn=topic, TagKeys=["a"])
    assert tags(sns, topic) == {"d": "e"}
    assert "tag.d" not in sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    again = {"Name": "news", "Tags": [{"Key": "d", "Value": "f"}]}
    assert refused(sns.create_topic, **again) == "InvalidParameter"
    assert refused(sns.tag_resource, ResourceArn=topic, Tags=[{"Key": "x", "Value": "y"}] * 2) == "InvalidParameter"
    sns.delete_topic(TopicArn=topic)
    sns.create_topic(**again)
    assert tags(sns, topic) == {"d": "f"}


def test_permissions_are_kept_in_the_policy(sns: Any, topic: str) -> None:
    given = {"TopicArn": topic, "Label": "ours", "AWSAccountId": ["111111111111"], "ActionName": ["Publish"]}
    sns.add_permission(**given)
    policy = json.loads(sns.get_topic_attributes(TopicArn=topic)["Attributes"]["Policy"])
    assert [one["Sid"] for one in policy["Statement"]] == ["__default_statement_ID", "ours"]
    assert policy["Statement"][1]["Action"] == "SNS:Publish"
    assert refused(sns.add_permission, **given) == "InvalidParameter"
    assert refused(sns.add_permission, **given | {"Label": "b", "ActionName": ["SendMessage"]}) == "InvalidParameter"
    sns.remove_permission(TopicArn=topic, Label="ours")
    policy = json.loads(sns.get_topic_attributes(TopicArn=topic)["Attributes"]["Policy"])
    assert len(policy["Statement"]) == 1


def test_permissions_of_queues_stay_those_of_sqs(sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.add_permission(QueueUrl=queue, Label="ours", AWSAccountIds=["111111111111"], Actions=["SendMessage"])
    sqs.remove_permission(QueueUrl=queue, Label="ours")


@pytest.mark.slow
def test_subscriptions_of_all_topics_are_listed_in_pages(sqs: Any, sns: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    topics = [sns.create_topic(Name=f"t{at}")["TopicArn"] for at in range(3)]
    for one in topics:
        for at in range(50):
            sns.subscribe(TopicArn=one, Protocol="sqs", Endpoint=f"{arn}{at}")
    pages = list(sns.get_paginator("list_subscriptions").paginate())
    assert [len(page["Subscriptions"]) for page in pages] == [100, 50]
    found = [one for page in pages for one in page["Subscriptions"]]
    assert len({one["SubscriptionArn"] for one in found}) == 150


def test_a_long_name_is_refused_where_it_does_not_fit(served: Served, sqs: Any, sns: Any) -> None:
    topic = sns.create_topic(Name="a" * 256)["TopicArn"]
    subscribed(sqs, sns, topic, "b" * 80)
    sns.publish(TopicArn=topic, Message="a")
    assert refused(sns.create_topic, Name="a" * 257) == "InvalidParameter"
    far = topic.replace("000000000000", "n" * 128)
    assert refused(sns.subscribe, TopicArn=far, Protocol="sqs", Endpoint="arn:aws:sqs:eu-west-1:x:y") == "NotFound"


@pytest.mark.sweep
@pytest.mark.parametrize("protocol", ["http", "https", "email", "email-json", "sms", "application", "lambda"])
def test_other_protocols_are_refused_by_name(sns: Any, topic: str, protocol: str) -> None:
    with pytest.raises(
        sns.exceptions.InvalidParameterException, match=f"Protocol {protocol}: raftq delivers to queues"
    ):
        sns.subscribe(TopicArn=topic, Protocol=protocol, Endpoint="x")


def test_a_post_may_have_its_form_in_the_url(served: Served, topic: str) -> None:
    query = urlencode({"Action": "Publish", "Version": "2010-03-31", "TopicArn": topic, "Message": "a"})
    answer = urllib3.request("POST", f"{served.url}/?{query}")
    assert (answer.status, b"<MessageId>" in answer.data) == (200, True)
    cross_site = {"Origin": "http://elsewhere.example", "Sec-Fetch-Site": "cross-site"}
    assert urllib3.request("POST", f"{served.url}/?{query}", headers=cross_site).status == 403
