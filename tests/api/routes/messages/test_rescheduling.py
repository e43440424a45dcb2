"""A delayed message gets another due time, and stays the same message."""

from typing import Any

import pytest

from raftq.queues import commands
from tests.api.conftest import Client
from tests.api.token_helpers import bearer

JOBS = "/v1/queues/jobs"


async def send(client: Client, **fields: Any) -> str:
    reply = await client("POST", f"{JOBS}/messages", {"body": 1, "delay_seconds": 60, **fields})
    return str(reply.json["messages"][0]["id"])


async def reschedule(client: Client, message_id: str, seconds: Any, headers: Any = None, **fields: Any) -> Any:
    body = {"delay_seconds": seconds, **fields}
    return await client("POST", f"{JOBS}/messages/{message_id}/reschedule", body, headers=headers or {})


async def read(client: Client, message_id: str) -> Any:
    return (await client("GET", f"{JOBS}/messages/{message_id}?wait=0")).json


async def settle(client: Client, action: str, queue: str = JOBS, **fields: Any) -> str:
    [leased] = (await client("POST", f"{queue}/lease", {})).json["messages"]
    await client("POST", f"{queue}/{action}", {"receipts": [leased["receipt"]], **fields})
    return str(leased["id"])


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
async def test_only_the_chosen_messages_of_an_enqueue_move(client: Client, partitions: int | None) -> None:
    await client("PUT", JOBS, {"partitions": partitions})
    sent = await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "delay_seconds": 60, "group": "b"}] * 3})
    later, earlier, unchanged = (message["id"] for message in sent.json["messages"])
    assert (await reschedule(client, earlier, 30)).json == {"due_ms": client.replica.clock_ms + 30_000}
    await reschedule(client, later, 90)

    for expected in earlier, unchanged, later:
        assert await client.lease() == []
        client.replica.later(31)
        assert await settle(client, "ack") == expected


async def test_a_retry_keeps_its_chain_batch_keys_and_failures(client: Client) -> None:
    await client("PUT", "/v1/batches/b", {})
    keys = {"dedup_id": "d", "replace_key": "r"}
    message_id = await send(client, delay_seconds=0, batch="b", then=[{"queue": "jobs", "body": "next"}], **keys)
    await settle(client, "nack", delay_seconds=60, reason="busy")
    before = await read(client, message_id)

    moved = (await reschedule(client, message_id, 600)).json
    assert await read(client, message_id) == before | moved
    for query in "dedup_id=d", "replace_key=r":
        assert (await client("GET", f"{JOBS}/jobs/lookup?{query}")).json["job"] == before | moved

    await reschedule(client, message_id, 0)
    assert await settle(client, "ack") == message_id
    assert [message["body"] for message in await client.lease()] == ["next"]
    assert (await client("GET", "/v1/batches/b")).json["acked"] == 1


async def test_a_rescheduled_retry_still_blocks_its_ordered_group(client: Client) -> None:
    await client("PUT", JOBS, {"max_leased_per_group": 1})
    ids = [await send(client, delay_seconds=0, group="ada") for _ in range(2)]
    await settle(client, "nack", delay_seconds=10)
    await reschedule(client, ids[0], 100)

    client.replica.later(60)
    assert await client.lease() == []
    client.replica.later(60)
    assert [await settle(client, "ack") for _ in ids] == ids


async def test_a_message_that_is_not_delayed_is_refused(client: Client) -> None:
    message_id = await send(client, delay_seconds=0)
    assert (await reschedule(client, message_id, 5)).json["reason"] == "ready"
    [leased] = await client.lease()
    assert (await reschedule(client, message_id, 5)).json["reason"] == "leased"
    await client("POST", f"{JOBS}/ack", {"receipts": [leased["receipt"]]})
    for unknown in message_id, "1-0-99", "7-0-1", "nonsense":
        assert (await reschedule(client, unknown, 5)).status == 404


async def test_a_wait_for_a_signal_is_refused_but_its_later_retry_is_not(client: Client) -> None:
    message_id = await send(client, wait_for="paid")
    assert (await reschedule(client, message_id, 5)).json["reason"] == "waits_for_signal"
    await client("POST", f"{JOBS}/signals", {"name": "paid"})
    await settle(client, "nack", delay_seconds=60)
    assert (await reschedule(client, message_id, 5)).status == 200


async def test_the_new_time_must_be_before_the_expiry(client: Client) -> None:
    message_id = await send(client, expires_seconds=100)
    before = await read(client, message_id)
    refused = (await reschedule(client, message_id, 100)).json
    assert refused["reason"] == "expires_first"
    assert "expires_seconds" in refused["detail"]
    assert await read(client, message_id) == before

    assert (await reschedule(client, message_id, 99)).status == 200
    client.replica.later(99)
    assert await settle(client, "ack") == message_id


async def test_retention_limits_a_retry_and_counts_from_the_end_of_the_first_delay(client: Client) -> None:
    await client("PUT", JOBS, {"retention_seconds": 100})
    message_id = await send(client)
    assert (await reschedule(client, message_id, 1000)).status == 200
    client.replica.later(1050)
    await settle(client, "nack", delay_seconds=10)

    assert "retention_seconds" in (await reschedule(client, message_id, 50)).json["detail"]
    assert (await reschedule(client, message_id, 49)).status == 200
    client.replica.apply(commands.RestartRetention())
    assert (await reschedule(client, message_id, 99)).status == 200


async def test_a_repeated_request_moves_nothing_again(client: Client) -> None:
    message_id = await send(client)
    first = (await reschedule(client, message_id, 100, request_id="r")).json
    second = (await reschedule(client, message_id, 200)).json
    assert (await reschedule(client, message_id, 100, request_id="r")).json == first
    assert (await read(client, message_id))["due_ms"] == second["due_ms"]
    assert (await reschedule(client, await send(client), 100, request_id="r")).json["reason"] == "request_id_reused"


async def test_the_original_id_reaches_a_redriven_message_with_the_scopes_on_its_new_queue(client: Client) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead", "result_seconds": 60})
    await client("PUT", other := "/v1/queues/other", {})
    message_id = await send(client, delay_seconds=0)
    await settle(client, "reject")
    [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
    await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]], "to": "other"})
    await settle(client, "nack", other, delay_seconds=60)

    client.node.tokens_required = True
    for grant in "produce:other", "cancel:other":
        assert (await reschedule(client, message_id, 0, bearer(client, "admin:jobs", grant))).status == 403
    first = await reschedule(client, message_id, 0, bearer(client, "admin:*"), request_id="r")

    client.node.tokens_required = False
    await settle(client, "ack", other)
    assert (await reschedule(client, message_id, 0, request_id="r")).json == first.json


@pytest.mark.parametrize(
    ("scopes", "status"),
    [("admin", 200), ("produce cancel", 200), ("produce consume", 200), ("produce read", 403), ("consume cancel", 403)],
)
async def test_the_token_needs_admin_or_the_scopes_to_cancel_and_enqueue(
    client: Client, scopes: str, status: int
) -> None:
    await client("PUT", JOBS, {"partitions": 2})
    message_id = await send(client)
    client.node.tokens_required = True
    headers = bearer(client, "admin:other", *(f"{scope}:jobs" for scope in scopes.split()))
    assert (await reschedule(client, message_id, 5, headers)).status == status


@pytest.mark.parametrize("seconds", [None, -1, "5", 367 * 86_400])
async def test_an_invalid_delay_is_refused(client: Client, seconds: Any) -> None:
    assert (await reschedule(client, await send(client), seconds)).json["field"] == "delay_seconds"
