"""A replay and an undo respect the rights, limits and settings of their target, and say why they refuse."""

# ruff: noqa: F811 - `library` is a fixture

import pytest

from raftq import NewMessage
from raftq.api.repairs import queue_copy
from raftq.client.models import NextMessage
from tests.api.repairs.replays_helpers import REPLAY, UNDO, bodies, library, live, purge  # noqa: F401
from tests.api.token_helpers import bearer


@pytest.mark.parametrize("lacks", ["admin:other", "produce:other"])
async def test_an_undo_into_another_queue_needs_the_rights_for_it(cluster, library, lacks):
    client, grants = cluster.client, {"admin:jobs", "read:jobs", "produce:jobs", "admin:other", "produce:other"}
    await client.enqueue("a")
    await purge(cluster)
    client.node.tokens_required = True
    weak, strong = bearer(client, *grants - {lacks}), bearer(client, *grants)
    index = client.replica.index
    assert (await client("POST", UNDO, {"to": "other"}, headers=weak)).status == 403
    assert client.replica.index == index
    assert (await client("POST", UNDO, {"to": "other"}, headers=strong)).status == 200


async def test_an_undo_does_not_combine_an_old_period_with_a_new_rate_limit(cluster, library):
    await library.define_queue("jobs", {"rate_limit": 5, "rate_seconds": 60, "max_leased": 2})
    await cluster.client.enqueue("a")
    await purge(cluster, "DELETE")
    await library.define_queue("jobs", {"rate_limit": 100})
    before = await library.queue_settings("jobs")
    await library.undelete_queue("jobs")
    after = await library.queue_settings("jobs")
    assert (after["rate_limit"], after["rate_seconds"], after["max_leased"]) == (100, before["rate_seconds"], 2)


@pytest.mark.sweep
@pytest.mark.parametrize("state", ["ready", "leased", "delayed"])
@pytest.mark.parametrize(("limit", "value"), [("max_messages", 2), ("max_bytes", 2500)])
async def test_a_replay_fills_the_remaining_room_and_names_the_limit(cluster, library, state, limit, value):
    await cluster.run_jobs(*["x" * 1000] * 3)
    await library.enqueue("jobs", [NewMessage(body="y" * 1000, delay_seconds=900 if state == "delayed" else 0)])
    if state == "leased":
        await cluster.client.lease()
    await library.change_queue("jobs", {limit: value})
    first, second = [await cluster.client("POST", REPLAY, {}) for _ in range(2)]
    assert (first.json["enqueued"], second.status) == (1, 429)
    assert f"would exceed {limit}" in second.json["detail"]


@pytest.mark.parametrize(
    "message", [NewMessage(body="x" * 1000), NewMessage(body=1, then=[NextMessage(queue="other", body="x" * 1000)])]
)
async def test_large_messages_and_chains_are_copied_in_smaller_pages(cluster, library, monkeypatch, message):
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 100)
    monkeypatch.setattr(queue_copy, "PAGE_BYTES", 1500)
    await library.enqueue("jobs", [message] * 5)
    assert [len(page) for page in queue_copy.paginate(live(cluster))] == [2, 2, 1]


@pytest.mark.sweep
@pytest.mark.parametrize(("begun", "changed"), [({}, {"to": "other"}), ({"to": "other"}, {})])
async def test_an_undo_that_has_begun_keeps_its_target(cluster, library, begun, changed):
    await library.enqueue("jobs", [NewMessage(body=body) for body in "abcde"])
    await purge(cluster)
    target = begun.get("to", "jobs")
    await library.define_queue(target, {})
    for _ in range(4):
        await cluster.client("POST", UNDO, begun)
        if (await library.peek(target)).messages:
            break
    reply = await cluster.client("POST", UNDO, changed)
    assert (reply.status, reply.json["reason"]) == (409, "other-target")
    assert f"fill {target}: continue it {'with --to other' if begun else 'without --to'}" in reply.json["detail"]
    await library.undelete_queue("jobs", **begun)
    assert [each.body for each in (await library.peek(target)).messages] == [*"abcde"]


async def test_a_repeated_replay_finds_a_new_job_behind_many_copies(cluster, library):
    await cluster.run_jobs(*"abc")
    await library.replay_archived("jobs")
    await cluster.settle("ack", await cluster.client.lease(max=20))
    await cluster.run_jobs("new")
    await library.replay_archived("jobs", again=True)
    assert "new" in bodies(cluster)
