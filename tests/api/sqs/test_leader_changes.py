"""AWS clients repeat a request only twice, within 0.15 seconds: an election lasts longer."""

from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from botocore.exceptions import ClientError

from raftq.api.request import leader_retries
from raftq.node.local.polling import wait_until
from raftq.queues import commands
from tests.api.sqs.conftest import Served


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 50.0)


def send_without_leader(served: Served, pool: ThreadPoolExecutor) -> Future[Any]:
    """Begin to send a message. Return when the node waits for a leader."""
    sqs = served.client()
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    served.do(lambda: served.node.follow(None))
    sending = pool.submit(sqs.send_message, QueueUrl=queue, MessageBody="hi")
    wait_until(lambda: served.node.api.shared.admission.long_polls.used == 1, 60, "it waits")
    return sending


def test_a_request_waits_for_the_next_leader(served: Served) -> None:
    with ThreadPoolExecutor() as pool:
        sending = send_without_leader(served, pool)
        served.do(served.node.lead)
        assert sending.result()["MessageId"]
    assert served.node.api.shared.admission.long_polls.used == served.node.api.shared.admission.requests.used == 0


def test_a_node_that_stops_answers_who_waits_for_a_leader(served: Served) -> None:
    with ThreadPoolExecutor() as pool:
        sending = send_without_leader(served, pool)
        served.node.stopping = True
        assert served.do(lambda: served.node.api.drain(60))
        with pytest.raises(ClientError, match="ServiceUnavailable"):
            sending.result()


def test_without_a_leader_a_client_hears_when_to_retry(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.0)
    served.do(lambda: served.node.follow(None))
    with pytest.raises(ClientError) as refused:
        served.client().create_queue(QueueName="jobs")
    answer = refused.value.response["ResponseMetadata"]
    assert (answer["HTTPStatusCode"], answer["HTTPHeaders"]["x-amz-retry-after"]) == (503, "1000")


def test_a_receive_counts_once_when_the_leader_changes_after_it(served: Served) -> None:
    """With a visibility of 0, a receive needs two commands."""
    sqs = served.client()
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="hi")
    for count in ("1", "2"):
        served.node.replica.untaken[commands.Nack] = 1
        [message] = sqs.receive_message(QueueUrl=queue, VisibilityTimeout=0, AttributeNames=["All"])["Messages"]
        assert message["Attributes"]["ApproximateReceiveCount"] == count


def test_received_messages_are_answered_although_the_leader_is_lost(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.0)
    sqs = served.client()
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="hi")
    served.node.replica.untaken[commands.Nack] = 2
    assert len(sqs.receive_message(QueueUrl=queue, VisibilityTimeout=0)["Messages"]) == 1
