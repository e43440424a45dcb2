"""An attempt that an SDK has given up never undoes its retry, or the calls that follow it."""

import asyncio

import pytest

from raftq.queues import commands
from tests.api.conftest import Client
from tests.api.routes.messages.helpers import Raw
from tests.api.sqs.helpers import call, fill, receive, request
from tests.support.waiting import until

QUEUES = pytest.mark.parametrize("name", ["jobs", "jobs.fifo"])


def hold_back(client, monkeypatch, kind):
    """Delay the next command of this kind, as a frozen node does, until the returned future gets a result."""
    propose, held = client.replica.propose, asyncio.get_running_loop().create_future()

    async def later(*arguments):
        await held
        return await propose(*arguments)

    def intercept(command, *arguments):
        if not isinstance(getattr(command, "command", command), kind):
            return propose(command, *arguments)
        monkeypatch.setattr(client.replica, "propose", propose)
        return asyncio.ensure_future(later(command, *arguments))

    monkeypatch.setattr(client.replica, "propose", intercept)
    return held, lambda: client.replica.propose == propose


async def abandon_receive(client, monkeypatch, name):
    """Send a receive, and disconnect before its lease is applied. Return the future that lets it continue."""
    held, is_held = hold_back(client, monkeypatch, commands.Lease)
    body, headers = request("ReceiveMessage", name, "1", VisibilityTimeout=60)
    raw = Raw(client)
    await raw.send("/", body, "\r\n".join(map(": ".join, headers.items())))
    await until(is_held)
    await raw.vanish()
    return held


async def finish(client, held):
    applied = len(client.replica.applied)
    held.set_result(None)
    await until(lambda: len(client.replica.applied) > applied and not client.node.api.shared.counters.in_flight)


@QUEUES
async def test_the_messages_of_a_receive_that_is_never_retried_are_released(client: Client, monkeypatch, name):
    await fill(client, name)
    await finish(client, await abandon_receive(client, monkeypatch, name))
    assert len(await receive(client, name)) == 1


@QUEUES
async def test_a_late_receive_does_not_release_the_messages_of_its_retry(client: Client, monkeypatch, name):
    await fill(client, name)
    late = await abandon_receive(client, monkeypatch, name)
    assert len(await receive(client, name, "1")) == 1
    await finish(client, late)
    assert await receive(client, name) == []


@pytest.mark.sweep
@QUEUES
@pytest.mark.parametrize("is_release_first", [False, True])
async def test_a_release_that_races_with_the_retry_leaves_one_holder(client, monkeypatch, name, is_release_first):
    await fill(client, name)
    late = await abandon_receive(client, monkeypatch, name)
    release, is_held = hold_back(client, monkeypatch, commands.Release)
    await finish(client, late)
    await until(is_held)
    claim, is_held = hold_back(client, monkeypatch, commands.CheckAttempts)
    retry = asyncio.create_task(receive(client, name, "1"))
    await until(is_held)
    if is_release_first:
        release.set_result(None)
        await until(lambda: isinstance(client.replica.applied[-1], commands.Release))
    claim.set_result(None)
    assert len(await retry) == 1
    if not is_release_first:
        await finish(client, release)
    assert await receive(client, name) == []


@pytest.mark.parametrize("action", ["ReceiveMessage", "ChangeMessageVisibility"])
async def test_a_late_attempt_does_not_shorten_an_extended_visibility_timeout(client: Client, action):
    """Behind a proxy, the node does not see that the SDK has disconnected."""
    await fill(client, "jobs")
    [message] = await receive(client, "jobs", "ReceiveMessage", 2)
    handle = {"ReceiptHandle": message["ReceiptHandle"]}
    await call(client, "ChangeMessageVisibility", "jobs", "ChangeMessageVisibility", 2, VisibilityTimeout=60, **handle)
    await call(client, "ChangeMessageVisibility", "jobs", "later", 1, VisibilityTimeout=3600, **handle)
    assert (await call(client, action, "jobs", action, 1, VisibilityTimeout=60, **handle)).status == 503
    client.replica.later(120)
    assert await receive(client, "jobs") == []


@pytest.mark.parametrize("action", ["DeleteQueue", "PurgeQueue"])
@pytest.mark.parametrize("exists", [True, False])
async def test_a_late_attempt_does_not_remove_messages_that_were_sent_after_its_retry(client: Client, action, exists):
    if exists:
        await fill(client, "jobs")
    assert (await call(client, action, "jobs", "1", 2)).status == (200 if exists else 400)
    client.replica.later(120)
    await fill(client, "jobs")
    assert (await call(client, action, "jobs", "1", 1)).status == 503
    assert len(await receive(client, "jobs")) == 1


async def test_a_late_send_does_not_reach_a_queue_that_was_created_again(client: Client):
    await call(client, "CreateQueue", "jobs", QueueName="jobs")
    assert (await call(client, "SendMessage", "jobs", "1", 2, MessageBody="a")).status == 200
    await call(client, "DeleteQueue", "jobs")
    client.replica.later(120)
    assert (await call(client, "CreateQueue", "jobs", QueueName="jobs")).status == 200
    assert (await call(client, "SendMessage", "jobs", "1", 1, MessageBody="a")).status == 503
    assert await receive(client, "jobs") == []


async def test_attempts_stay_valid_after_many_revocations(client: Client, monkeypatch):
    monkeypatch.setattr("raftq.queues.features.attempts.EPOCH_REVOCATIONS_MAX", 1)
    await fill(client, "jobs")
    for number in range(5):
        client.replica.apply(commands.CheckAttempts([commands.Attempt(number, number, 1)]))
    assert len(await receive(client, "jobs", "1", 1)) == 1
