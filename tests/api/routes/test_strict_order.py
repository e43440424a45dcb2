"""`strict_order` over HTTP: its definition, the skip, and how the API describes a stopped group."""

from typing import Any

import pytest

from tests.api.conftest import Client
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"
SKIP = {"group": "ada", "skip_failed": True}


async def lease(client: Client) -> list[Any]:
    return list((await client("POST", f"{QUEUE}/lease", {"max": 9})).json["messages"])


async def stop(client: Client, behind: int = 1, **settings: Any) -> str:
    """Return the id of the failed job."""
    await client("PUT", QUEUE, {"strict_order": True} | settings)
    await client("POST", f"{QUEUE}/messages", {"messages": [{"body": n, "group": "ada"} for n in range(1 + behind)]})
    [message] = await lease(client)
    await client("POST", f"{QUEUE}/reject", {"receipts": [message["receipt"]]})
    return str(message["id"])


@pytest.mark.parametrize("partitions", [None, 2])
async def test_only_an_explicit_false_switches_it_off(client: Client, partitions: int | None) -> None:
    await stop(client, partitions=partitions)
    for definition in {}, {"lease_seconds": 45}, {"max_leased_per_group": 1}, {"strict_order": None}:
        state = (await client("PUT", QUEUE, definition)).json
        assert (state["strict_order"], state["max_leased_per_group"]) == (True, 1)

    refused = await client("PUT", QUEUE, {"max_leased_per_group": 2})
    assert (refused.status, refused.json["field"]) == (422, "max_leased_per_group")
    state = (await client("PATCH", QUEUE, {"strict_order": False})).json
    assert (state["strict_order"], state["max_leased_per_group"]) == (False, 1)


@pytest.mark.parametrize("partitions", [None, 3])
async def test_only_a_resume_with_skip_failed_lets_the_group_continue(client: Client, partitions: int | None) -> None:
    await stop(client, partitions=partitions)
    await client("POST", f"{QUEUE}/resume", {"group": "ada"})
    assert (await client("POST", f"{QUEUE}/resume", {"skip_failed": True})).json["field"] == "skip_failed"
    assert await lease(client) == []

    await client("POST", f"{QUEUE}/pause", {"group": "ada"})
    await client("POST", f"{QUEUE}/resume", SKIP)
    assert [message["body"] for message in await lease(client)] == [1]
    assert (await client("GET", "/v1/activity")).json["actions"][0]["changes"] == SKIP


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"priority": 1}, "priority"),
        ({"wait_for": "paid", "delay_seconds": 9}, "delay_seconds"),
        ({"replace_key": "k"}, "replace_key"),
    ],
)
async def test_a_refusal_names_the_option(client: Client, options: Any, field: str) -> None:
    await client("PUT", QUEUE, {"strict_order": True})
    response = await client("POST", f"{QUEUE}/messages", {"body": 1, "group": "ada"} | options)
    assert (response.status, response.json["field"]) == (422, field)


@pytest.mark.parametrize("reorder", [False, True])
async def test_a_waiting_job_says_why_it_waits_and_cannot_be_edited(client: Client, reorder: bool) -> None:
    failed = await stop(client)
    [waiting] = (await client("GET", f"{QUEUE}/messages")).json["messages"]
    story = await client("GET", f"/v1/messages/{waiting['id']}/story")
    assert f"its group ada has stopped at the failed job {failed}" in str(story.json)

    response = await client("POST", f"{QUEUE}/messages/{waiting['id']}/edit", {"body": 2, "reorder": reorder})
    assert (response.status, "strict_order" in response.json["detail"]) == (409, True)


@pytest.mark.parametrize("behind", [0, 2])
async def test_causes_groups_and_metrics_show_a_stop_even_without_waiting_jobs(client: Client, behind: int) -> None:
    failed = await stop(client, behind)
    [group] = (await client("GET", f"{QUEUE}/groups")).json["groups"]
    assert (group["group"], group["ready"], group["pause"]["failed_message"]) == ("ada", behind, failed)

    for path in f"{QUEUE}/causes", "/v1/causes":
        [cause] = [cause for cause in (await client("GET", path)).json["causes"] if cause.get("queue") == "jobs"]
        assert (cause["type"], cause["level"], cause["group"], cause["message"]) == (
            "stopped-group",
            "stuck",
            "ada",
            failed,
        )
        assert f"`raftq messages redrive jobs.dead {cause['dead_letter']}`" in cause["help"]
        assert f"`raftq queues resume jobs --group ada --skip-failed --failed-message {failed}`" in cause["help"]

    metrics = (await client("GET", "/metrics/detailed")).data.decode()
    assert 'raftq_causes{queue="jobs",type="stopped-group",level="stuck"} 1' in metrics


async def test_a_producers_token_does_not_learn_the_group(client: Client) -> None:
    await stop(client)
    client.node.tokens_required = True
    causes = (await client("GET", f"{QUEUE}/causes", headers=bearer(client, "produce:jobs"))).json["causes"]
    assert [cause["type"] for cause in causes] == ["stopped-group"]
    assert ("ada" in str(causes), "dead_letter" in causes[0]) == (False, False)


@pytest.mark.parametrize("partitions", [None, 3])
async def test_a_skip_that_names_its_job_skips_no_other(client: Client, partitions: int | None) -> None:
    skip = SKIP | {"failed_message": await stop(client, 2, partitions=partitions)}
    assert (await client("POST", f"{QUEUE}/resume", skip | {"failed_message": ""})).status == 422
    assert (await client("POST", f"{QUEUE}/resume", skip)).json["skipped"] == 1

    [second] = await lease(client)
    await client("POST", f"{QUEUE}/reject", {"receipts": [second["receipt"]]})
    assert (await client("POST", f"{QUEUE}/resume", skip)).status == 409
    assert await lease(client) == []


async def test_a_skip_that_names_its_job_leaves_the_pause_of_an_operator(client: Client) -> None:
    skip = SKIP | {"failed_message": await stop(client, 2)}
    await client("POST", f"{QUEUE}/pause", {"group": "ada"})
    assert (await client("POST", f"{QUEUE}/resume", skip)).json["skipped"] == 1
    assert await lease(client) == []

    await client("POST", f"{QUEUE}/resume", {"group": "ada"})
    assert len(await lease(client)) == 1
