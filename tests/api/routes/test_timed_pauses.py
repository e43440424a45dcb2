"""Pauses with an end over HTTP: who may make them, and how the API describes them."""

from typing import Any

import pytest

from raftq import AsyncClient, Release
from tests.api.conftest import Client
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"


@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_an_operator_pauses_a_queue_for_a_time(client: Client, settings: dict[str, Any]) -> None:
    await client("PUT", QUEUE, settings)
    await client("POST", f"{QUEUE}/messages", {"body": 1})
    pause = (await client("POST", f"{QUEUE}/pause", {"seconds": 7_200})).json["pause"]
    assert (pause["source"], pause["by"], pause["until_ms"] - pause["since_ms"]) == ("operator", "127.0.0.1", 7_200_000)
    assert (await client("PUT", QUEUE, settings | {"max_failures": 5})).json["pause"] == pause
    assert all(queue["pause"] == pause for queue in (await client("GET", "/v1/queues")).json["queues"])
    assert (await client("POST", f"{QUEUE}/lease", {})).json["messages"] == []
    client.replica.later(7_200)
    assert len((await client("POST", f"{QUEUE}/lease", {})).json["messages"]) == 1
    assert "pause" not in (await client("GET", QUEUE)).json


@pytest.mark.parametrize("seconds", [0, -1, "30m", 1e12])
async def test_an_invalid_length_pauses_nothing(client: Client, seconds: Any) -> None:
    await client("PUT", QUEUE)
    assert (await client("POST", f"{QUEUE}/pause", {"seconds": seconds})).status == 422
    assert not (await client("GET", QUEUE)).json["paused"]


async def test_a_consumer_pauses_only_through_a_release_and_only_readers_see_its_name(client: Client) -> None:
    await client("POST", f"{QUEUE}/messages", {"body": 1})
    client.node.tokens_required = True
    consumer = bearer(client, "consume:jobs") | {"Raftq-Worker": "crm-1"}
    assert (await client("POST", f"{QUEUE}/pause", {"seconds": 60}, headers=consumer)).status == 403
    [message] = (await client("POST", f"{QUEUE}/lease", {}, headers=consumer)).json["messages"]
    await client("POST", f"{QUEUE}/release", {"receipts": [message["receipt"]], "pause_seconds": 60}, headers=consumer)
    for scope, by in (("read", "crm-1"), ("produce", None)):
        pause = (await client("GET", QUEUE, headers=bearer(client, f"{scope}:jobs"))).json["pause"]
        assert (pause["source"], pause["by"]) == ("worker", by)


async def test_a_timed_pause_is_not_reported_like_a_forgotten_one(client: Client) -> None:
    await client("POST", f"{QUEUE}/messages", {"body": 1})
    [message] = (await client("POST", f"{QUEUE}/lease", {}, headers={"Raftq-Worker": "crm-1"})).json["messages"]
    await client("POST", f"{QUEUE}/release", {"receipts": [message["receipt"]], "pause_seconds": 600})
    [cause] = (await client("GET", f"{QUEUE}/causes")).json["causes"]
    assert (cause["type"], cause["level"], cause["worker"]) == ("timed-pause", "look", "crm-1")
    assert cause["text"].startswith("The worker `crm-1` has paused `jobs` until ")
    await client("POST", f"{QUEUE}/pause", {})
    [cause] = (await client("GET", f"{QUEUE}/causes")).json["causes"]
    assert (cause["type"], cause["text"].endswith("The operator `127.0.0.1` paused it.")) == ("paused", True)


async def all_causes(client: Client, **options: Any) -> list[Any]:
    client.node.forget_causes()
    return list((await client("GET", "/v1/causes", **options)).json["causes"])


async def test_the_cause_of_a_timed_pause_counts_down(client: Client) -> None:
    await client.enqueue("call")
    await client("POST", f"{QUEUE}/pause", {"seconds": 600})
    for left in ("10 min", "9 min"):
        [cause] = await all_causes(client)
        assert f"for another {left}." in cause["text"]
        client.replica.later(60)


async def test_the_causes_of_all_partitions_show_that_a_worker_has_made_the_pause_longer(client: Client) -> None:
    await client("PUT", QUEUE, {"partitions": 2})
    await client.enqueue("a", "b")
    await client.enqueue("c")
    for message, minutes in zip(await client.lease(max=2), (1, 30), strict=True):
        await client("POST", f"{QUEUE}/release", {"receipts": [message["receipt"]], "pause_seconds": 60 * minutes})
        assert [f"for another {minutes} min." in cause["text"] for cause in await all_causes(client)] == [True, True]


async def test_the_cause_names_the_worker_only_to_readers(client: Client) -> None:
    await client.enqueue("call")
    [message] = (await client("POST", f"{QUEUE}/lease", {}, headers={"Raftq-Worker": "crm-1"})).json["messages"]
    await client("POST", f"{QUEUE}/release", {"receipts": [message["receipt"]], "pause_seconds": 600})
    client.node.tokens_required = True
    [cause] = await all_causes(client, headers=bearer(client, "produce:jobs"))
    assert "crm-1" not in str(cause)


@pytest.mark.parametrize(
    ("settings", "action", "body", "kind", "command"),
    [
        ({}, "pause", {}, "paused", "resume jobs`"),
        ({}, "pause", {"seconds": 600}, "timed-pause", "resume jobs`"),
        ({"max_leased": 1}, "lease", {}, "lease-limit", "set jobs --max-leased"),
        ({"max_messages": 2}, "lease", {}, "full", "set jobs`"),
    ],
)
async def test_advice_for_a_partition_names_the_queue_that_can_be_changed(
    client: Client, settings: dict[str, int], action: str, body: dict[str, int], kind: str, command: str
) -> None:
    await client("PUT", QUEUE, {"partitions": 2, **settings})
    for number in range(2):
        await client("POST", f"{QUEUE}/messages", {"body": number, "group": "a"})
    await client("POST", f"{QUEUE}/{action}", body)
    causes = [cause for cause in (await client("GET", f"{QUEUE}/causes")).json["causes"] if cause["type"] == kind]
    assert causes
    for cause in causes:
        assert cause["queue"] in ("jobs.0", "jobs.1")
        assert cause["partitioned_queue"] == "jobs"
        assert f"`raftq queues {command}" in cause["help"]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["route", "transaction", "stream"])
@pytest.mark.parametrize(
    ("names", "partitions", "is_paused"),
    [("jobs.0", 2, False), ("jobs", 2, True), ("jobs.*", 2, True), ("jobs.0", 1, True), ("jobs.0", None, True)],
)
async def test_only_a_token_for_all_partitions_pauses_them_and_another_delays_its_messages(
    client: Client, way: str, names: str, partitions: int | None, is_paused: bool
) -> None:
    await client("PUT", QUEUE, {"partitions": partitions} if partitions else {})
    await client("POST", f"{QUEUE}.0/messages", {"body": 1})
    [message] = (await client("POST", f"{QUEUE}.0/lease", {})).json["messages"]
    client.node.tokens_required = True
    token = bearer(client, f"consume:{names}")["Authorization"].removeprefix("Bearer ")
    async with AsyncClient(client.node.url, token=token) as tenant:
        if way == "route":
            await tenant.release("jobs.0", [message["receipt"]], pause_seconds=60)
        elif way == "transaction":
            await tenant.transact([Release("jobs.0", [message["receipt"]], pause_seconds=60)])
        else:
            async with tenant.stream() as stream:
                await stream.release("jobs.0", [message["receipt"]], pause_seconds=60)
        stats = await tenant.stats("jobs.0")
    assert (stats["paused"], stats["delayed"], stats["leased"]) == (is_paused, not is_paused, 0)
