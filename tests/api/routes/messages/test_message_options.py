"""`expires_seconds` and `dedup_until` of a message."""

from typing import Any

import pytest

from tests.api.conftest import Client

MESSAGES = "/v1/queues/jobs/messages"
SHORT = {"body": "short", "expires_seconds": 60}
LONG = {"body": "long", "expires_seconds": 600}


async def bodies(client: Client, queue: str = "jobs") -> list[Any]:
    return [one["body"] for one in (await client("GET", f"/v1/queues/{queue}/messages?limit=100")).json["messages"]]


async def test_each_message_of_a_request_has_its_own_end(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    assert (await client("POST", MESSAGES, {"messages": [SHORT, LONG, {"body": "kept"}, SHORT]})).status == 201
    assert (await client("POST", MESSAGES, SHORT)).status == 201
    client.replica.later(60)
    assert await bodies(client) == ["long", "kept"]
    assert await bodies(client, "dead") == ["short"] * 3
    client.replica.later(600)
    assert await bodies(client) == ["kept"]


async def test_partitions_transactions_streams_and_what_follows_take_it(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    operations = [{"enqueue": {"queue": "jobs", "messages": [SHORT, SHORT]}}]
    assert (await client("POST", "/v1/transactions", {"operations": operations})).status == 200
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        await stream.send_json({"op": "enqueue", "id": 1, "queue": "jobs"} | SHORT)
        assert "answer" in (await stream.receive_json())[0]
    assert (await client("GET", "/v1/queues/jobs/stats")).json["ready"] == 3
    client.replica.later(60)
    assert (await client("GET", "/v1/queues/jobs/stats")).json["ready"] == 0
    await client("POST", "/v1/queues/first/messages", {"body": 1, "then": [{"queue": "next"} | SHORT]})
    [message] = await client.lease("first")
    client.replica.later(20)
    await client("POST", "/v1/queues/first/ack", {"receipts": [message["receipt"]]})
    client.replica.later(59)
    assert await bodies(client, "next") == ["short"]
    client.replica.later(1)
    assert await bodies(client, "next") == []


@pytest.mark.parametrize("seconds", [0, -1, 3651 * 86_400, "soon"])
async def test_an_invalid_end_is_refused(client: Client, seconds: Any) -> None:
    reply = await client("POST", MESSAGES, {"body": 1, "expires_seconds": seconds})
    assert (reply.status, reply.json["field"]) == (422, "expires_seconds")


async def test_each_queue_of_a_topic_gets_the_options(client: Client) -> None:
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/jobs")
    await client("PUT", "/v1/topics/news/subscriptions/red", {"filter": {"color": ["red"]}})
    once = {"body": "once", "dedup_id": "a", "dedup_until": "done"}
    messages = [once, SHORT | {"priority": 5, "attributes": {"color": "red"}}, LONG, once]
    reply = await client("POST", "/v1/topics/news/messages", {"messages": messages})
    assert reply.json["messages"] == [
        {"queues": many, "duplicates": known} for many, known in [(1, 0), (2, 0), (1, 0), (0, 1)]
    ]
    assert (await bodies(client), await bodies(client, "red")) == (["short", "once", "long"], ["short"])
    client.replica.later(60)
    assert (await bodies(client), await bodies(client, "red")) == (["once", "long"], [])
    reply = await client("POST", "/v1/topics/news/messages", {"body": 1, "then": [{"queue": "next", "body": 2}]})
    assert (reply.status, reply.json["field"]) == (422, "then")


async def test_a_schedule_refuses_an_end(client: Client) -> None:
    schedule = {"queue": "jobs", "interval_seconds": 60, "message": SHORT}
    reply = await client("PUT", "/v1/schedules/often", schedule)
    assert (reply.status, reply.json["field"]) == (422, "message.expires_seconds")


async def test_runs_of_a_schedule_do_not_overlap(client: Client) -> None:
    schedule = {"queue": "jobs", "interval_seconds": 60, "message": {"body": "report", "dedup_until": "done"}}
    reply = await client("PUT", "/v1/schedules/often", schedule)
    assert (reply.status, reply.json["message"]["dedup_until"]) == (201, "done")
    client.replica.later(60)
    [leased] = await client.lease(lease_seconds=600)
    client.replica.later(60)
    assert await client.lease() == []
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [leased["receipt"]]})
    client.replica.later(60)
    [leased] = await client.lease()
    assert leased["attributes"]["tick"] == 3


async def enqueued(client: Client, *messages: dict[str, Any]) -> list[tuple[str, bool]]:
    reply = await client("POST", MESSAGES, {"messages": messages} if len(messages) > 1 else messages[0])
    assert reply.status == 201, reply
    return [(message["id"], message["duplicate"]) for message in reply.json["messages"]]


async def test_one_job_runs_at_a_time(client: Client) -> None:
    message = {"body": 1, "dedup_id": "refresh", "dedup_until": "done"}
    assert await enqueued(client, message, message, {"body": 2}) == [
        ("1-0-1", False),
        ("1-0-1", True),
        ("1-0-2", False),
    ]
    [leased, _] = await client.lease(max=2)
    assert await enqueued(client, message) == [("1-0-1", True)]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [leased["receipt"]]})
    assert await enqueued(client, message) == [("1-0-3", False)]


async def test_one_job_runs_and_one_waits(client: Client) -> None:
    message = {"body": 1, "dedup_id": "refresh", "dedup_until": "leased"}
    found = await enqueued(client, message)
    await client.lease()
    found += await enqueued(client, message) + await enqueued(client, message)
    assert found == [("1-0-1", False), ("1-0-2", False), ("1-0-2", True)]


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"dedup_until": "done"}, "dedup_until"),
        ({"dedup_until": "acked", "dedup_id": "a"}, "dedup_until"),
        ({"dedup_until": "done", "dedup_id": "a", "replace_key": "a"}, "dedup_until"),
        ({"dedup_id": "\uffff\ufdd0da"}, "dedup_id"),
    ],
)
async def test_an_id_without_a_meaning_is_refused(client: Client, given: dict[str, Any], field: str) -> None:
    reply = await client("POST", MESSAGES, {"body": 1} | given)
    assert (reply.status, reply.json["field"]) == (422, field)


async def test_what_follows_takes_no_id(client: Client) -> None:
    following = {"queue": "next", "body": 2, "dedup_until": "done"}
    reply = await client("POST", MESSAGES, {"body": 1, "then": [following]})
    assert (reply.status, reply.json["field"]) == (422, "then[0].dedup_until")
