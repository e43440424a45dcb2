"""Causes that appear only after months: tokens that expire, and messages that a long shutdown has made too old."""

import pytest

from raftq.queues.commands import Expire, RestartRetention
from tests.api.diagnosis.old_clusters_helpers import causes
from tests.api.token_helpers import ALL, bearer, guarded

DAY = 86_400


async def test_a_token_is_reported_while_it_is_in_use_and_expires_soon(serve):
    client = await guarded(serve)
    admin = bearer(client, *ALL, namespace="*")
    wanted = {"name": "shop", "grants": [{"scope": "produce", "names": "*"}], "expires_seconds": 90 * DAY}
    token = (await client("POST", "/v1/tokens", wanted, headers=admin)).json
    as_shop = {"Authorization": f"Bearer {token['token']}"}

    async def levels(days, *, is_used=True):
        client.replica.later(days * DAY)
        if is_used:
            await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=as_shop)
        found = await causes(client, "expiring-token", headers=admin)
        assert all(token["id"] in cause["help"] and "shop" not in cause["text"] for cause in found)
        return [cause["level"] for cause in found]

    assert await levels(70) == []
    assert await levels(10) == ["look"]
    assert await levels(2, is_used=False) == []
    assert await levels(10) == ["stuck"]
    await client("DELETE", f"/v1/tokens/{token['id']}", headers=admin)
    assert await levels(0) == []


@pytest.mark.parametrize(
    ("settings", "advice"),
    [({}, "raftq archive replay jobs --outcome expired --since 20"), ({"dead_letter_queue": "dead"}, "redrive dead")],
)
async def test_messages_that_a_shutdown_made_too_old_are_reported_for_a_day(client, settings, advice):
    await client("PUT", "/v1/queues/jobs", {"retention_seconds": DAY} | settings)
    await client.enqueue(1, 2, 3)
    client.replica.clock_ms += 2 * DAY * 1000
    for _ in range(3):
        client.replica.apply(Expire(1))
    for path in ("/v1/causes", "/v1/queues/jobs/causes"):
        [cause] = await causes(client, "discarded-messages", path)
        assert ("3 messages" in cause["text"], advice in cause["help"]) == (True, True), cause
    client.replica.later(DAY)
    assert await causes(client, "discarded-messages") == []


async def test_delayed_messages_that_a_shutdown_made_too_old_are_reported(client):
    await client("PUT", "/v1/queues/jobs", {"retention_seconds": DAY})
    await client("POST", "/v1/queues/jobs/messages", {"body": 1, "delay_seconds": 60})
    client.replica.clock_ms += 2 * DAY * 1000
    assert client.replica.apply(Expire()).reply.delays == 1
    client.replica.clock_ms += 1
    assert client.replica.apply(Expire()).reply.dead == 1
    [cause] = await causes(client, "discarded-messages")
    assert "1 message" in cause["text"]


async def test_a_restarted_retention_keeps_old_messages_for_one_more_period_and_a_timely_discard_is_no_cause(client):
    await client("PUT", "/v1/queues/jobs", {"retention_seconds": DAY})
    await client.enqueue(1)
    client.replica.clock_ms += 5 * DAY * 1000
    client.replica.apply(RestartRetention())
    end_ms = client.replica.clock_ms + DAY * 1000
    assert client.replica.apply(Expire()).reply.dead == 0
    assert (await client("GET", "/v1/queues/jobs/messages")).json["messages"][0]["expires_at_ms"] == end_ms
    client.replica.clock_ms = end_ms
    assert client.replica.apply(Expire()).reply.dead == 1
    assert await causes(client, "discarded-messages") == []


async def test_a_jump_of_the_clocks_is_shown_until_it_is_accepted(client):
    client.replica.clock_jump_ms = 9 * DAY * 1000
    assert (await client("GET", "/v1/cluster")).json["clock_jump_seconds"] == 9 * DAY
    for moved_seconds in (9 * DAY, 0):
        assert (await client("POST", "/v1/cluster/accept-clocks")).json == {"moved_seconds": moved_seconds}
