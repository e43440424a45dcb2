"""Message groups, as a client sees them."""

import asyncio
from typing import Any

import msgspec
import pytest

from raftq.queues import commands
from tests.api.conftest import Client
from tests.api.routes.messages.helpers import proposed
from tests.support.waiting import until

JOBS = "/v1/queues/jobs"


async def limited(client: Client, limit: int | None, method: str = "PUT") -> Any:
    return await client(method, JOBS, {"max_leased_per_group": limit})


async def put(client: Client, *names: str) -> None:
    """Enqueue a message for each name. Its first letter is the group key, and "-" means no group."""
    messages = [{"body": name} | ({} if name[0] == "-" else {"group": name[0]}) for name in names]
    assert (await client("POST", f"{JOBS}/messages", {"messages": messages})).status == 201


async def settle(client: Client, verb: str, *messages: Any, **fields: Any) -> None:
    reply = await client("POST", f"{JOBS}/{verb}", {"receipts": [one["receipt"] for one in messages]} | fields)
    assert {result["status"] for result in reply.json["results"]} == {"done"}


async def test_a_key_is_worked_at_in_order(client: Client) -> None:
    reply = await limited(client, 1)
    assert (reply.status, reply.json["max_leased_per_group"]) == (201, 1)
    await put(client, "a1", "-1", "a2", "b1")
    leased = await client.lease(max=9)
    assert [(one["body"], one["group"]) for one in leased] == [("a1", "a"), ("-1", None), ("b1", "b")]
    stats = (await client("GET", f"{JOBS}/stats")).json
    assert (stats["ready"], stats["leased"]) == (1, 3)
    [peeked] = (await client("GET", f"{JOBS}/messages")).json["messages"]
    assert (peeked["body"], peeked["group"], peeked["state"]) == ("a2", "a", "ready")
    await settle(client, "nack", leased[0], delay_seconds=5)
    assert await client.lease(max=9) == []
    client.replica.later(5)
    [again] = await client.lease(max=9)
    assert (again["body"], again["failures"]) == ("a1", 1)
    await settle(client, "ack", again)
    assert [one["body"] for one in await client.lease(max=9)] == ["a2"]


async def take(client: Client, worker: str, **fields: Any) -> Any:
    reply = await client("POST", f"{JOBS}/lease", fields, headers={"Raftq-Worker": worker})
    return reply.json["messages"]


async def test_groups_are_listed_with_the_worker_that_holds_the_first_message(client: Client) -> None:
    await limited(client, 1)
    await put(client, "a1", "a2", "b1", "b2", "b3", "c1", "d1", "d2", "-1")
    begun_ms = client.replica.clock_ms
    [first] = await take(client, "w1", groups=["b"])
    client.replica.later(2)
    await take(client, "w2", groups=["c"])
    await settle(client, "nack", *await take(client, "w3", groups=["d"]), delay_seconds=60)
    found = (await client("GET", f"{JOBS}/groups")).json
    assert found["cursor"] is None
    rows = [
        [one[name] for name in ("group", "ready", "blocked", "leased", "delayed", "worker")] for one in found["groups"]
    ]
    assert rows == [
        ["b", 2, 2, 1, 0, "w1"],
        ["d", 1, 1, 0, 1, None],
        ["c", 0, 0, 1, 0, "w2"],
        ["a", 2, 1, 0, 0, None],
    ]
    blocked = found["groups"][0]
    assert (blocked["message"], blocked["leased_at_ms"]) == (first["id"], begun_ms)
    assert blocked["deadline_ms"] == first["deadline_ms"]


@pytest.mark.sweep
async def test_blocked_groups_come_first_on_pages_of_any_size(client: Client) -> None:
    await limited(client, 1)
    messages = [{"body": 1, "group": f"{at:03}"} for at in range(60)] + [{"body": 2, "group": "059"}]
    await client("POST", f"{JOBS}/messages", {"messages": messages})
    await take(client, "w1", groups=["059"])
    for limit in (1, 7, 500):
        found, cursor = [], ""
        while cursor is not None:
            page = (await client("GET", f"{JOBS}/groups?limit={limit}&cursor={cursor}")).json
            found += [one["group"] for one in page["groups"]]
            cursor = page["cursor"]
        assert found == ["059", *(f"{at:03}" for at in range(59))]


async def test_each_group_of_a_large_lease_shows_its_worker(client: Client) -> None:
    await limited(client, 1)
    await put(client, *(letter + "1" for letter in "abcdefghijklmnopqrstuvwxyzABCD"))
    leased = await take(client, "w1", max=30)
    found = (await client("GET", f"{JOBS}/groups")).json["groups"]
    assert {(one["group"], one["message"], one["worker"]) for one in found} == {
        (one["group"], one["id"], "w1") for one in leased
    }


async def test_groups_of_a_fair_queue_are_listed_with_how_long_they_wait(client: Client) -> None:
    await client("PUT", JOBS, {"fair": True})
    begun_ms = client.replica.wall_ms()
    await put(client, "a1", "a2")
    client.replica.later(5)
    await put(client, "a3", "b1", "-1")
    for limit in (1, 2, 100):
        found, cursor = [], ""
        while cursor is not None:
            page = (await client("GET", f"{JOBS}/groups?limit={limit}&cursor={cursor}")).json
            found += [(one["group"], one["ready"], one["oldest_ready_ms"] - begun_ms) for one in page["groups"]]
            cursor = page["cursor"]
        assert found == [("", 1, 5_000), ("a", 3, 0), ("b", 1, 5_000)]
    [cause] = [one for one in (await client("GET", f"{JOBS}/causes")).json["causes"] if one["type"] == "large-group"]
    assert cause["text"] == "`a` has 3 of the 5 waiting messages. The other 2 groups are served in turn."


async def test_groups_are_only_listed_where_they_have_an_effect(client: Client) -> None:
    await limited(client, None)
    reply = await client("GET", f"{JOBS}/groups")
    assert (reply.status, reply.json["reason"]) == (409, "no-groups")
    assert (await client("GET", "/v1/queues/none/groups")).status == 404
    await limited(client, 1)
    assert (await client("GET", f"{JOBS}/groups")).json == {"groups": [], "cursor": None}
    for cursor in ("x", "b" + "a" * 256):
        assert (await client("GET", f"{JOBS}/groups?cursor={cursor}")).status == 422


async def test_a_group_in_msgpack_and_on_a_key_of_many_bytes(client: Client) -> None:
    await limited(client, 1)
    headers = {"Content-Type": "application/msgpack"}
    key = "é" * 64
    data = msgspec.msgpack.encode({"messages": [{"body": b"\0", "group": key}, {"body": 2, "group": key}]})
    assert (await client("POST", f"{JOBS}/messages", data=data, headers=headers)).status == 201
    data = msgspec.msgpack.encode({"groups": [key], "max": 2})
    [one] = (await client("POST", f"{JOBS}/lease", data=data, headers=headers)).msgpack["messages"]
    assert (one["group"], one["body"]) == (key, b"\0")


async def test_some_keys_alone(client: Client) -> None:
    await limited(client, 2)
    await put(client, "a1", "b1", "-1", "a2", "a3")
    assert [one["body"] for one in await client.lease(max=9, groups=["a"])] == ["a1", "a2"]
    assert await client.lease(max=9, groups=["c", "a"]) == []
    assert [one["body"] for one in await client.lease(max=9)] == ["b1", "-1"]


@pytest.mark.parametrize("fields", [{}, {"wait_seconds": 1}, {"request_id": "r"}])
@pytest.mark.parametrize("full", [False, True])
async def test_keys_of_a_queue_without_a_limit_cannot_be_asked_for(client: Client, full: bool, fields: Any) -> None:
    await client("PUT", JOBS)
    if full:
        await put(client, "a1")
    reply = await client("POST", f"{JOBS}/lease", {"groups": ["a"]} | fields)
    assert (reply.status, reply.json["field"]) == (422, "groups")
    assert "max_leased_per_group" in reply.json["detail"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "given", "field"),
    [
        ("/messages", {"body": 1, "group": ""}, "group"),
        ("/messages", {"messages": [{"body": 1}, {"body": 1, "group": "é" * 65}]}, "messages[1].group"),
        ("/messages", {"messages": [{"body": 1}], "group": "a"}, "group"),
        ("/lease", {"groups": []}, "groups"),
        ("/lease", {"groups": ["a"] * 101}, "groups"),
        ("/lease", {"groups": ["a", ""]}, "groups[1]"),
        ("", {"max_leased_per_group": 0}, "max_leased_per_group"),
        ("", {"max_leased_per_group": 1_001}, "max_leased_per_group"),
    ],
)
async def test_what_is_refused(client: Client, path: str, given: Any, field: str) -> None:
    await limited(client, 1)
    reply = await client("POST" if path else "PATCH", JOBS + path, given)
    assert (reply.status, reply.json["field"]) == (422, field)


async def test_the_limit_is_set_while_no_job_runs_and_changed_at_any_time(client: Client) -> None:
    await put(client, "a1", "a2", "a3")
    [running] = await client.lease()
    reply = await limited(client, 1, "PATCH")
    assert (reply.status, reply.json["applied"], reply.json["reason"]) == (409, "no", "leased")
    assert "pause it, and add max_leased_per_group when they have ended" in reply.json["detail"]
    await client("POST", f"{JOBS}/release", {"receipts": [running["receipt"]]})
    assert (await limited(client, 1, "PATCH")).status == 200
    assert [one["body"] for one in await client.lease(max=9)] == ["a1"]
    assert (await client("PATCH", JOBS, {"lease_seconds": 5})).json["max_leased_per_group"] == 1
    assert (await limited(client, 2, "PATCH")).json["max_leased_per_group"] == 2
    assert [one["body"] for one in await client.lease(max=9)] == ["a2"]
    reply = await limited(client, None, "PATCH")
    assert (reply.status, reply.json["reason"]) == (409, "not_empty")
    assert "when its consumers have emptied it, or purge it first, which deletes them" in reply.json["detail"]


async def test_a_waiting_lease_is_woken_when_a_key_is_free(client: Client) -> None:
    await limited(client, 1)
    await put(client, "a1", "a2")
    [first] = await client.lease()
    polling = asyncio.ensure_future(client.lease(wait_seconds=30))
    await until(client.node.api.shared.waiters.waiting)
    before = len(proposed(client, commands.Lease))
    await asyncio.sleep(0.05)
    assert len(proposed(client, commands.Lease)) == before, "nothing is asked for while all is blocked"
    await settle(client, "ack", first)
    assert [one["body"] for one in await polling] == ["a2"]


async def test_who_waits_for_a_key_is_woken_by_it_alone_and_holds_up_nobody(client: Client) -> None:
    await limited(client, 1)
    for_a = asyncio.ensure_future(client.lease(wait_seconds=30, groups=["a", "x"]))
    await until(client.node.api.shared.waiters.waiting)
    for_any = asyncio.ensure_future(client.lease(wait_seconds=30))
    await until(lambda: client.node.api.shared.waiters.waiting() == 2)
    await put(client, "b1")
    assert [one["body"] for one in await for_any] == ["b1"]
    await put(client, "-1")
    await asyncio.sleep(0.05)
    assert len(proposed(client, commands.Lease)) == 1
    assert client.node.api.shared.waiters.waiting() == 1
    await put(client, "a1", "a2")
    assert [one["body"] for one in await for_a] == ["a1"]
    assert client.node.api.shared.waiters.waiting() == 0


async def test_who_waits_for_a_key_may_leave(client: Client) -> None:
    await limited(client, 1)
    assert await client.lease(wait_seconds=0.05, groups=["a"]) == []
    polling = asyncio.ensure_future(client.lease(wait_seconds=30, groups=["a"]))
    await until(client.node.api.shared.waiters.waiting)
    polling.cancel()
    await until(lambda: not client.node.api.shared.waiters.waiting())


@pytest.mark.parametrize("limit", [1, 2, 100])
async def test_groups_of_a_fair_queue_show_their_leases_even_if_nothing_is_ready(client: Client, limit: int) -> None:
    await client("PUT", JOBS, {"fair": True})
    await put(client, "a1", "b1", "b2", "b3", "c1", "-1")
    await client("POST", f"{JOBS}/lease", {"max": 5}, headers={"Raftq-Worker": "w1"})
    found, cursor = [], ""
    while cursor is not None:
        page = (await client("GET", f"{JOBS}/groups?limit={limit}&cursor={cursor}")).json
        found += [(one["group"], one["ready"], one["leased"], one["worker"]) for one in page["groups"]]
        cursor = page["cursor"]
    assert sorted(found) == [("", 0, 1, "w1"), ("a", 0, 1, "w1"), ("b", 1, 2, "w1"), ("c", 0, 1, "w1")]


@pytest.mark.parametrize("field", ["group", "batch"])
async def test_a_peek_by_group_or_batch_matches_only_the_exact_name(client: Client, field: str) -> None:
    for name in ("customer-12", "customer-1", "Customer-1"):
        await client("PUT", f"/v1/batches/{name}", {})
        assert (await client("POST", f"{JOBS}/messages", {"body": name, field: name})).status == 201
    await client("POST", f"{JOBS}/messages", {"body": "about customer-1"})
    page = (await client("GET", f"{JOBS}/messages?{field}=customer-1")).json
    assert [message["body"] for message in page["messages"]] == ["customer-1"]
    assert (await client("GET", f"{JOBS}/messages?{field}=")).status == 422
