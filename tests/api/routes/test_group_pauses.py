"""Pauses of one group over HTTP: who may make them, and how the API describes them."""

from typing import Any

import pytest

from tests.api.conftest import Client
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"


async def start(client: Client, groups: str, **settings: Any) -> None:
    await client("PUT", QUEUE, {"max_leased_per_group": 1} | settings)
    await client("POST", f"{QUEUE}/messages", {"messages": [{"body": group, "group": group} for group in groups]})


async def lease(client: Client, **options: Any) -> list[Any]:
    return list((await client("POST", f"{QUEUE}/lease", {"max": 9}, **options)).json["messages"])


async def causes(client: Client, **options: Any) -> dict[str, Any]:
    return {cause["type"]: cause for cause in (await client("GET", f"{QUEUE}/causes", **options)).json["causes"]}


async def test_an_operator_pauses_and_resumes_a_group_in_all_partitions(client: Client) -> None:
    await client("PUT", QUEUE, {"max_leased_per_group": 1, "partitions": 2})
    for partition in range(2):
        await client("POST", f"{QUEUE}.{partition}/messages", {"body": 1, "group": "a"})
    assert (await client("POST", f"{QUEUE}/pause", {"group": "a"})).json["paused"] is False
    await client("POST", f"{QUEUE}/resume")
    assert await lease(client) == []
    await client("POST", f"{QUEUE}/resume", {"group": "a"})
    assert len([*await lease(client), *await lease(client)]) == 2
    actions = (await client("GET", "/v1/activity")).json["actions"]
    assert [(action["did"], action["changes"]) for action in actions[:2]] == [
        ("group resumed", {"group": "a"}),
        ("group paused", {"group": "a"}),
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("limit", "route", "body", "field"),
    [
        (None, "pause", {"group": "a"}, "group"),
        (1, "pause", {"group": ""}, "group"),
        (1, "resume", {"group": "é" * 65}, "group"),
        (1, "release", {"receipts": ["1.1.0"], "pause_group": "a"}, "pause_group"),
        (1, "release", {"receipts": ["1.1.0"], "pause_group": "", "pause_seconds": 1}, "pause_group"),
    ],
)
async def test_what_is_refused(client: Client, limit: int | None, route: str, body: Any, field: str) -> None:
    await start(client, "a", max_leased_per_group=limit, fair=True)
    response = await client("POST", f"{QUEUE}/{route}", body)
    assert (response.status, response.json["field"]) == (422, field)
    assert len(await lease(client)) == 1


async def test_a_consumer_pauses_only_through_a_release_which_a_retry_does_not_lengthen(client: Client) -> None:
    await start(client, "aa")
    client.node.tokens_required = True
    consumer = bearer(client, "consume:jobs") | {"Raftq-Worker": "crm-1"}
    for route in ("pause", "resume"):
        assert (await client("POST", f"{QUEUE}/{route}", {"group": "a"}, headers=consumer)).status == 403
    [message] = await lease(client, headers=consumer)
    release = {"receipts": [message["receipt"]], "pause_seconds": 60, "pause_group": "a", "request_id": "r"}
    for _ in range(2):
        response = await client("POST", f"{QUEUE}/release", release, headers=consumer)
        assert response.json == {"results": [{"receipt": message["receipt"], "status": "done"}]}
        client.replica.later(10)
    [group] = (await client("GET", f"{QUEUE}/groups", headers=bearer(client, "read:jobs"))).json["groups"]
    pause = group["pause"]
    assert (pause["source"], pause["by"], pause["until_ms"] - pause["since_ms"]) == ("worker", "crm-1", 60_000)
    redacted = str(await causes(client, headers=bearer(client, "produce:jobs")))
    assert ("paused-group" in redacted, "crm-1" in redacted, "`a`" in redacted) == (True, False, False)


async def test_paused_groups_are_listed_first_even_without_messages(client: Client) -> None:
    await start(client, "ab")
    await client("POST", f"{QUEUE}/pause", {"group": "z", "seconds": 60})
    groups, cursor = [], ""
    while cursor is not None:
        page = (await client("GET", f"{QUEUE}/groups?limit=1&cursor={cursor}")).json
        groups, cursor = [*groups, *page["groups"]], page["cursor"]
    assert [(group["group"], "pause" in group) for group in groups] == [("z", True), ("a", False), ("b", False)]


@pytest.mark.parametrize("settings", [{}, {"group_rate_limit": 99}])
async def test_why_names_the_pause_and_blames_the_limit_only_for_other_groups(client: Client, settings: Any) -> None:
    await start(client, "aaab", **settings)
    for group in "ab":
        await client("POST", f"{QUEUE}/pause", {"group": group})
    [cause] = (await causes(client)).values()
    assert cause["text"] == (
        "The operator `127.0.0.1` has paused the group `a` of `jobs` until it is resumed. 3 messages wait in it. "
        "1 message waits in 1 other paused group."
    )
    assert "`raftq queues resume jobs --group a`" in cause["help"]
    await start(client, "cc", **settings)
    await lease(client)
    assert (await causes(client))["group-limit"]["text"].startswith("1 ready message of `jobs` must wait")
