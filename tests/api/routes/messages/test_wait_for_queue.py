"""With `wait_for_queue`, a long poll treats a queue that does not exist as empty."""

import asyncio

import pytest

from raftq.api.http import token_format
from raftq.api.interfaces import Limits
from raftq.queues import commands
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import Raw
from tests.support.waiting import until

TAKE = "/q/jobs/take?wait=30&wait_for_queue=true"
LEASE = "/v1/queues/jobs/lease"


async def test_a_take_waits_for_the_first_message_of_a_new_queue(client: Client) -> None:
    taken = asyncio.ensure_future(client("POST", TAKE))
    await until(client.node.api.shared.waiters.waiting)
    assert (await client("GET", "/v1/queues")).json["queues"] == []
    await client("POST", "/q/jobs", data=b"hello")
    assert (await taken).data == b"hello"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "groups"),
    [
        ({}, None),
        ({"partitions": 2}, None),
        ({"partitions": 2, "max_leased": 1}, None),
        ({"max_leased_per_group": 1}, ["a"]),
    ],
)
async def test_a_lease_waits_for_a_queue_that_is_defined_later(
    client: Client, settings: dict[str, int], groups: list[str] | None
) -> None:
    leased = asyncio.ensure_future(
        client("POST", LEASE, {"wait_seconds": 60, "wait_for_queue": True, "groups": groups})
    )
    await until(client.node.api.shared.waiters.waiting)
    assert (await client("PUT", "/v1/queues/jobs", settings)).status == 201
    await client("POST", "/v1/queues/jobs/messages", {"body": "hello", "group": "a"})
    await until(leased.done)
    assert [message["body"] for message in leased.result().json["messages"]] == ["hello"]


@pytest.mark.parametrize("seconds", [0, 0.01])
async def test_a_missing_queue_counts_as_empty_only_on_request(client: Client, seconds: float) -> None:
    assert (await client("GET", f"/q/jobs?wait={seconds}&wait_for_queue=true")).status == 204
    assert (await client("POST", LEASE, {"wait_seconds": seconds, "wait_for_queue": True})).json == {"messages": []}
    assert (await client("GET", f"/q/jobs?wait={seconds}")).status == 404
    assert (await client("POST", LEASE, {"wait_seconds": seconds})).status == 404
    assert client.node.api.shared.waiters.wait_queues == {}


async def test_the_wait_has_the_limits_of_other_long_polls(serve: Serve) -> None:
    client = await serve(Limits(waits=1))
    assert (await client("POST", "/q/jobs/take?wait=61&wait_for_queue=true")).status == 422
    assert (await client("POST", "/q/jobs/take?wait_for_queue=perhaps")).status == 422
    raw = Raw(client)
    await raw.send(TAKE, None)
    await until(client.node.api.shared.waiters.waiting)
    assert (await client("POST", TAKE)).status == 429
    await raw.vanish()
    await until(lambda: not client.node.api.shared.counters.in_flight)
    assert (await client("POST", "/q/jobs/take?wait=0.01&wait_for_queue=true")).status == 204


async def test_the_ack_for_a_deleted_queue_does_not_end_the_wait(client: Client) -> None:
    await client.enqueue("old")
    [message] = (await client("POST", LEASE, {})).json["messages"]
    await client("DELETE", "/v1/queues/jobs")
    request = {"ack": [message["receipt"]], "wait_seconds": 60}
    assert (await client("POST", LEASE, request)).status == 404
    leased = asyncio.ensure_future(client("POST", LEASE, request | {"wait_for_queue": True}))
    await until(client.node.api.shared.waiters.waiting)
    await client.enqueue("new")
    response = (await leased).json
    assert (response["acked"][0]["status"], response["messages"][0]["body"]) == ("gone", "new")


@pytest.mark.parametrize("moment", ["at once", "with an ack", "after waiting"])
async def test_a_deletion_that_overtakes_the_lease_does_not_end_the_wait(client: Client, moment: str) -> None:
    replica, waiters = client.replica, client.node.api.shared.waiters
    await client.enqueue(*range(1 if moment == "after waiting" else 2))
    [message] = (await client("POST", LEASE, {"lease_seconds": 1})).json["messages"]
    ack = {"ack": [message["receipt"]]} if moment == "with an ack" else {}
    replica.gate = asyncio.Event()
    leased = asyncio.ensure_future(client("POST", LEASE, {"wait_seconds": 60, "wait_for_queue": True} | ack))
    if moment == "after waiting":
        await until(waiters.waiting)
        replica.later(2)
    await until(lambda: any(isinstance(command, commands.Lease) for command in replica.withheld))
    replica.apply(commands.DeleteQueue("default/jobs"))
    replica.gate.set()
    await until(lambda: leased.done() or waiters.waiting())
    await client.enqueue("new")
    assert (await leased).status == 200
    assert [message["body"] for message in leased.result().json["messages"]] == ["new"]


@pytest.mark.parametrize("fields", [{}, {"request_id": "is woken early"}])
async def test_a_poll_of_a_deleted_partition_has_no_right_to_a_new_queue_of_that_name(
    client: Client, fields: dict[str, str]
) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    token = token_format.new()
    grants = [commands.Grant("consume", "jobs"), commands.Grant("produce", "*"), commands.Grant("admin", "jobs")]
    client.replica.apply(commands.CreateToken(token.id, token_format.digest(token.secret), "worker", "*", grants))
    client.node.tokens_required = True
    headers = {"Authorization": f"Bearer {token_format.text(token)}"}
    request = {"wait_seconds": 60, "wait_for_queue": True} | fields
    leased = asyncio.ensure_future(client("POST", "/v1/queues/jobs.0/lease", request, headers=headers))
    await until(client.node.api.shared.waiters.waiting)
    await client("DELETE", "/v1/queues/jobs", headers=headers)
    for delay in (60, 0):  # only an enqueue to an existing queue wakes a poll early
        await client("POST", "/v1/queues/jobs.0/messages", {"body": 1, "delay_seconds": delay}, headers=headers)
    assert (await leased).status == 403
