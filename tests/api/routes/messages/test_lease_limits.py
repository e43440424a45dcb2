"""`max_leased` through the API: the setting, the response of a lease, and long polls."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftq.api.http.identifiers import parse_receipts
from raftq.api.state import long_poll_waiters
from raftq.queues.commands import Ack, PurgeQueue
from raftq.queues.replies import QueueReady
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import LEASE
from tests.support.waiting import until


async def test_the_setting_may_be_null_but_not_zero(client: Client) -> None:
    assert (await client("PUT", "/v1/queues/jobs", {"max_leased": None})).status == 201
    assert (await client("PUT", "/v1/queues/jobs", {"max_leased": 0})).json["field"] == "max_leased"


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("accept", ["json", "msgpack"])
async def test_a_lease_reports_the_limit(client: Client, accept: str, partitions: int | None) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 2, "partitions": partitions})
    for body in "abcd":
        await client.enqueue(body)
    found = getattr(await client("POST", LEASE, {"max": 9}, headers={"Accept": f"application/{accept}"}), accept)
    assert (len(found["messages"]), found["rate_limited"], found["max_leased"]) == (2, True, 2)


@pytest.mark.parametrize("partitions", [None, 3])
async def test_an_ack_wakes_one_of_many_long_polls(
    client: Client, monkeypatch: pytest.MonkeyPatch, partitions: int | None
) -> None:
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
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 3})
    for body in "abcdef":
        await client.enqueue(body)
    [first] = await client.lease()
    poll = asyncio.create_task(client("POST", "/v1/queues/jobs.2/lease", {"wait_seconds": 60}))
    await until(lambda: client.node.api.shared.waiters.waiting() == 1)
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [first["receipt"]]})
    assert client.node.api.shared.waiters.waiting() == 0
    assert len((await poll).json["messages"]) == 1


def _poll(client: Client, queue: str, **fields: str) -> asyncio.Task[Any]:
    return asyncio.create_task(client("POST", f"/v1/queues/{queue}/lease", {"wait_seconds": 60, **fields}))


async def test_the_long_polls_of_partitions_take_turns_under_their_limit(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 4})
    for body in range(16):
        await client.enqueue(body)
    [message], served = await client.lease(), list[int]()
    polls: dict[asyncio.Task[Any], int] = {}
    for _ in range(12):
        for partition in sorted({0, 1, 2, 3} - set(polls.values())):
            polls[_poll(client, f"jobs.{partition}")] = partition
            await until(lambda: client.node.api.shared.waiters.waiting() == len(polls))
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
        [done], _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
        served.append(polls.pop(done))
        [message] = done.result().json["messages"]
    assert served == [0, 1, 2, 3] * 3
    for poll in polls:
        poll.cancel()


@pytest.mark.parametrize("why", ["empty", "disconnected"])
async def test_a_partition_that_does_not_use_its_turn_passes_it_on(client: Client, why: str) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 3})
    for body in range(3):
        await client.enqueue(body)
    [first], waiters, polls = await client.lease(), client.node.api.shared.waiters, []
    for queue in ("jobs.1", "jobs.2"):
        polls.append(_poll(client, queue))
        await until(lambda: waiters.waiting() == len(polls))
    number, leases = next(iter(parse_receipts([first["receipt"]]).items()))
    client.replica.apply(Ack("default/jobs", number, leases))
    assert waiters.waiting() == 1
    if why == "empty":
        client.replica.apply(PurgeQueue("default/jobs.1"))
    else:
        polls[0].cancel()
    assert len((await polls[1]).json["messages"]) == 1
    polls[0].cancel()


async def test_a_queue_that_only_looks_like_a_partition_has_no_part_in_the_limit(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 2})
    await client("PUT", "/v1/queues/jobs.7", {})
    poll = _poll(client, "jobs.7")
    await until(lambda: client.node.api.shared.waiters.waiting() == 1)
    await client("POST", "/v1/queues/jobs.7/messages", {"body": 1})
    assert client.node.api.shared.waiters.waiting() == 0
    assert len((await poll).json["messages"]) == 1


@pytest.mark.parametrize("fields", [{}, {"request_id": "r1"}])
async def test_a_new_long_poll_does_not_take_the_lease_for_which_another_partition_was_woken(
    client: Client, monkeypatch: pytest.MonkeyPatch, fields: dict[str, str]
) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 2})
    for body in range(4):
        await client.enqueue(body)
    [first], waiters, may_run = await client.lease(), client.node.api.shared.waiters, asyncio.Event()
    monkeypatch.setattr(waiters, "_throttle", SimpleNamespace(wait_turn=may_run.wait))  # holds up woken waiters
    woken = _poll(client, "jobs.1")
    await until(lambda: waiters.waiting() == 1)
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [first["receipt"]]})
    new = _poll(client, "jobs.0", **fields)
    await until(lambda: waiters.waiting() == 1 or new.done())
    assert not new.done()
    may_run.set()
    [second] = (await woken).json["messages"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [second["receipt"]]})
    [third] = (await new).json["messages"]
    if fields:
        assert (await _poll(client, "jobs.0", **fields)).json["messages"][0]["receipt"] == third["receipt"]


async def test_a_long_poll_on_a_partition_gets_the_last_free_lease_if_nobody_else_waits(serve: Serve) -> None:
    leader, follower = await serve(), await serve()
    await leader("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 2})
    follower.node.follow(leader.node.url, leader.node)
    for client in (leader, follower):
        await leader("POST", "/v1/queues/jobs.1/messages", {"body": 1})
        poll = client("POST", "/v1/queues/jobs.1/lease", {"wait_seconds": 60}, headers={"Raftq-Forward": "proxy"})
        task = asyncio.create_task(poll)
        await until(task.done)
        await leader("POST", "/v1/queues/jobs/ack", {"receipts": [task.result().json["messages"][0]["receipt"]]})


async def test_an_entry_that_changes_all_partitions_reads_each_of_them_once(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 100, "partitions": 8})
    waiters, polls = client.node.api.shared.waiters, [_poll(client, f"jobs.{number}") for number in range(8)]
    await until(lambda: waiters.waiting() == 8)
    monkeypatch.setattr(waiters, "_ready", ready := Mock(wraps=waiters._ready))
    waiters.on_effects([QueueReady(f"default/jobs.{number}", 0) for number in range(8)])
    assert ready.call_count == 8
    for poll in polls:
        poll.cancel()
