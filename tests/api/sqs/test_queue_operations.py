"""Create, describe, list and delete queues: as boto3 does it."""

import json
from base64 import b64encode
from typing import Any

import pytest

from raftq import Client
from raftq.api.sqs.queue_attributes import TAG_PREFIX
from tests.api.sqs.conftest import Served
from tests.api.sqs.sending_and_receiving_helpers import refused
from tests.cluster.client import ask

ALL = {
    "DelaySeconds": "5",
    "MaximumMessageSize": "2048",
    "MessageRetentionPeriod": "86400",
    "ReceiveMessageWaitTimeSeconds": "1",
    "VisibilityTimeout": "60",
    "KmsMasterKeyId": "alias/key",
    "KmsDataKeyReusePeriodSeconds": "600",
    "SqsManagedSseEnabled": "false",
    "Policy": '{"Version":"2012-10-17"}',
    "RedriveAllowPolicy": '{"redrivePermission":"denyAll"}',
}

#: Header that an SDK sends with each attempt at one request.
ATTEMPT = {"amz-sdk-invocation-id": "one"}


def attributes(sqs: Any, queue: str, *wanted: str) -> dict[str, str]:
    found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=wanted or ["All"])
    return found.get("Attributes", {})  # type: ignore[no-any-return]


def test_attributes_read_back_as_they_were_set(served: Served, sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs", Attributes=ALL, tags={"team": "a", "empty": ""})["QueueUrl"]
    assert queue == f"{served.url}/000000000000/jobs"
    found = attributes(sqs, queue)
    assert found | ALL == found
    assert found["QueueArn"] == "arn:aws:sqs:eu-west-1:000000000000:jobs"
    assert "FifoQueue" not in found
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"VisibilityTimeout": "7", "Policy": ""})
    assert attributes(sqs, queue, "VisibilityTimeout", "Policy") == {"VisibilityTimeout": "7"}
    settings = ask("GET", f"{served.url}/v1/queues/jobs").json()
    assert (settings["lease_seconds"], settings["delay_seconds"], settings["retention_seconds"]) == (7, 5, 86400)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("forwarded", "scheme"),
    [
        ("https", "https"),
        ("https,http", "https"),
        (" HTTPS , http", "https"),
        ("http,https", "http"),
        ("", "http"),
        ("ftp", "http"),
        ("javascript:,https", "http"),
    ],
)
def test_a_queue_url_has_the_scheme_with_which_the_client_asked_the_first_proxy(served, sqs, forwarded, scheme):
    def forward(request, **_):
        request.headers["X-Forwarded-Proto"] = forwarded

    sqs.meta.events.register("before-send.sqs.*", forward)
    assert sqs.create_queue(QueueName="jobs")["QueueUrl"] == f"{scheme}{served.url[4:]}/000000000000/jobs"


def test_creating_a_queue_again_needs_the_same_attributes(sqs: Any) -> None:
    first = sqs.create_queue(QueueName="jobs", Attributes={"VisibilityTimeout": "9"})
    same = {"VisibilityTimeout": "9", "MessageRetentionPeriod": "345600"}
    assert sqs.create_queue(QueueName="jobs", Attributes=same)["QueueUrl"] == first["QueueUrl"]
    assert sqs.create_queue(QueueName="jobs")["QueueUrl"] == first["QueueUrl"]
    assert refused(sqs.create_queue, QueueName="jobs", Attributes={"VisibilityTimeout": "8"}) == "QueueAlreadyExists"
    assert attributes(sqs, first["QueueUrl"], "VisibilityTimeout") == {"VisibilityTimeout": "9"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "given", "code"),
    [
        ("a b", {}, "InvalidParameterValue"),
        ("a" * 81, {}, "InvalidParameterValue"),
        ("a.fifo", {}, "InvalidParameterValue"),
        ("a", {"FifoQueue": "true"}, "InvalidParameterValue"),
        ("a", {"FifoQueue": "false"}, "InvalidAttributeName"),
        ("a", {"Color": "red"}, "InvalidAttributeName"),
        ("a", {"VisibilityTimeout": "43201"}, "InvalidAttributeValue"),
        ("a", {"VisibilityTimeout": "1_0"}, "InvalidAttributeValue"),
        ("a", {"RedrivePolicy": "{}x"}, "InvalidAttributeValue"),
        ("a", {"RedrivePolicy": '{"deadLetterTargetArn":"arn:aws:sqs:a:000000000000:none"}'}, "InvalidAttributeValue"),
        ("a", {"RedrivePolicy": '{"deadLetterTargetArn":"none"}'}, "InvalidParameterValue"),
    ],
)
def test_a_bad_queue_is_refused(sqs: Any, name: str, given: dict[str, str], code: str) -> None:
    assert refused(sqs.create_queue, QueueName=name, Attributes=given) == code


def test_queues_are_listed_by_prefix_and_page(sqs: Any) -> None:
    urls = [sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("a1", "a2", "a3", "b1")]
    assert sqs.list_queues(QueueNamePrefix="a")["QueueUrls"] == urls[:3]
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix="c")
    first = sqs.list_queues(MaxResults=3)
    assert first["QueueUrls"] + sqs.list_queues(MaxResults=3, NextToken=first["NextToken"])["QueueUrls"] == urls


def test_tags_are_kept_until_they_are_removed(sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs", tags={"a": "1"})["QueueUrl"]
    sqs.tag_queue(QueueUrl=queue, Tags={"b": "2", "a": "3"})
    assert sqs.list_queue_tags(QueueUrl=queue)["Tags"] == {"a": "3", "b": "2"}
    sqs.untag_queue(QueueUrl=queue, TagKeys=["a", "c"])
    assert sqs.list_queue_tags(QueueUrl=queue)["Tags"] == {"b": "2"}
    assert refused(sqs.tag_queue, QueueUrl=queue, Tags={str(at): "" for at in range(51)}) == "InvalidParameterValue"


def test_permissions_are_statements_of_the_policy(sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.add_permission(QueueUrl=queue, Label="send", AWSAccountIds=["111111111111"], Actions=["SendMessage"])
    [statement] = json.loads(attributes(sqs, queue)["Policy"])["Statement"]
    assert (statement["Sid"], statement["Action"]) == ("send", "SQS:SendMessage")
    sqs.remove_permission(QueueUrl=queue, Label="send")
    assert "Policy" not in attributes(sqs, queue)


def test_a_dead_letter_queue_is_of_the_same_type_and_allows_it(sqs: Any) -> None:
    for name, given in (
        ("dead.fifo", {"FifoQueue": "true"}),
        ("dead", {"RedriveAllowPolicy": ALL["RedriveAllowPolicy"]}),
    ):
        arn = attributes(sqs, sqs.create_queue(QueueName=name, Attributes=given)["QueueUrl"])["QueueArn"]
        policy = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 3})}
        assert refused(sqs.create_queue, QueueName="jobs", Attributes=policy) == "InvalidAttributeValue"


def test_a_purged_queue_accepts_the_same_messages_again(sqs: Any) -> None:
    by_content = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    queue = sqs.create_queue(QueueName="jobs.fifo", Attributes=by_content, tags={"a": "b"})["QueueUrl"]
    for purge in (True, False):
        sqs.send_message(QueueUrl=queue, MessageBody="a", MessageGroupId="g")
        [message] = sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=0)["Messages"]
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
        if purge:
            sqs.purge_queue(QueueUrl=queue)
    assert sqs.list_queue_tags(QueueUrl=queue)["Tags"] == {"a": "b"}


def test_a_repeated_purge_keeps_newer_messages(served: Served) -> None:
    sqs = served.client()
    attempts = (ATTEMPT | {"amz-sdk-request": f"attempt={number}"} for number in (1, 2))
    sqs.meta.events.register("before-send.sqs.PurgeQueue", lambda request, **_: request.headers.update(next(attempts)))
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="old")
    sqs.purge_queue(QueueUrl=queue)
    sqs.send_message(QueueUrl=queue, MessageBody="new")
    sqs.purge_queue(QueueUrl=queue)
    assert [one["Body"] for one in sqs.receive_message(QueueUrl=queue)["Messages"]] == ["new"]


def test_a_deleted_queue_can_be_made_again_at_once(sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs", Attributes={"VisibilityTimeout": "9"}, tags={"a": "b"})["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="a")
    sqs.purge_queue(QueueUrl=queue)
    assert attributes(sqs, queue, "ApproximateNumberOfMessages") == {"ApproximateNumberOfMessages": "0"}
    assert "Tags" in sqs.list_queue_tags(QueueUrl=queue)
    sqs.delete_queue(QueueUrl=queue)
    sqs.create_queue(QueueName="jobs")
    assert "Tags" not in sqs.list_queue_tags(QueueUrl=queue)


def test_a_dead_letter_queue_is_known_by_any_account_and_region(sqs: Any) -> None:
    allowed = json.dumps(
        {"redrivePermission": "byQueue", "sourceQueueArns": ["arn:aws:sqs:us-east-1:123456789012:jobs"]}
    )
    sqs.create_queue(QueueName="dead", Attributes={"RedriveAllowPolicy": allowed})
    policy = {"deadLetterTargetArn": "arn:aws:sqs:us-east-1:123456789012:dead", "maxReceiveCount": 3}
    for count in (3, "3"):
        given = {"RedrivePolicy": json.dumps(policy | {"maxReceiveCount": count})}
        queue = sqs.create_queue(QueueName="jobs", Attributes=given)["QueueUrl"]
        assert json.loads(attributes(sqs, queue)["RedrivePolicy"]) == policy
    other = {"RedrivePolicy": json.dumps(policy | {"maxReceiveCount": 4})}
    assert refused(sqs.create_queue, QueueName="jobs", Attributes=other) == "QueueAlreadyExists"
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"RedrivePolicy": ""})
    assert "RedrivePolicy" not in attributes(sqs, queue)


def test_a_queue_can_be_its_own_dead_letter_queue(served: Served, sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    policy = {"deadLetterTargetArn": attributes(sqs, queue)["QueueArn"], "maxReceiveCount": 1}
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"RedrivePolicy": json.dumps(policy)})
    assert json.loads(attributes(sqs, queue)["RedrivePolicy"]) == policy
    sqs.send_message(QueueUrl=queue, MessageBody="a")
    for _ in range(3):
        assert len(sqs.receive_message(QueueUrl=queue)["Messages"]) == 1
        served.later(31)
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"RedrivePolicy": ""})
    assert "RedrivePolicy" not in attributes(sqs, queue)


@pytest.mark.parametrize(
    ("handle", "code"),
    [
        ("any", "InvalidParameterValue"),
        ({"taskId": "1", "sourceArn": "arn:aws:sqs:eu-west-1:000000000000:none"}, "ResourceNotFoundException"),
        ({"taskId": "1", "sourceArn": "arn:aws:sqs:eu-west-1:000000000000:jobs"}, "ResourceNotFoundException"),
    ],
)
def test_an_unknown_move_task_cannot_be_cancelled(sqs: Any, handle: Any, code: str) -> None:
    sqs.create_queue(QueueName="jobs")
    given = handle if isinstance(handle, str) else b64encode(json.dumps(handle).encode()).decode()
    assert refused(sqs.cancel_message_move_task, TaskHandle=given) == code


def test_changes_by_sdks_are_in_the_activity(served: Served, sqs: Any) -> None:
    for _ in range(2):  # many programs create their queues and topics at each start
        queue = sqs.create_queue(QueueName="jobs", Attributes={"VisibilityTimeout": "60"})["QueueUrl"]
        sqs.set_queue_attributes(QueueUrl=queue, Attributes={"DelaySeconds": "5"})
        sqs.tag_queue(QueueUrl=queue, Tags={"team": "a"})
        served.client("sns").create_topic(Name="news")
    sqs.send_message(QueueUrl=queue, MessageBody="hello")
    sqs.purge_queue(QueueUrl=queue)
    sqs.delete_queue(QueueUrl=queue)
    found = reversed(served.node.api.shared.activity.recent(100))
    assert [(one.did, one.kind, one.name, one.changes) for one in found] == [
        ("created", "queue", "jobs", {"lease_seconds": 60.0}),
        ("changed", "queue", "jobs", {"delay_seconds": 5.0}),
        ("changed", "queue", "jobs", {f"{TAG_PREFIX}team": "a"}),
        ("created", "topic", "news", {}),
        ("purged", "queue", "jobs", {"messages": 1}),
        ("deleted", "queue", "jobs", {"messages": 0}),
    ]


def test_implicit_dead_letters_that_inherit_no_retention_take_the_default_as_their_own(
    served: Served, sqs: Any
) -> None:
    source = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.send_message(QueueUrl=source, MessageBody="a")
    with Client(served.url) as client:
        client.reject("jobs", [message.receipt for message in client.lease("jobs")])
        sqs.set_queue_attributes(QueueUrl=f"{source}.dead", Attributes={"MessageRetentionPeriod": "345600"})
        assert client.queue_settings("jobs.dead")["retention_seconds"] == 345_600


def test_implicit_dead_letters_report_the_retention_that_they_follow_also_after_it_is_written_back(
    served: Served, sqs: Any
) -> None:
    def period(seconds: int) -> dict[str, str]:
        return {"MessageRetentionPeriod": str(seconds)}

    source = sqs.create_queue(QueueName="jobs", Attributes=period(60))["QueueUrl"]
    sqs.send_message(QueueUrl=source, MessageBody="a")
    with Client(served.url) as client:
        client.reject("jobs", [message.receipt for message in client.lease("jobs")])
    dead = f"{source}.dead"

    # Queue, the retention that is set, and the one that `jobs.dead` then has.
    for queue, seconds, expected in (dead, 60, 60), (source, 90, 90), (dead, 120, 120), (source, 60, 120):
        sqs.set_queue_attributes(QueueUrl=queue, Attributes=period(seconds))
        assert attributes(sqs, dead)["MessageRetentionPeriod"] == str(expected)
