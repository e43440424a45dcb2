"""An operator can end the leases of workers that hang."""

from typing import Any

import pytest

from raftq.queues import commands, versions
from raftq.queues.commands import Release
from raftq.replication.commands import SetVersion
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded

QUEUE = "/v1/queues/jobs"


async def lease(client: Client, worker: str, count: int = 1) -> list[Any]:
    reply = await client("POST", f"{QUEUE}/lease", {"max": count}, headers={"Raftq-Worker": worker})
    messages = reply.json["messages"]
    assert len(messages) == count
    return list(messages)


async def end(client: Client, **wanted: Any) -> list[str]:
    """End the selected leases, and return the ids of the messages that are ready again."""
    reply = await client("POST", f"{QUEUE}/leases/end", wanted)
    assert reply.status == 200, reply
    assert reply.json["messages"] == len(reply.json["ids"])
    return list(reply.json["ids"])


async def test_the_messages_of_a_worker_are_ready_again_without_a_failure(client: Client) -> None:
    ids = await client.enqueue(*range(90))
    hangs = await lease(client, "hangs", 40)
    works = await lease(client, "works", 50)
    await client("POST", f"{QUEUE}/ack", {"receipts": [hangs[0]["receipt"]]})
    assert await end(client, worker="hangs") == ids[1:40]
    late = await client("POST", f"{QUEUE}/ack", {"receipts": [hangs[1]["receipt"], works[1]["receipt"]]})
    assert [one["status"] for one in late.json["results"]] == ["gone", "done"]
    [again] = await client.lease()
    assert (again["id"], again["deliveries"], again["failures"]) == (ids[1], 2, 0)
    assert await end(client, worker="hangs") == []


async def test_chosen_messages_are_ready_again(client: Client) -> None:
    ids = await client.enqueue("a", "b", "c", "d")
    await lease(client, "w", 3)
    assert await end(client, ids=[ids[1], ids[3], "99-0-1"]) == [ids[1]]
    assert [one["id"] for one in await client.lease(max=9)] == [ids[1], ids[3]]


async def test_a_group_continues_when_the_lease_that_blocks_it_ends(client: Client) -> None:
    await client("PUT", QUEUE, {"max_leased_per_group": 1})
    messages = [{"body": at, "group": group} for at, group in enumerate(["a", "a", "b"])]
    made = (await client("POST", f"{QUEUE}/messages", {"messages": messages})).json["messages"]
    await lease(client, "w", 2)
    assert await client.lease() == []
    assert await end(client, group="a") == [made[0]["id"]]
    assert [one["body"] for one in await client.lease(max=9)] == [0]


async def test_leases_end_in_all_partitions(client: Client) -> None:
    await client("PUT", QUEUE, {"partitions": 3})
    for body in range(6):
        await client.enqueue(body)
    await lease(client, "w", 6)
    assert len(await end(client, worker="w")) == 6


async def test_a_lease_that_began_after_the_request_is_not_ended(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a worker that leases the messages again at once would lose them again and again."""
    await client.enqueue(*range(5))
    await lease(client, "w", 5)
    propose, taken = client.replica.propose, list[Any]()

    def then_lease(command: bytes, *options: Any, **named: Any) -> Any:
        done = propose(command, *options, **named)
        if not taken:
            taken.append(client.replica.apply(commands.LeaseBy("default/jobs", 5, 60_000, worker="w")))
        return done

    monkeypatch.setattr(client.replica, "propose", then_lease)
    assert len(await end(client, worker="w")) == 5
    assert len([one for one in client.replica.applied if isinstance(one, Release)]) == 1


@pytest.mark.machine_version(1)
async def test_a_lease_from_before_an_upgrade_can_be_ended(client: Client) -> None:
    [message] = await client.enqueue("a")
    await client.lease()
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    assert await end(client, ids=[message]) == [message]


@pytest.mark.parametrize(
    ("wanted", "field"),
    [
        ({}, "request"),
        ({"worker": "w", "group": "g"}, "request"),
        ({"ids": []}, "ids"),
        ({"ids": ["1.0.7"]}, "ids[0]"),
        ({"group": ""}, "group"),
    ],
)
async def test_a_wrong_choice_of_leases_is_refused(client: Client, wanted: Any, field: str) -> None:
    await client.enqueue("a")
    reply = await client("POST", f"{QUEUE}/leases/end", wanted)
    assert (reply.status, reply.json["field"]) == (422, field)


async def test_ending_leases_needs_admin_and_shows_in_the_activity(serve: Serve) -> None:
    client = await guarded(serve)
    admin, worker = bearer(client, "admin:jobs", "produce:jobs"), bearer(client, "consume:jobs")
    await client("POST", f"{QUEUE}/messages", {"body": 1}, headers=admin)
    await client("POST", f"{QUEUE}/lease", {}, headers=worker)
    [message] = (await client("GET", f"{QUEUE}/messages?state=leased", headers=worker)).json["messages"]
    wanted = {"ids": [message["id"]]}
    assert (await client("POST", f"{QUEUE}/leases/end", wanted, headers=worker)).status == 403
    assert (await client("POST", f"{QUEUE}/leases/end", wanted, headers=admin)).status == 200
    operator = bearer(client, "admin:*", namespace="*")
    [action, *_] = (await client("GET", "/v1/activity", headers=operator)).json["actions"]
    assert (action["did"], action["name"], action["changes"]) == ("leases ended", "jobs", {"messages": 1})


async def test_a_worker_that_hangs_stays_in_the_list_of_consumers(client: Client) -> None:
    await client.enqueue(1, 2, 3)
    begun_ms = client.replica.clock_ms
    [_, second] = await lease(client, "hangs", 2)
    await client("POST", f"{QUEUE}/ack", {"receipts": [second["receipt"]]})
    client.replica.clock_ms += 5_000
    await lease(client, "hangs")
    client.replica.clock_ms += 3_600_000
    [one] = (await client("GET", f"{QUEUE}/consumers")).json["consumers"]
    assert one == {
        "live": False,
        "worker": "hangs",
        "waiting": False,
        "leased": 2,
        "asked_at_ms": begun_ms + 5_000,
        "holds": 2,
        "holds_since_ms": begun_ms,
        "version": None,
        "app_version": None,
        "started_at_ms": None,
    }
    await end(client, worker="hangs")
    assert (await client("GET", f"{QUEUE}/consumers")).json["consumers"] == []
