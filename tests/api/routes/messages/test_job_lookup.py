"""A dedup id or a replace key finds the unfinished job that an enqueue would meet."""

from typing import Any
from urllib.parse import urlencode

import pytest

from tests.api.conftest import Client

JOBS = "/v1/queues/jobs"
KEY = "ä +&/%41"
each_key = pytest.mark.parametrize(
    "key",
    [
        {"dedup_id": KEY},
        {"dedup_id": KEY, "dedup_until": "done"},
        {"dedup_id": KEY, "dedup_until": "leased"},
        {"replace_key": KEY},
    ],
)


async def send(client: Client, **fields: Any) -> str:
    return str((await client("POST", f"{JOBS}/messages", {"body": 1, **fields})).json["messages"][0]["id"])


async def holder(client: Client, **query: str) -> str | None:
    index = client.replica.index
    job = (await client("GET", f"{JOBS}/jobs/lookup?{urlencode(query)}")).json["job"]
    assert client.replica.index == index
    return None if job is None else str(job["id"])


@pytest.mark.sweep
@each_key
@pytest.mark.parametrize("end", ["ack", "reject"])
async def test_a_job_is_found_until_it_finishes(client: Client, key: dict[str, str], end: str) -> None:
    await client("PUT", JOBS, {"result_seconds": 60, "dead_letter_queue": "dead"})
    assert await holder(client, **key) is None
    message_id = await send(client, **key)

    for action in "release", end:
        assert await holder(client, **key) == message_id
        [leased] = await client.lease()
        assert await holder(client, **key) == (None if key.get("dedup_until") == "leased" else message_id)
        await client("POST", f"{JOBS}/{action}", {"receipts": [leased["receipt"]]})
    assert await holder(client, **key) is None


@pytest.mark.sweep
@each_key
@pytest.mark.parametrize("group", "abc")
async def test_every_partition_is_searched_beginning_with_that_of_the_key(client: Client, key: Any, group: str) -> None:
    await client("PUT", JOBS, {"partitions": 5})
    assert await send(client, group=group, **key) == await holder(client, **key)
    assert await send(client, **key) == await holder(client, **key)


@each_key
async def test_an_edited_job_is_found_and_a_purged_job_is_not(client: Client, key: dict[str, str]) -> None:
    await client("PUT", JOBS, {"result_seconds": 60})
    await client("POST", f"{JOBS}/messages/{await send(client, **key)}/edit", {"body": "edited"})
    assert (await client("GET", f"{JOBS}/jobs/lookup?{urlencode(key)}")).json["job"]["body"] == "edited"

    await client("POST", f"{JOBS}/purge", {})
    await client.enqueue(1, 2)
    assert await holder(client, **key) is None


async def test_dedup_until_narrows_the_search(client: Client) -> None:
    assert await send(client, dedup_id="k", dedup_until="leased") == await holder(client, dedup_id="k")
    assert await holder(client, dedup_id="k", dedup_until="done") is None
    assert await holder(client, replace_key="k") is None


async def test_a_plain_id_is_held_only_within_the_window(client: Client) -> None:
    await client("PUT", JOBS, {"dedup_window_seconds": 10})
    await send(client, dedup_id="k")
    client.replica.clock_ms += 11_000
    assert await holder(client, dedup_id="k") is None

    await send(client, dedup_id="k")
    await client("PATCH", JOBS, {"dedup_window_seconds": 0})
    assert await holder(client, dedup_id="k") is None


async def test_a_running_job_that_was_replaced_holds_no_key(client: Client) -> None:
    await send(client, replace_key="k")
    await client.lease()
    newer = await send(client, replace_key="k")
    assert await holder(client, replace_key="k") == newer
    await client("POST", f"{JOBS}/messages/{newer}/cancel", {})
    assert await holder(client, replace_key="k") is None


async def test_an_invalid_query_and_an_unknown_queue_are_refused(client: Client) -> None:
    for query in (
        "",
        "dedup_id=",
        "dedup_id=a&replace_key=a",
        "dedup_id=a&dedup_until=never",
        "replace_key=a&dedup_until=done",
        f"replace_key={'a' * 600}",
        urlencode({"dedup_id": "\uffff\ufdd0c1"}),
    ):
        assert (await client("GET", f"{JOBS}/jobs/lookup?{query}")).status == 422, query
    assert (await client("GET", f"{JOBS}/jobs/lookup?dedup_id=a")).status == 404
