"""A nack can give a reason, in a route, stream or transaction, and every response with the message shows it."""

from typing import Any

import pytest

from raftq.api.http.responses import JSON as JSON_TYPE
from raftq.api.http.responses import MSGPACK
from tests.api.conftest import Client
from tests.api.routes.messages.nack_reasons_helpers import JOBS, each_way, nack

REASON = 'TimeoutError: "x" took 100 %, länger'


async def shown(client: Client, path: str) -> list[Any]:
    return [message["nack_reason"] for message in (await client("GET", path)).json["messages"]]


@each_way
async def test_the_message_shows_the_reason_of_its_nack(client: Client, way: str) -> None:
    first, _ = await client.enqueue("a", "b")
    await nack(client, way, *await client.lease(), reason=REASON)
    assert await shown(client, f"{JOBS}/messages") == [REASON, None]
    assert (await client("GET", f"{JOBS}/messages/{first}")).json["nack_reason"] == REASON


@pytest.mark.sweep
@each_way
@pytest.mark.parametrize("reason", ["x" * 1025, "é" * 513, 5])
async def test_an_invalid_reason_is_refused(client: Client, way: str, reason: Any) -> None:
    await client.enqueue("a")
    [leased] = await client.lease()
    answer = await nack(client, way, leased, reason=reason)
    problem = answer.get("problem", answer)
    assert problem["status"] == 422
    assert problem["field"].endswith("reason")


@pytest.mark.parametrize("accept", [JSON_TYPE, MSGPACK])
async def test_a_lease_shows_the_reason_only_of_messages_that_have_one(client: Client, accept: str) -> None:
    await client.enqueue("a", "b", "c")
    leased = await client.lease(max=3)
    await nack(client, "route", leased[0], reason=REASON)
    await nack(client, "route", leased[1], leased[2])
    reply = await client("POST", f"{JOBS}/lease", {"max": 3}, headers={"Accept": accept})
    messages = (reply.json if accept == JSON_TYPE else reply.msgpack)["messages"]
    assert [(one["body"], one.get("nack_reason", "left out")) for one in messages] == [
        ("a", REASON),
        ("b", "left out"),
        ("c", "left out"),
    ]


async def test_a_dead_letter_and_its_redrive_show_the_reason(client: Client) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead", "max_failures": 1})
    await client.enqueue("a")
    await nack(client, "route", *await client.lease(), reason=REASON)
    [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
    assert (letter["dead_letter"]["reason"], letter["nack_reason"]) == ("max_failures", REASON)
    assert [one["nack_reason"] for one in await client.lease("dead", lease_seconds=1)] == [REASON]
    client.replica.later(1)
    await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]]})
    assert await shown(client, f"{JOBS}/messages") == [REASON]
