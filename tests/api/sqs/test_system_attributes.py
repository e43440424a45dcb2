"""The ids, checksums and system attributes of messages, whether they are sent alone or in a batch."""

import hashlib
import json

import pytest

from tests.api.sqs.sending_and_receiving_helpers import bodies, receive

ARN = "arn:aws:sqs:eu-west-1:000000000000:"
TRACE = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}
FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}


@pytest.fixture(params=["alone", "in a batch"])
def send(request, sqs):
    def send(queue, body, **fields):
        if request.param == "alone":
            return sqs.send_message(QueueUrl=queue, MessageBody=body, **fields)
        response = sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": "a", "MessageBody": body, **fields}])
        assert "Failed" not in response
        return response["Successful"][0]

    return send


def md5(data):
    return hashlib.md5(data, usedforsecurity=False).hexdigest()


def test_sender_and_receiver_get_the_same_ids_and_checksums(served, sqs, send):
    queue = sqs.create_queue(QueueName="jobs.fifo", Attributes=FIFO)["QueueUrl"]
    now = served.node.replica.clock_ms
    attributes = {"a": {"DataType": "String", "StringValue": "b"}}
    sent = send(queue, "a", MessageGroupId="g", MessageAttributes=attributes, MessageSystemAttributes=TRACE)
    send(queue, "b", MessageGroupId="g", MessageDeduplicationId="own")
    served.later(5)
    first, second = receive(sqs, queue)
    assert sent["MessageId"] == first["MessageId"]
    assert sent["MD5OfMessageBody"] == first["MD5OfBody"] == md5(b"a")
    assert sent["MD5OfMessageAttributes"] == first["MD5OfMessageAttributes"]
    assert sent["MD5OfMessageSystemAttributes"] == md5(b"\0\0\0\x0eAWSTraceHeader\0\0\0\6String\1\0\0\0\x08Root=own")
    assert first["Attributes"] == {
        "AWSTraceHeader": "Root=own",
        "ApproximateFirstReceiveTimestamp": str(now + 5000),
        "ApproximateReceiveCount": "1",
        "MessageDeduplicationId": hashlib.sha256(b"a").hexdigest(),
        "MessageGroupId": "g",
        "SenderId": "000000000000",
        "SentTimestamp": str(now),
        "SequenceNumber": sent["SequenceNumber"],
    }
    assert second["Attributes"]["MessageDeduplicationId"] == "own"
    assert int(second["Attributes"]["SequenceNumber"]) > int(sent["SequenceNumber"])


def test_a_plain_message_has_no_optional_fields(sqs, send):
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    assert send(queue, "a").keys() - {"Id", "ResponseMetadata"} == {"MessageId", "MD5OfMessageBody"}
    [found] = receive(sqs, queue, AttributeNames=["AWSTraceHeader", "MessageGroupId", "SequenceNumber"])
    assert found.keys() == {"MessageId", "ReceiptHandle", "MD5OfBody", "Body"}


def test_a_message_without_a_trace_inherits_the_trace_of_its_request(sqs, send):
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    header = {"X-Amzn-Trace-Id": "Root=request"}
    sqs.meta.events.register("before-call", lambda params, **_: params["headers"].update(header))
    send(queue, "a")
    send(queue, "b", MessageSystemAttributes=TRACE)
    assert [each["Attributes"]["AWSTraceHeader"] for each in receive(sqs, queue)] == ["Root=request", "Root=own"]


@pytest.mark.sweep
@pytest.mark.parametrize(("scope", "kept"), [("queue", ["a1", "a2"]), ("messageGroup", ["a1", "a2", "b1"])])
def test_a_dedup_id_counts_within_its_scope(sqs, send, scope, kept):
    queue = sqs.create_queue(QueueName="jobs.fifo", Attributes=FIFO | {"DeduplicationScope": scope})["QueueUrl"]
    for body in "a1", "b1", "a2", "a1":
        send(queue, body, MessageGroupId=body[0], MessageDeduplicationId=body[1])
    assert sorted(bodies(receive(sqs, queue))) == kept


def test_a_dead_letter_keeps_its_time_and_its_count_of_receives(served, sqs, send):
    dead = sqs.create_queue(QueueName="dead")["QueueUrl"]
    policy = json.dumps({"deadLetterTargetArn": f"{ARN}dead", "maxReceiveCount": 2})
    queue = sqs.create_queue(QueueName="jobs", Attributes={"RedrivePolicy": policy, "VisibilityTimeout": "0"})
    now = served.node.replica.clock_ms
    send(queue["QueueUrl"], "a")
    served.later(5)
    assert [bodies(receive(sqs, queue["QueueUrl"])) for _ in range(3)] == [["a"], ["a"], []]
    expected = {"SentTimestamp": str(now), "ApproximateReceiveCount": "3", "DeadLetterQueueSourceArn": f"{ARN}jobs"}
    assert receive(sqs, dead, AttributeNames=list(expected))[0]["Attributes"] == expected
