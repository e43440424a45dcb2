"""`raftq why` and the metrics, for workers that wait for a declared setting, and for an adoption."""

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.api.trackers import waiting_workers
from raftq.api.trackers.waiting_workers import Wait, WaitingWorkers
from raftq.queues.features.groups import group_limits
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.diagnosis.helpers import causes_by_type
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"
STRICT = {"strict_order": True}
PATHS = pytest.mark.parametrize("path", ["/v1", QUEUE])


async def declare(client: Client, settings: dict[str, Any], worker: str = "new", *, admin: bool = True) -> Any:
    client.node.tokens_required = not admin
    token = {} if admin else bearer(client, "consume:*")
    response = await client("POST", f"{QUEUE}/declaration", settings, headers={"Raftq-Worker": worker} | token)
    client.node.tokens_required = False
    return response.json


async def wait_behind_a_lease(client: Client) -> None:
    await client.enqueue("a", "b")
    await client.lease(max=1, lease_seconds=3600)
    assert (await declare(client, STRICT))["obstacle"]["reason"] == "leased"


async def keep_waiting(client: Client, seconds: int) -> None:
    for _ in range(seconds // 15):
        client.replica.later(15)
        await declare(client, STRICT)


async def waiting_seconds(client: Client) -> dict[str, float]:
    text = (await client("GET", "/metrics")).data.decode()
    return {labels: float(value) for labels, value in re.findall(r"\nraftq_worker_waiting_seconds{(.*)} (.*)", text)}


@PATHS
@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_waiting_worker_replaces_the_advice_to_start_one(
    client: Client, path: str, partitions: int | None
) -> None:
    await client("PUT", QUEUE, {"partitions": partitions})
    await client.enqueue("a")
    client.replica.later(600)
    assert list(await causes_by_type(client, path)) == ["no-consumer"]

    await declare(client, STRICT | {"max_leased": 20}, admin=False)
    [cause] = (await causes_by_type(client, path)).values()
    assert (cause["type"], cause["level"], cause["worker"], cause["waiting"]) == ("waiting-worker", "stuck", "new", 1)
    assert "declares `strict_order` and `max_leased`, which the queue lacks. Its token lacks" in cause["text"]
    assert "`raftq queues set jobs --strict-order yes --max-leased 20`" in cause["help"]

    client.replica.later(21)
    assert list(await causes_by_type(client, path)) == ["no-consumer"], "the worker has exited"


@PATHS
async def test_a_waiting_worker_is_reported_for_an_empty_queue_until_it_may_work(client: Client, path: str) -> None:
    await client("PUT", QUEUE)
    await declare(client, STRICT, admin=False)
    assert "No message waits" in (await causes_by_type(client, path))["waiting-worker"]["text"]

    await client("PATCH", QUEUE, STRICT)
    await declare(client, STRICT, admin=False)
    assert (await causes_by_type(client, path), await waiting_seconds(client)) == ({}, {})


async def test_a_wait_behind_other_workers_is_stuck_after_five_minutes(client: Client) -> None:
    await wait_behind_a_lease(client)
    await keep_waiting(client, 285)
    cause = (await causes_by_type(client))["waiting-worker"]
    assert (cause["level"], "`raftq queues pause jobs`" in cause["help"]) == ("look", True)

    await keep_waiting(client, 15)
    assert (await causes_by_type(client))["waiting-worker"]["level"] == "stuck"
    labels = 'missing="strict_order",name="jobs",obstacle="leased",owner_namespace="default"'
    assert await waiting_seconds(client) == {labels: 300}

    await client("PUT", f"{QUEUE}/muted", {"types": ["waiting-worker"]})
    assert await waiting_seconds(client) == {}


async def test_the_obstacle_that_needs_a_person_is_named_first(client: Client) -> None:
    await wait_behind_a_lease(client)
    await declare(client, STRICT, "narrow", admin=False)

    cause = (await causes_by_type(client))["waiting-worker"]
    assert (cause["worker"], "1 other worker waits too" in cause["text"]) == ("narrow", True)
    assert "only while no job of the queue is running" in cause["help"]


async def test_a_worker_that_may_work_does_not_hide_a_waiting_one_of_the_same_name(client: Client) -> None:
    await wait_behind_a_lease(client)
    assert (await declare(client, {"max_leased": 5}))["missing"] == []
    assert "waiting-worker" in await causes_by_type(client)


async def test_a_queue_with_partitions_gets_no_command_that_would_fail(client: Client) -> None:
    await client("PUT", QUEUE, {"partitions": 2})
    for admin in True, False:
        await declare(client, {"rate_limit": 5}, admin=admin)
        advice = (await causes_by_type(client))["waiting-worker"]["help"]
        assert ("partitions" in advice, "`raftq" in advice) == (True, False)


async def test_a_missing_queue_is_a_warning_only_for_a_worker_that_could_not_prepare_it(client: Client) -> None:
    await declare(client, STRICT)
    assert await causes_by_type(client) == {}

    await declare(client, STRICT, admin=False)
    cause = (await causes_by_type(client))["waiting-worker"]
    assert (cause["level"], await waiting_seconds(client)) == ("look", {})
    assert "`raftq queues create jobs --strict-order yes`" in cause["help"]


async def test_a_new_leader_knows_since_when_the_workers_wait(client: Client, serve: Serve) -> None:
    await wait_behind_a_lease(client)
    await keep_waiting(client, 285)

    successor = await serve(tables_of=client)
    successor.replica.clock_ms = client.replica.clock_ms
    successor.node.follow(client.node.url, client.node)
    successor.replica.members = [PeerStatus("n2", "", "", "leader", True, True, None, None, None)]
    await successor.node.api.shared.members.poll()
    assert "waiting-worker" in await causes_by_type(successor)

    successor.replica.above = None
    successor.replica.leading = True
    successor.replica.leader = successor.replica.node_id
    await keep_waiting(successor, 15)
    assert list((await waiting_seconds(successor)).values()) == [300]


@PATHS
async def test_an_adoption_is_the_only_cause_until_it_ends(
    client: Client, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 2)
    await client("POST", f"{QUEUE}/messages", {"messages": [{"body": n, "group": "a"} for n in range(20)]})
    client.replica.later(600)
    await declare(client, STRICT)

    [cause] = (await causes_by_type(client, path)).values()
    assert (cause["type"], cause["level"], "sorting 20 messages" in cause["text"]) == ("adoption", "look", True)

    for _ in range(30):
        client.replica.later(0.01)
    client.node.api.shared.causes._findings_at = float("-inf")  # the other caches must notice the end themselves
    assert [cause["type"] for cause in (await client("GET", f"{path}/causes")).json["causes"]] == ["no-consumer"]


@pytest.mark.sweep
@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5), st.sampled_from([0, 1_000, 15_000])), max_size=60))
def test_the_memory_is_bounded_and_no_newcomer_restarts_a_wait(requests: list[tuple[int, int, int]]) -> None:
    now_ms = 0
    tracker = WaitingWorkers(lambda: now_ms)

    def record(queue: str, worker: str) -> None:
        obstacle: dict[str, Any] = {"reason": "leased", "detail": "", "needs_person": False}
        tracker.record(Wait(queue=queue, worker=worker, declared={"fair": True}, missing=["fair"], **obstacle))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(waiting_workers, "QUEUES_MAX", 3)
        patch.setattr(waiting_workers, "WORKERS_PER_QUEUE_MAX", 2)
        record("0", "steady")
        for queue, worker, pause_ms in requests:
            now_ms += pause_ms
            record(str(queue), str(worker))
            record("0", "steady")

            assert len(tracker._queues) <= 3
            assert max(map(len, tracker._queues.values())) <= 2
            assert {wait.since_ms for wait in tracker.of_queue("0")} == {0}
