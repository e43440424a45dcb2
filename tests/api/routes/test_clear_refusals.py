"""A response says what has happened, and its advice can be followed."""

import pytest


@pytest.mark.parametrize("target", ["queue", "topic"])
async def test_a_manual_run_that_is_a_duplicate_says_that_nothing_was_sent(client, target):
    await client("PUT", "/v1/topics/jobs")
    await client("PUT", "/v1/topics/jobs/subscriptions/jobs")
    schedule = {"cron": "@yearly", target: "jobs", "message": {"body": 1, "dedup_until": "done"}}
    await client("PUT", "/v1/schedules/nightly", schedule)
    runs = [(await client("POST", "/v1/schedules/nightly/run", {})).json for _ in range(2)]
    assert [(run["queues"], run["duplicate"]) for run in runs] == [(1, False), (0, True)]


async def test_a_large_publish_gets_advice_for_a_single_message(client):
    await client("PUT", "/v1/topics/events")
    for number in range(17):
        await client("PUT", f"/v1/topics/events/subscriptions/q{number}", {"filter": {"kind": [number]}})
    reply = await client("POST", "/v1/topics/events/messages", {"body": "x" * 1_000_000, "attributes": {"kind": 1}})
    assert reply.status == 413
    assert "For a single message, send a reference" in reply.json["detail"]


async def test_a_list_that_is_too_long_names_its_limit(client):
    signals = [{"name": "a", "value_json": "1", "expires_at_ms": 1}] * 1001
    reply = await client("POST", "/v1/queues/jobs/signals/copies", {"signals": signals})
    assert reply.json["detail"].startswith("signals: give a list of 1 to ")


async def test_a_transaction_with_large_follow_ups_is_not_told_to_lease_again(client):
    message = {"body": 1, "then": [{"queue": "later", "body": "x" * 20_000}]}
    reply = await client(
        "POST", "/v1/transactions", {"operations": [{"enqueue": {"queue": "a", "messages": [message]}}]}
    )
    assert (reply.status, reply.json["operations"][0]["type"]) == (409, "too-large")
    assert "lease again" not in reply.json["detail"]
