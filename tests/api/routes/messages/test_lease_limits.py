"""`max_leased` through the API: the setting, the response of a lease, and long polls."""

from __future__ import annotations

import asyncio

import pytest

from raftq.api.state import long_poll_waiters
from raftq.queues.commands import VERSION_MAX
from raftq.queues.features.queue_options import OPTIONS
from raftq.replication.commands import SetVersion
from tests.api.conftest import Client
from tests.api.routes.messages.test_leases import LEASE, until


async def test_the_setting_is_refused_until_every_node_supports_it(client: Client) -> None:
    client.replica.apply(SetVersion(OPTIONS["max_leased"].since - 1))
    early = await client("PUT", "/v1/queues/jobs", {"max_leased": 2})
    assert (early.status, early.json["reason"], early.json["applied"]) == (409, "version", "no")
    assert early.json["detail"].startswith("Queues with max_leased need this version on every node")
    assert (await client("PUT", "/v1/queues/jobs", {"max_leased": None})).status == 201
    assert (await client("PUT", "/v1/queues/jobs", {"max_leased": 0})).json["field"] == "max_leased"


@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("accept", ["json", "msgpack"])
async def test_a_lease_reports_the_limit(client: Client, accept: str, partitions: int | None) -> None:
    client.replica.apply(SetVersion(VERSION_MAX))
    await client("PUT", "/v1/queues/jobs", {"max_leased": 2, "partitions": partitions})
    for body in "abcd":
        await client.enqueue(body)
    found = getattr(await client("POST", LEASE, {"max": 9}, headers={"Accept": f"application/{accept}"}), accept)
    assert (len(found["messages"]), found["rate_limited"], found["max_leased"]) == (2, True, 2)


@pytest.mark.parametrize("partitions", [None, 3])
async def test_an_ack_wakes_one_of_many_long_polls(
    client: Client, monkeypatch: pytest.MonkeyPatch, partitions: int | None
) -> None:
    client.replica.apply(SetVersion(VERSION_MAX))
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": partitions})
    for body in "abcdef":
        await client.enqueue(body)
    [first] = await client.lease(max=5)
    polls = [asyncio.create_task(client.lease(max=5, wait_seconds=60)) for _ in range(5)]
    await until(lambda: client.node.api.shared.waiters.waiting() == len(polls))
    woken, wake = [], long_poll_waiters.wake
    monkeypatch.setattr(long_poll_waiters, "wake", lambda future: (woken.append(future), wake(future)))
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [first["receipt"]]})
    [done], waiting = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
    assert (len(done.result()), len(woken)) == (1, 1)
    await client("PATCH", "/v1/queues/jobs", {"max_leased": None})
    await client.enqueue(*range(20))
    assert all(await asyncio.gather(*waiting))


async def test_an_ack_wakes_a_long_poll_on_any_partition(client: Client) -> None:
    client.replica.apply(SetVersion(VERSION_MAX))
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 3})
    for body in "abcdef":
        await client.enqueue(body)
    [first] = await client.lease()
    poll = asyncio.create_task(client("POST", "/v1/queues/jobs.2/lease", {"wait_seconds": 60}))
    await until(lambda: client.node.api.shared.waiters.waiting() == 1)
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [first["receipt"]]})
    assert client.node.api.shared.waiters.waiting() == 0
    assert len((await poll).json["messages"]) == 1
