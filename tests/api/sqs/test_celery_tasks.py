"""Celery's own transport for SQS drops a task whose retry is refused. So full dead letters must let it pass."""

import base64
import json

import pytest
from botocore.exceptions import ClientError

from raftq import Client


@pytest.fixture
def queue(served, sqs):
    with Client(served.url) as client:
        client.define_queue("jobs.dead", {"max_bytes": 1})
        client.queue("jobs").enqueue("failed")
        client.reject("jobs", [client.lease("jobs")[0].receipt])
    return sqs.get_queue_url(QueueName="jobs")["QueueUrl"]


def task(**headers):
    return json.dumps({"body": "", "headers": {"task": "job", "parent_id": None, "retries": 0} | headers})


@pytest.mark.sweep
@pytest.mark.parametrize("encode", [str, lambda text: base64.b64encode(text.encode()).decode()])
@pytest.mark.parametrize("headers", [{"retries": 1}, {"parent_id": "running"}])
def test_a_retry_and_a_next_step_pass(sqs, queue, headers, encode):
    sqs.send_message(QueueUrl=queue, MessageBody=encode(task(**headers)))
    assert len(sqs.receive_message(QueueUrl=queue)["Messages"]) == 1


@pytest.mark.parametrize("body", [task(), "no task", "größer", '{"headers": 1}', '{"a": ' + "[" * 5_000])
def test_any_other_message_is_refused(sqs, queue, body):
    with pytest.raises(ClientError, match=r"jobs\.dead"):
        sqs.send_message(QueueUrl=queue, MessageBody=body)
