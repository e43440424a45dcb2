"""Large enqueue requests: their attributes are bounded before they are decoded, and their bodies packed in steps."""

import asyncio
from typing import Any

import msgspec
import pytest

from raftq.api.http import request_schemas
from raftq.api.routes.messages import message_content
from raftq.api.state.admission import LARGE_BYTES
from raftq.queues import commands
from tests.api.conftest import Client
from tests.api.routes.messages.helpers import Raw, proposed
from tests.support.bodies import incompressible
from tests.support.waiting import until

MESSAGES = "/v1/queues/jobs/messages"
LARGE = {"body": incompressible(LARGE_BYTES)}


@pytest.mark.sweep
@pytest.mark.parametrize("form", [msgspec.json, msgspec.msgpack])
async def test_attributes_with_too_many_bytes_are_refused_undecoded(
    client: Client, form: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request of 8 MiB can hold 650,000 attributes. Decoding them would block the loop for 260 ms."""
    looked: list[int] = []
    decoded = message_content._decode_attributes
    monkeypatch.setattr(
        message_content, "_decode_attributes", lambda raw, *rest: looked.append(len(raw)) or decoded(raw, *rest)
    )
    headers = {"Content-Type": f"application/{form.__name__.rpartition('.')[2]}"}
    for keys, seen in ((65, 1), (100_000, 0)):
        message = {"body": 1, "attributes": {f"k{key}": 1 for key in range(keys)}}
        given = ({"messages": [message]}, message)
        for one in given:
            looked.clear()
            reply = await client("POST", "/v1/queues/jobs/messages", data=form.encode(one), headers=headers)
            assert (reply.status, len(looked)) == (413, seen), reply


async def test_a_large_request_is_packed_whole_and_its_problem_names_the_field(client: Client) -> None:
    messages = [{"body": "x" * 7000, "attributes": {"n": place}, "group": "g"} for place in range(400)]
    reply = await client("POST", "/v1/queues/jobs/messages", {"messages": messages})
    assert len(reply.json["messages"]) == 400
    leased = await client.lease(max=400)
    assert [one["attributes"]["n"] for one in leased] == list(range(400))
    messages[399]["attributes"] = {"n": None}
    reply = await client("POST", "/v1/queues/jobs/messages", {"messages": messages})
    assert (reply.status, reply.json["field"]) == (422, "messages[399].attributes[...]")


def test_attributes_beside_messages_are_refused_unless_null() -> None:
    given = request_schemas.ENQUEUE.json.decode(b'{"attributes":null,"messages":[]}')
    assert given.attributes in request_schemas.NO_ATTRIBUTES
    assert request_schemas.ENQUEUE.json.decode(b'{"attributes":{}}').attributes not in request_schemas.NO_ATTRIBUTES


def stored(client: Client) -> list[int]:
    """Return the size of each enqueue in the log."""
    return [sum(len(part.blob) for part in command.parts) for command in proposed(client, commands.Enqueue)]


def waiting(client: Client) -> int:
    """Return how many large requests wait for their turn."""
    return len(client.node.api.shared.admission.large_commands._wait_queue)


async def test_a_large_request_whose_client_left_does_not_enter_the_log(client: Client) -> None:
    """The request was waiting behind others, and its client has timed out and sent it again."""
    client.replica.gate = asyncio.Event()
    first = asyncio.create_task(client("POST", MESSAGES, LARGE))
    await until(lambda: client.replica.withheld)
    raw = Raw(client)
    await raw.send(MESSAGES, LARGE)
    await until(lambda: waiting(client) == 1)
    await raw.vanish()
    client.replica.gate.set()
    assert (await first).status == 201
    await until(lambda: not client.node.api.shared.counters.in_flight)
    assert len(stored(client)) == 1


async def test_a_repeated_large_request_waits_for_the_first_and_brings_no_messages_again(client: Client) -> None:
    client.replica.gate = asyncio.Event()
    first = asyncio.create_task(client("POST", MESSAGES, {**LARGE, "request_id": "r"}))
    await until(lambda: client.replica.withheld)
    other = asyncio.create_task(client("POST", MESSAGES, LARGE))
    await until(lambda: waiting(client) == 1)
    again = asyncio.create_task(client("POST", MESSAGES, {**LARGE, "request_id": "r"}))
    await until(lambda: waiting(client) == 2)
    client.replica.gate.set()
    replies = [(await one).json for one in (first, other, again)]
    assert replies[0]["messages"] == replies[2]["messages"] != replies[1]["messages"]
    assert replies[2]["index"] > replies[0]["index"]
    assert sorted(size > LARGE_BYTES for size in stored(client)) == [False, True, True]


async def test_a_large_request_is_stored_if_the_first_response_to_its_id_has_expired(client: Client) -> None:
    given = {**LARGE, "request_id": "r", "request_seconds": 10}
    first = (await client("POST", MESSAGES, given)).json["messages"]
    client.replica.clock_ms += 11_000
    assert (await client("POST", MESSAGES, given)).json["messages"] != first
    assert (await client("GET", "/v1/queues/jobs/stats")).json["ready"] == 2


async def test_small_requests_do_not_wait_for_large_ones_that_wait(client: Client) -> None:
    client.replica.gate = asyncio.Event()
    large = [asyncio.create_task(client("POST", MESSAGES, LARGE)) for _ in range(10)]
    await until(lambda: waiting(client) == 9)
    small = asyncio.create_task(client("POST", MESSAGES, {"body": "x"}))
    await until(lambda: len(client.replica.withheld) == 2)
    client.replica.gate.set()
    assert {(await one).status for one in (small, *large)} == {201}
