"""A retry of a deletion leaves alone what was created after its first attempt had taken effect."""

import re
from urllib.parse import urlencode

import pytest

from raftq import AsyncClient
from raftq.replication.replica import OutcomeUnknown
from tests.api.sqs.helpers import FORM, call

SCHEDULE = {"queue": "jobs", "interval_seconds": 3600, "message": {"body": 1}}
CALLS = {
    "queue": lambda client: client.delete_queue("jobs"),
    "partitioned queue": lambda client: client.delete_queue("wide"),
    "topic": lambda client: client.delete_topic("news"),
    "subscription": lambda client: client.unsubscribe("news", "jobs"),
    "schedule": lambda client: client.delete_schedule("hourly"),
    "redrive": lambda client: client.cancel_redrive("jobs"),
    "purge": lambda client: client.purge_queue("jobs"),
}


async def create_all(client):
    await client("PUT", "/v1/queues/wide", {"partitions": 2})
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/jobs")
    await client("PUT", "/v1/schedules/hourly", SCHEDULE)
    await client.enqueue(1, 2)
    await client("PUT", "/v1/queues/other")
    await client("POST", "/v1/queues/jobs/redrive", {"to": "other", "messages_per_second": 1})


def state_of(client):
    view, jobs = client.replica.stale(), "default/jobs"
    return {
        "queue": view.settings(jobs) and view.message_count(jobs),
        "partitioned queue": view.partitions("default/wide"),
        "topic": view.topic("default/news") is not None,
        "subscription": view.subscription("default/news", jobs) is not None,
        "schedule": view.schedule("default/hourly") is not None,
        "redrive": view.settings(jobs) and view.redrive(jobs) and view.redrive(jobs).state,
    }


@pytest.mark.sweep
@pytest.mark.parametrize("name", CALLS)
async def test_a_retry_of_the_client_leaves_a_namesake_alone(client, monkeypatch, name):
    await create_all(client)
    propose, created = client.replica.propose, []

    async def lose_first_outcome(*arguments):
        monkeypatch.setattr(client.replica, "propose", propose)
        await propose(*arguments)
        await client("DELETE", "/v1/queues/jobs")
        await create_all(client)
        created.append(state_of(client))
        raise OutcomeUnknown

    monkeypatch.setattr(client.replica, "propose", lose_first_outcome)
    monkeypatch.setattr("raftq.client.connection.request_retries.random.uniform", lambda *_: 0.0)
    async with AsyncClient(client.node.url) as caller:
        await CALLS[name](caller)
        assert state_of(client) == created[0]
        await CALLS[name](caller)
        assert state_of(client) != created[0]


@pytest.mark.parametrize("action", ["DeleteQueue", "PurgeQueue"])
async def test_a_retry_of_an_sdk_leaves_the_next_queue_alone(client, action):
    await client.enqueue(1)
    assert (await call(client, action, "jobs", "call", 1)).status == 200
    await client("DELETE", "/v1/queues/jobs")
    await client.enqueue(2)
    assert (await call(client, action, "jobs", "call", 2)).status == 200
    assert state_of(client)["queue"] == 1
    await call(client, action, "jobs", "next call", 1)
    assert not state_of(client)["queue"]


@pytest.mark.parametrize("action", ["DeleteTopic", "Unsubscribe"])
async def test_a_retry_of_an_sdk_leaves_the_next_topic_and_subscription_alone(client, action):
    async def sns(attempt=1, **fields):
        form = urlencode({"Version": "2010-03-31", "TopicArn": "arn:aws:sns:us-east-1:000000000000:news", **fields})
        headers = FORM | {"amz-sdk-invocation-id": fields["Action"], "amz-sdk-request": f"attempt={attempt}"}
        reply = await client("POST", "/", data=form.encode(), headers=headers)
        assert reply.status == 200, reply
        return reply.data.decode()

    await create_all(client)
    [arn] = re.findall("<SubscriptionArn>(.*?)<", await sns(Action="ListSubscriptionsByTopic"))
    await sns(Action=action, SubscriptionArn=arn)
    assert not state_of(client)["subscription"]
    await create_all(client)
    await sns(2, Action=action, SubscriptionArn=arn)
    assert state_of(client)["subscription"]


async def test_a_request_id_applies_to_one_name(client):
    for queue in "a", "b":
        await client.enqueue(1, queue=queue)
        await client("DELETE", f"/v1/queues/{queue}", headers={"Rq-Request-Id": "same"})
        assert client.replica.stale().settings(f"default/{queue}") is None


@pytest.mark.parametrize("first_outcome", [None, OutcomeUnknown()])
async def test_a_retried_deletion_appears_once_in_the_activity(client, first_outcome):
    await client.enqueue(1)
    for client.replica.unsure in first_outcome, None, None:
        await client("DELETE", "/v1/queues/jobs", headers={"Rq-Request-Id": "same"})
    assert (await client("GET", "/v1/activity")).data.count(b'"deleted"') == 1
