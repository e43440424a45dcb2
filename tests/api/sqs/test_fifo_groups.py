"""Message groups of FIFO queues: as boto3 sees them, and next to consumers of raftq's own API."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftq.node.local.polling import wait_until
from tests.api.sqs.conftest import Served
from tests.api.sqs.sending_and_receiving_helpers import bodies, receive
from tests.cluster.client import ask


@pytest.fixture
def fifo(sqs: Any) -> str:
    given = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": "30"}
    queue = str(sqs.create_queue(QueueName="jobs.fifo", Attributes=given)["QueueUrl"])
    for body in ("a1", "a2", "a3"):
        sqs.send_message(QueueUrl=queue, MessageBody=body, MessageGroupId="a")
    return queue


def give_back(sqs: Any, queue: str, message: Any, seconds: int = 0) -> None:
    sqs.change_message_visibility(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds)


def test_a_message_that_is_given_back_returns_before_the_others(served: Served, sqs: Any, fifo: str) -> None:
    first, *_ = receive(sqs, fifo, MaxNumberOfMessages=2)
    assert receive(sqs, fifo) == []
    give_back(sqs, fifo, first)
    [again] = receive(sqs, fifo)
    assert (again["Body"], again["Attributes"]["ApproximateReceiveCount"]) == ("a1", "2")
    assert receive(sqs, fifo) == []
    served.later(31)
    assert bodies(receive(sqs, fifo)) == ["a1", "a2", "a3"]


@pytest.mark.sweep
@pytest.mark.parametrize("extended", [0, 1, 2])
def test_messages_before_an_invisible_one_are_received(served: Served, sqs: Any, fifo: str, extended: int) -> None:
    found = receive(sqs, fifo, VisibilityTimeout=1)
    give_back(sqs, fifo, found[extended], seconds=10)
    served.later(2)
    assert bodies(receive(sqs, fifo)) == ["a1", "a2", "a3"][:extended]


def test_a_paused_group_is_not_received(served: Served, sqs: Any, fifo: str) -> None:
    sqs.send_message(QueueUrl=fifo, MessageBody="b1", MessageGroupId="b")
    ask("POST", f"{served.url}/v1/queues/jobs.fifo/pause", {"group": "a", "seconds": 10})
    assert bodies(receive(sqs, fifo)) == ["b1"]
    served.later(11)
    assert bodies(receive(sqs, fifo)) == ["a1", "a2", "a3"]


def test_a_native_consumer_waits_for_the_whole_group(served: Served, sqs: Any, fifo: str) -> None:
    lease = f"{served.url}/v1/queues/jobs.fifo/lease"
    found = receive(sqs, fifo)
    give_back(sqs, fifo, found[0])
    assert ask("POST", lease, {}).json()["messages"] == []
    for message in found[1:]:
        give_back(sqs, fifo, message)
    [native] = ask("POST", lease, {}).json()["messages"]
    assert native["body"] == "a1"
    assert receive(sqs, fifo) == []


def test_a_waiting_receive_gets_a_message_as_soon_as_it_is_given_back(served: Served, sqs: Any, fifo: str) -> None:
    """Also behind a native consumer that waits longer and cannot take it."""
    lease = f"{served.url}/v1/queues/jobs.fifo/lease"
    first, *_ = receive(sqs, fifo)
    with ThreadPoolExecutor() as threads:
        native = threads.submit(ask, "POST", lease, {"wait_seconds": 20})
        waits(served, 1)
        waiting = threads.submit(receive, sqs, fifo, WaitTimeSeconds=20)
        waits(served, 2)
        give_back(sqs, fifo, first)
        assert bodies(waiting.result(15)) == ["a1"]
        assert not native.done()
        sqs.send_message(QueueUrl=fifo, MessageBody="b1", MessageGroupId="b")
        assert native.result(15).json()["messages"][0]["body"] == "b1"


def waits(served: Served, count: int) -> None:
    """Return when so many leases wait for a message."""
    waiting = served.node.api.shared.waiters.waiting
    wait_until(lambda: served.do(waiting) == count, 10, f"{count} leases to wait")


@pytest.mark.sweep
@pytest.mark.parametrize("is_fifo", [False, True])
def test_a_message_that_is_given_back_comes_after_others_that_wait(sqs: Any, is_fifo: bool) -> None:
    """In a FIFO queue, its group does."""
    given = {"FifoQueue": "true", "ContentBasedDeduplication": "true"} if is_fifo else {}
    queue = sqs.create_queue(QueueName="many" + ".fifo" * is_fifo, Attributes=given)["QueueUrl"]
    for body in ("bad", "1", "2", "3"):
        sqs.send_message(QueueUrl=queue, MessageBody=body, **({"MessageGroupId": body} if is_fifo else {}))
    seen = []
    for _ in range(5):
        [message] = receive(sqs, queue, MaxNumberOfMessages=1)
        seen.append(message["Body"])
        if message["Body"] == "bad":
            give_back(sqs, queue, message)
    assert seen == ["bad", "1", "2", "3", "bad"]


def test_message_groups_of_a_standard_queue_take_turns(sqs: Any) -> None:
    queue = sqs.create_queue(QueueName="tenants")["QueueUrl"]
    for body in ("a1", "a2", "a3", "b1"):
        sqs.send_message(QueueUrl=queue, MessageBody=body, MessageGroupId=body[0])
    assert bodies(receive(sqs, queue, MaxNumberOfMessages=3)) == ["a1", "b1", "a2"]
