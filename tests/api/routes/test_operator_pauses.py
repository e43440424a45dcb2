"""A pause by an operator survives the definitions that programs send at each start."""

from typing import Any

import pytest

from raftq.queues.commands import ResumeSchedule
from raftq.queues.replies import Refused
from tests.api.conftest import Client, Serve
from tests.api.routes.helpers import GIVEN, SCHEDULE, put
from tests.api.token_helpers import ALL, guarded, header, made

QUEUE = "/v1/queues/jobs"


@pytest.mark.parametrize("settings", [{}, {"partitions": 2}, {"fair": True}])
async def test_a_definition_keeps_the_pause_of_a_queue(client: Client, settings: dict[str, Any]) -> None:
    await client("PUT", QUEUE, settings)
    await client("POST", f"{QUEUE}/messages", {"body": 1})
    await client("POST", f"{QUEUE}/pause", {})
    await client("PUT", QUEUE, settings | {"paused": True})
    defined = (await client("PUT", QUEUE, settings | {"max_failures": 5})).json
    assert (defined["paused"], defined["max_failures"]) == (True, 5)
    assert (await client("POST", f"{QUEUE}/lease", {})).json["messages"] == []
    await client("POST", f"{QUEUE}/resume", {})
    assert not (await client("PUT", QUEUE, settings | {"max_failures": 5})).json["paused"]
    assert len((await client("POST", f"{QUEUE}/lease", {})).json["messages"]) == 1


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
@pytest.mark.parametrize("value", [False, None])
async def test_naming_paused_lifts_the_pause_of_a_queue(client: Client, method: str, value: bool | None) -> None:
    await client("PUT", QUEUE)
    await client("POST", f"{QUEUE}/pause", {})
    assert (await client("PUT", f"{QUEUE}?if_missing=true", {"paused": value})).json["paused"]
    assert not (await client(method, QUEUE, {"paused": value})).json["paused"]
    assert not (await client("GET", QUEUE)).json["paused"]


async def test_a_definition_lifts_the_pause_that_a_definition_of_the_queue_made(client: Client) -> None:
    await client("PUT", QUEUE)
    await client("POST", f"{QUEUE}/pause", {})
    await client("DELETE", QUEUE)
    assert (await client("PUT", QUEUE, {"paused": True})).json["paused"]
    assert not (await client("PUT", QUEUE, {"max_failures": 5})).json["paused"]


async def test_a_definition_keeps_the_pause_of_a_schedule(client: Client) -> None:
    await put(client, repeat=3)
    client.replica.later(61)
    paused = (await client("POST", f"{SCHEDULE}/pause", {})).json
    assert (paused["paused"], paused["next_at_ms"], paused["left"]) == (True, None, 2)
    assert await put(client, repeat=3, interval_seconds=30) == paused | {"interval_seconds": 30}
    client.replica.later(600)
    resumed = (await client("POST", f"{SCHEDULE}/resume", {})).json
    next_ms = client.replica.clock_ms + 30_000
    assert resumed == paused | {"interval_seconds": 30, "paused": False, "next_at_ms": next_ms}
    client.replica.later(10)
    assert (await client("POST", f"{SCHEDULE}/resume", {})).json == resumed
    assert await put(client, repeat=3, interval_seconds=30) == resumed


async def test_naming_paused_lifts_the_pause_of_a_schedule(client: Client) -> None:
    await put(client)
    await client("POST", f"{SCHEDULE}/pause", {})
    defined = await put(client, paused=False)
    assert (defined["paused"], defined["next_at_ms"]) == (False, client.replica.clock_ms + 60_000)


async def test_the_pause_of_a_schedule_ends_with_the_schedule(client: Client) -> None:
    await put(client)
    await client("POST", f"{SCHEDULE}/pause", {})
    await client("DELETE", SCHEDULE)
    assert (await client("POST", f"{SCHEDULE}/pause", {})).status == 404
    assert not (await put(client))["paused"]


async def test_a_schedule_is_not_resumed_with_a_tick_of_its_former_times(client: Client) -> None:
    await put(client, paused=True)
    reply = client.replica.apply(ResumeSchedule("default/minutely", (None, "UTC", 5_000), client.replica.clock_ms))
    assert isinstance(reply.reply, Refused)
    assert (await client("GET", SCHEDULE)).json["paused"]


async def test_resuming_a_schedule_needs_the_right_to_produce(serve: Serve) -> None:
    client = await guarded(serve)
    await client("PUT", SCHEDULE, GIVEN, headers=header(made(client, *ALL)))
    for action, grants, status in (
        ("pause", ["produce:jobs", "read:minutely"], 403),
        ("pause", ["admin:minutely"], 200),
        ("resume", ["admin:minutely"], 403),
        ("resume", ["admin:minutely", "produce:jobs"], 200),
    ):
        reply = await client("POST", f"{SCHEDULE}/{action}", {}, headers=header(made(client, *grants)))
        assert reply.status == status, (action, grants)
