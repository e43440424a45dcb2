"""Forked processes of an SDK send the same invocation ids. Their calls are not retries of each other."""

import asyncio
import re
from collections import Counter
from random import Random
from urllib.parse import urlencode

import pytest

from raftq.api.sqs.aws_identifiers import seeded_uuid
from raftq.queues import versions
from raftq.replication.commands import SetVersion
from tests.api.sqs.helpers import call, fill, receive, request

BEFORE = pytest.mark.machine_version(versions.SDK_REQUESTS - 1)


@pytest.fixture(autouse=True)
async def queue(client):
    await call(client, "CreateQueue", "jobs", QueueName="jobs")


async def send(client, body, attempt, invocation="1"):
    return await call(client, "SendMessage", "jobs", invocation, attempt, MessageBody=body)


async def stored(client):
    bodies = []
    while messages := await receive(client, "jobs"):
        bodies.append(messages[0]["Body"])
    return bodies


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_each_confirmed_send_of_forked_processes_is_stored(client, seed):
    """Requests and responses get lost, and lost requests arrive at the end."""
    rng, confirmed, late = Random(seed), [], []

    async def process(name):
        for invocation in "123":
            for attempt in range(1, 100):
                arguments = f"{name} {invocation}", attempt, invocation
                if rng.random() < 0.2:
                    late.append(arguments)
                elif (await send(client, *arguments)).status == 200 and rng.random() < 0.7:
                    confirmed.append(arguments[0])
                    break

    await asyncio.gather(*map(process, range(4)))
    for arguments in late:
        assert (await send(client, *arguments)).status == 503
    assert len(confirmed) == 12
    assert Counter(await stored(client)) == Counter(confirmed)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("attempts", "statuses", "count"),
    [
        ([1, 2, 3], [200, 200, 200], 1),
        ([2, 1], [200, 503], 1),
        ([1, 1], [200, 200], 2),
        ([None, None], [200, 200], 1),
        ([1, 2, 1, 2], [200, 200, 503, 200], 2),  # the retry of one process revokes the first attempt of the next
        ([2, 2], [200, 200], 2),  # both first attempts were lost
    ],
)
async def test_the_attempt_numbers_tell_equal_sends_apart(client, attempts, statuses, count):
    assert [(await send(client, "a", attempt)).status for attempt in attempts] == statuses
    assert await stored(client) == ["a"] * count


async def test_a_first_attempt_stores_its_own_reply(client):
    other, first, retry = [(await send(client, "a", attempt)).json["MessageId"] for attempt in (1, 1, 2)]
    assert other != first == retry


async def test_forked_consumers_get_different_messages(client):
    for body in "abc":
        await send(client, body, None)
    assert [(await receive(client, "jobs", "1", attempt))[0]["Body"] for attempt in (1, 1, 2, 2)] == list("abbc")


async def test_the_purge_of_a_forked_process_takes_effect(client):
    for _ in range(2):
        await send(client, "a", 1)
        assert (await call(client, "PurgeQueue", "jobs", "2", 1)).status == 200
        client.replica.later(61)
    assert await stored(client) == []


async def test_the_whole_receive_request_attempt_id_counts(client):
    await fill(client, "jobs.fifo")
    found = [
        await call(client, "ReceiveMessage", "jobs.fifo", ReceiveRequestAttemptId="x" * 127 + end) for end in "aba"
    ]
    assert ["Messages" in each.json for each in found] == [True, False, True]


async def test_a_revoked_attempt_gets_advice_that_an_sdk_can_follow(client):
    await send(client, "a", 2)
    assert (await send(client, "a", 1)).json["message"].endswith("send the request again.")


@pytest.mark.parametrize(
    ("version", "attempts", "last"),
    [(168, "01", 200), (168, "10", 503), (200, "01", 200), (200, "10", 200), (200, "20", 503)],
)
async def test_the_retry_of_an_sdk_that_counts_from_zero_is_stored_once(client, version, attempts, last):
    for attempt in attempts:
        body, headers = request("SendMessage", "jobs", "1", attempt, MessageBody="a")
        response = await client("POST", "/", body, headers=headers | {"User-Agent": f"aws-sdk-ruby3/3.{version}.4"})
    assert (response.status, await stored(client)) == (last, ["a"])


@BEFORE
async def test_calls_that_began_before_the_upgrade_are_retried_after_it(client):
    sent, [held] = await send(client, "a", 1), await receive(client, "jobs", "2", 1)
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    await send(client, "of a fork", 1)
    assert (await send(client, "a", 2)).json == sent.json
    assert await receive(client, "jobs", "2", 2) == [held]
    assert await stored(client) == ["of a fork"]


@BEFORE
async def test_an_older_reply_for_another_number_of_messages_is_ignored(client):
    await send(client, "a", 1)
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    entries = [{"Id": body, "MessageBody": body} for body in "bc"]
    assert (await call(client, "SendMessageBatch", "jobs", "1", 2, Entries=entries)).status == 200
    assert await stored(client) == list("abc")


@BEFORE
async def test_a_publish_keeps_its_message_id_only_in_retries(client):
    async def sns(action, tag, attempt=1, **fields):
        headers = {"Content-Type": "application/x-www-form-urlencoded", "amz-sdk-invocation-id": action}
        form = urlencode({"Action": action, "Version": "2010-03-31"} | fields).encode()
        response = await client("POST", "/", data=form, headers=headers | {"amz-sdk-request": f"attempt={attempt}"})
        return re.search(f"<{tag}>(.*?)<", response.data.decode())[1]

    topic = await sns("CreateTopic", "TopicArn", Name="news")
    await sns(
        "Subscribe",
        "SubscriptionArn",
        TopicArn=topic,
        Protocol="sqs",
        Endpoint="arn:aws:sqs:us-east-1:000000000000:jobs",
    )
    await sns("Publish", "MessageId", TopicArn=topic, Message="a")
    first = seeded_uuid("sqs Publish 0")  # the old release derived the id from the invocation id alone
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    others = [await sns("Publish", "MessageId", TopicArn=topic, Message=text) for text in "bc"]
    assert await sns("Publish", "MessageId", 2, TopicArn=topic, Message="a") == first
    assert len({first, *others}) == len(await stored(client)) == 3


async def test_a_number_beyond_64_bits_is_the_senders_fault(client):
    assert (await call(client, "SendMessage", "jobs", "1", 1, MessageBody="a", DelaySeconds=10**20)).status == 400
