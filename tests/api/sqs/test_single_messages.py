"""A call affects only the messages that it names, although the messages of one receive share a lease."""

import pytest

from tests.api.sqs.helpers import call

QUEUES = pytest.mark.parametrize("name", ["jobs", "jobs.fifo"])


async def send(client, name, bodies):
    is_fifo = name.endswith(".fifo")
    await call(client, "CreateQueue", name, QueueName=name, Attributes={"FifoQueue": "true"} if is_fifo else {})
    for body in bodies:
        group = {"MessageGroupId": body, "MessageDeduplicationId": body} if is_fifo else {}
        await call(client, "SendMessage", name, MessageBody=body, **group)


async def handles(client, name, seconds=9000, count=10, **fields):
    reply = await call(client, "ReceiveMessage", name, VisibilityTimeout=seconds, MaxNumberOfMessages=count, **fields)
    assert reply.status == 200
    return {each["Body"]: each["ReceiptHandle"] for each in reply.json.get("Messages", [])}


@QUEUES
async def test_each_message_returns_after_its_own_visibility_timeout(client, name):
    await send(client, name, "abcde")
    held = await handles(client, name, 200)
    entries = [
        {"Id": body, "ReceiptHandle": held[body], "VisibilityTimeout": seconds}
        for body, seconds in {"a": 0, "c": 400, "e": -1}.items()
    ]
    reply = (await call(client, "ChangeMessageVisibilityBatch", name, Entries=entries)).json
    assert [[each["Id"] for each in reply[kind]] for kind in ("Successful", "Failed")] == [["a", "c"], ["e"]]
    await call(client, "ChangeMessageVisibility", name, ReceiptHandle=held["d"], VisibilityTimeout=600)
    await call(client, "DeleteMessage", name, ReceiptHandle=held["e"])
    for body in "abcd":
        assert list(await handles(client, name)) == [body]
        client.replica.later(210)


@pytest.mark.sweep
@QUEUES
@pytest.mark.parametrize(("seconds", "status"), [(-1, 400), (0, 200), (43_200, 200), (43_201, 400)])
async def test_a_visibility_timeout_is_at_most_twelve_hours(client, name, seconds, status):
    await send(client, name, "a")
    assert (await call(client, "ReceiveMessage", name, VisibilityTimeout=seconds)).status == status


@pytest.mark.sweep
@pytest.mark.parametrize("position", [0, 119, 120, 121, 127])
async def test_each_character_of_a_long_attempt_id_distinguishes_receives(client, position):
    await send(client, "jobs.fifo", "ab")
    first, second = "x" * 128, ("x" * position + "y").ljust(128, "x")
    for attempt, body in (first, "a"), (second, "b"), (first, "a"):
        assert list(await handles(client, "jobs.fifo", count=1, ReceiveRequestAttemptId=attempt)) == [body]
