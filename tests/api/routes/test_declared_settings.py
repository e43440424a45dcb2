"""What a worker learns when it declares settings, and what an operator may then change."""

from typing import Any

import pytest

from tests.api.conftest import Client
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"
STRICT = ["strict_order"]


async def declare(client: Client, headers: dict[str, str] | None = None, **settings: Any) -> Any:
    response = await client("POST", f"{QUEUE}/declaration", settings, headers=headers or {})
    assert response.status == 200, response.json
    return response.json


def obstacle_of(state: Any) -> tuple[list[str], str, bool]:
    return state["missing"], state["obstacle"]["reason"], state["obstacle"]["needs_person"]


async def test_a_queue_with_a_backlog_gets_all_declared_settings(client: Client) -> None:
    await client.enqueue(1, 2)
    settings = {"strict_order": True, "fair": True, "max_leased": 3, "rate_limit": 100, "rate_seconds": 65}
    state = await declare(client, **settings)

    assert (state["missing"], state["obstacle"]) == ([], None)
    assert state["settings"].items() >= settings.items()
    assert set((await client("GET", f"{QUEUE}/limits")).json["declared"]) == {*settings, "max_leased_per_group"}


async def test_a_declaration_creates_no_queue(client: Client) -> None:
    assert (await client("POST", f"{QUEUE}/declaration", {"fair": True})).status == 404


async def test_the_log_gets_one_renewal_of_each_release_in_ten_seconds(client: Client) -> None:
    await client("PUT", QUEUE)
    await declare(client, max_leased=3)
    before = client.replica.index

    for _ in range(30):
        client.replica.clock_ms += 1_000
        await declare(client, max_leased=3)
        await declare(client, max_leased=4)
    assert client.replica.index - before == 3 + 3


async def test_a_worker_waits_for_running_jobs_without_writing_to_the_log(client: Client) -> None:
    await client.enqueue(1, 2)
    [running] = await client.lease()
    before = client.replica.index

    assert obstacle_of(await declare(client, strict_order=True)) == (STRICT, "leased", False)
    assert client.replica.index == before

    await client("POST", f"{QUEUE}/ack", {"receipts": [running["receipt"]]})
    assert (await declare(client, strict_order=True))["missing"] == []


async def test_a_worker_without_admin_changes_nothing_and_accepts_an_operators_number(client: Client) -> None:
    await client("PUT", QUEUE, {"max_leased": 50})
    client.node.tokens_required = True
    token = bearer(client, "consume:jobs")

    assert obstacle_of(await declare(client, token, max_leased=3, rate_limit=5)) == (["rate_limit"], "forbidden", True)
    state = await declare(client, token, max_leased=3)
    assert (state["missing"], state["obstacle"], state["settings"]["max_leased"]) == ([], None, 50)


@pytest.mark.parametrize("removal", [{"rate_limit": None}, {"strict_order": False}, {"strict_order": None}])
async def test_what_a_worker_without_admin_needs_cannot_be_removed(client: Client, removal: dict[str, Any]) -> None:
    await client("PUT", QUEUE, {"rate_limit": 50, "strict_order": True})
    client.node.tokens_required = True
    operator = bearer(client, "admin:jobs")
    await declare(client, bearer(client, "consume:jobs"), rate_limit=5, strict_order=True)

    refusal = await client("PATCH", QUEUE, removal, headers=operator)
    assert (refusal.status, refusal.json["reason"]) == (409, "declared")
    assert (await client("PUT", QUEUE, {"max_messages": 9}, headers=operator)).json["rate_limit"] == 50
    assert (await client("PATCH", QUEUE, {"rate_limit": 70}, headers=operator)).json["rate_limit"] == 70


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("queue", "declared", "cause"),
    [
        ({"partitions": 2}, {"rate_limit": 5}, "partitions"),
        ({"partitions": 2}, {"fair": True}, "partitions"),
        ({"max_leased_per_group": 3}, {"strict_order": True}, "max_leased_per_group"),
        ({"delay_seconds": 5}, {"strict_order": True}, "delay_seconds"),
        ({"max_leased_per_group": 1, "group_rate_limit": 2}, {"rate_limit": 5, "rate_seconds": 9}, "group_rate_limit"),
    ],
)
async def test_a_conflict_with_the_queues_settings_needs_a_person(
    client: Client, queue: dict[str, Any], declared: dict[str, Any], cause: str
) -> None:
    await client("PUT", QUEUE, queue)
    state = await declare(client, **declared)

    missing, *obstacle = obstacle_of(state)
    assert (next(iter(declared)) in missing, obstacle) == (True, ["conflict", True])
    assert cause in state["obstacle"]["detail"]


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["PUT", "PATCH"])
@pytest.mark.parametrize("name", ["strict_order", "fair"])
async def test_a_declared_switch_stays_on_until_its_workers_have_gone(client: Client, method: str, name: str) -> None:
    await client("PUT", QUEUE)
    await declare(client, **{name: True})

    refusal = await client(method, QUEUE, {name: False})
    assert (refusal.status, refusal.json["reason"]) == (409, "declared")
    assert (await client("PUT", f"{QUEUE}?if_missing=true", {name: False})).json[name] is True

    client.replica.clock_ms += 30_000
    assert (await client(method, QUEUE, {name: False})).json[name] is False
