"""Operations on whole queues: pause, purge, delete and redrive."""

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound, Refused
from raftq.client.models import NewMessage
from tests.client.fake_nodes import Node


async def test_purge_pause_resume_delete(client: AsyncClient) -> None:
    with pytest.raises(NotFound):
        await client.purge_queue("jobs")
    enqueued = await client.enqueue("jobs", [NewMessage(body=n) for n in range(3)])
    assert (await client.pause("jobs"))["paused"] is True
    assert await client.lease("jobs") == []
    assert (await client.resume("jobs"))["paused"] is False
    await client.delete_message("jobs", enqueued.messages[1].id)
    with pytest.raises(NotFound):
        await client.delete_message("jobs", enqueued.messages[1].id)
    await client.lease("jobs")
    with pytest.raises(Refused, match="leased"):
        await client.delete_message("jobs", enqueued.messages[0].id)
    assert await client.purge_queue("jobs", request_id="once") == 2
    assert await client.purge_queue("jobs", request_id="once") == 2


async def test_a_newer_message_replaces_an_older_one(client: AsyncClient) -> None:
    for body in ("old", "new"):
        await client.enqueue("jobs", [NewMessage(body=body, replace_key="k")])
    assert [message.body for message in await client.lease("jobs", max=10)] == ["new"]


async def test_the_state_of_a_redrive_with_a_filter_on_the_body_can_be_read(node: Node, client: AsyncClient) -> None:
    await client.define_queue("dead", {})
    wanted = {"$body": {"size": ["large"]}}
    assert (await client.redrive("dead", filter=wanted)).filter == wanted


async def test_redrive(node: Node, client: AsyncClient) -> None:
    await client.define_queue("jobs", {"dead_letter_queue": "dead"})
    await client.enqueue("jobs", [NewMessage(body=n, attributes={"n": n}) for n in range(4)])
    messages = await client.lease("jobs", max=10)
    await client.reject("jobs", [message.receipt for message in messages])
    with pytest.raises(NotFound):
        await client.redrive_state("dead")
    begun = await client.redrive("dead", filter={"n": [{"numeric": [">", 0]}]}, messages_per_second=10)
    assert (begun.state, begun.left) == ("running", 4)
    node.replica.later(0)
    state = await client.redrive_state("dead")
    assert (state.moved, state.skipped, state.filter) == (1, 1, {"n": [{"numeric": [">", 0]}]})
    assert (await client.cancel_redrive("dead")).state == "cancelled"
    await client.define_queue("other")
    await client.redrive("dead", to="other", max_redrives=1, limit=1)
    node.replica.later(1)
    assert (await client.redrive_state("dead")).state == "done"
    assert [message.body for message in await client.lease("other")] == [0]


async def test_causes_of_one_queue_and_of_all(node: Node, client: AsyncClient) -> None:
    for queue in ("jobs", "other"):
        await client.enqueue(queue, [NewMessage(body=1)])
        await client.pause(queue)
    assert [(cause.queue, cause.type, cause.level) for cause in await client.causes("jobs")] == [
        ("jobs", "paused", "look")
    ]
    assert {cause.queue for cause in await client.causes()} == {"jobs", "other"}
    assert await client.mute_causes("jobs", ["paused"]) == await client.muted_causes("jobs") == ["paused"]
    assert await client.causes("jobs") == []
    assert await client.mute_causes("jobs", []) == []
    with pytest.raises(NotFound):
        await client.causes("missing")


async def test_groups_of_a_queue_that_limits_them(client: AsyncClient) -> None:
    await client.define_queue("jobs", {"max_leased_per_group": 1})
    await client.enqueue("jobs", [NewMessage(body=at, group=f"customer-{at % 600}") for at in range(1_000)])
    found = await client.groups("jobs")
    assert len(found) == 600
    assert {(one.group, one.ready) for one in found} >= {("customer-0", 2), ("customer-599", 1)}


async def test_history_has_the_range_that_the_caller_asks_for(client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    assert len((await client.history("jobs"))["ready"]) == 60
    found = await client.history("jobs", range_seconds=600)
    assert (len(found["ready"]), found["step_seconds"], found["marks"]) == (10, 60, [])
