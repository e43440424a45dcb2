"""Starting, listing and cancelling message move tasks."""

import json
from base64 import b64encode

import pytest

from tests.api.sqs.helpers import keys
from tests.api.sqs.sending_and_receiving_helpers import INVALID, bodies, error_of, invalid, receive, refused

DEAD, JOBS, MISSING = (f"arn:aws:sqs:eu-west-1:000000000000:{name}" for name in ("dead", "jobs", "missing"))
SLOWLY = {"SourceArn": DEAD, "DestinationArn": JOBS, "MaxNumberOfMessagesPerSecond": 1}


@pytest.fixture(autouse=True)
def dead(sqs):
    dead = sqs.create_queue(QueueName="dead")["QueueUrl"]
    policy = json.dumps({"deadLetterTargetArn": DEAD, "maxReceiveCount": 1})
    sqs.create_queue(QueueName="jobs", Attributes={"RedrivePolicy": policy})
    sqs.send_message_batch(QueueUrl=dead, Entries=[{"Id": body, "MessageBody": body} for body in "abc"])
    return dead


@pytest.mark.sweep
@pytest.mark.parametrize("release", ["current", "0.3"])
def test_a_cancelled_task_leaves_the_other_messages(served, sqs, dead, release):
    now = served.node.replica.clock_ms
    handle = sqs.start_message_move_task(**SLOWLY)["TaskHandle"]
    served.later(0)
    counts = {"ApproximateNumberOfMessagesMoved": 1, "ApproximateNumberOfMessagesToMove": 3}
    task = SLOWLY | counts | {"StartedTimestamp": now}
    [running] = sqs.list_message_move_tasks(SourceArn=DEAD)["Results"]
    assert running == task | {"Status": "RUNNING", "TaskHandle": handle}
    if release == "0.3":
        handle = b64encode(json.dumps({"taskId": str(now), "sourceArn": DEAD}).encode()).decode()
    assert sqs.cancel_message_move_task(TaskHandle=handle)["ApproximateNumberOfMessagesMoved"] == 1
    served.later(5)
    assert sqs.list_message_move_tasks(SourceArn=DEAD)["Results"] == [task | {"Status": "CANCELLED"}]
    assert bodies(receive(sqs, dead)) == ["b", "c"]
    assert error_of(sqs.cancel_message_move_task, TaskHandle=handle)[1] == "Only active tasks can be cancelled."


def test_the_handle_of_an_earlier_task_does_not_cancel_the_next(served, sqs):
    handle = sqs.start_message_move_task(**SLOWLY)["TaskHandle"]
    sqs.cancel_message_move_task(TaskHandle=handle)
    served.later(1)
    sqs.start_message_move_task(**SLOWLY)
    expected = "ResourceNotFoundException", "Task does not exist."
    assert error_of(sqs.cancel_message_move_task, TaskHandle=handle) == expected


def test_a_refusal_names_its_parameter(sqs):
    def start(**fields):
        return error_of(sqs.start_message_move_task, **SLOWLY | fields)

    for rate in 0, 501:
        expected = invalid("MaxNumberOfMessagesPerSecond", rate, "Must be between 1 and 500, if provided.")
        assert start(MaxNumberOfMessagesPerSecond=rate) == expected
    for name in "SourceArn", "DestinationArn":
        text = f"The resource that you specified for the {name} parameter doesn't exist."
        assert start(**{name: MISSING}) == ("ResourceNotFoundException", text)
        assert name in start(**{name: "jobs"})[1].split()
    assert start(SourceArn=JOBS) == (INVALID, "Source queue must be configured as a Dead Letter Queue.")
    sqs.start_message_move_task(**SLOWLY | {"MaxNumberOfMessagesPerSecond": 500})
    assert start() == (
        INVALID,
        "There is already a task running. Only one active task is allowed for a source queue arn at a given time.",
    )
    expected = invalid("MaxResults", 0, "Must be between 1 and 10, if provided.")
    assert error_of(sqs.list_message_move_tasks, SourceArn=DEAD, MaxResults=0) == expected
    expected = INVALID, "Value for parameter TaskHandle is invalid."
    assert error_of(sqs.cancel_message_move_task, TaskHandle="any") == expected


@pytest.mark.sweep
def test_a_task_needs_admin_for_its_source_and_produce_for_its_destination(served):
    served.node.tokens_required = True
    allowed, consumer, admin, stranger = (
        served.client(keys=keys(served, *grants.split()))
        for grants in ("admin:dead produce:jobs", "consume:dead produce:jobs", "admin:dead consume:jobs", "admin:jobs")
    )
    for client in consumer, admin, stranger:
        assert refused(client.start_message_move_task, **SLOWLY) == "AccessDenied"
    handle = allowed.start_message_move_task(**SLOWLY)["TaskHandle"]
    assert refused(stranger.list_message_move_tasks, SourceArn=DEAD) == "AccessDenied"
    assert refused(consumer.cancel_message_move_task, TaskHandle=handle) == "AccessDenied"
    admin.cancel_message_move_task(TaskHandle=handle)
    assert consumer.list_message_move_tasks(SourceArn=DEAD)["Results"][0]["Status"] == "CANCELLED"
