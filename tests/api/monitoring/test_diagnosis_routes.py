"""The routes behind `raftq why`, which report the causes of stuck work."""

import asyncio
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftq.api.diagnosis import cause_finder, metrics_summary, queue_rules
from raftq.api.diagnosis.cause_types import Finding
from raftq.api.monitoring import diagnosis_routes, metrics
from raftq.api.trackers import consumer_records
from raftq.api.trackers.consumer_records import ConsumerTracker, usual_wait
from raftq.queues.commands import DefineQueueWithOptions, QueueSettings
from raftq.queues.views.view import Delivery
from raftq.replication.replica import OutcomeUnknown
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded

CAUSES = "/v1/queues/jobs/causes"


async def types(client: Client, path: str = "/v1/causes") -> list[str]:
    client.node.forget_causes()
    return [f"{one['type']} {one['level']}" for one in (await client("GET", path)).json["causes"]]


async def test_a_queue_without_consumers_is_stuck_after_5_minutes(client: Client) -> None:
    await client.enqueue("a", "b")
    assert await types(client) == []
    assert await types(client, CAUSES) == ["no-consumer look"]
    client.replica.later(300)
    assert await types(client) == await types(client, CAUSES) == ["no-consumer stuck"]
    [found] = (await client("GET", CAUSES)).json["causes"]
    assert found["text"].startswith("No consumer has asked for messages of `jobs` since ")
    assert found["text"].endswith(" UTC. 2 messages wait.")
    assert (found["queue"], found["waiting"]) == ("jobs", 2)
    [message] = await client.lease()
    assert await types(client) == await types(client, CAUSES) == ["long-wait look"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
    assert await types(client) == await types(client, CAUSES) == []


async def test_causes_of_queues_that_only_wait_are_found_once(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """With thousands of queues, evaluating their causes for each request would keep the leader busy."""
    found: list[str] = []
    find = queue_rules.find

    def counting(facts: queue_rules.QueueFacts) -> Iterator[Finding]:
        found.append(facts.queue.key)
        return find(facts)

    monkeypatch.setattr(queue_rules, "find", counting)
    for queue in ("jobs", "other"):
        await client("POST", f"/v1/queues/{queue}/messages", {"body": 1})
    client.replica.later(300)
    before = await types(client)
    found.clear()
    assert await types(client) == before == ["no-consumer stuck", "no-consumer stuck"]
    assert found == []
    await client.enqueue("b")
    assert await types(client) == before
    assert found == ["default/jobs"]
    client.replica.later(600)
    await types(client)
    assert len(found) == 3


async def test_causes_are_not_looked_for_while_no_queue_changes(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cause_finder, "_CACHE_SECONDS", 0)
    monkeypatch.setattr(cause_finder, "_IDLE_CACHE_SECONDS", 3600)
    await client.enqueue("a")
    assert (await client("GET", "/v1/causes")).json["causes"] == []
    client.replica.later(300)
    assert (await client("GET", "/v1/causes")).json["causes"] == []
    await client.enqueue("a", queue="other")
    [found] = (await client("GET", "/v1/causes")).json["causes"]
    assert found["queue"] == "jobs"
    await client.lease()
    assert (await client("GET", "/v1/causes")).json["causes"] == []


@pytest.mark.parametrize("path", ["/v1/causes", CAUSES, "/metrics/detailed"])
async def test_a_follower_waits_while_the_leader_looks_for_causes(
    client: Client, serve: Serve, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """Otherwise, the node would do the same work again."""
    monkeypatch.setattr(metrics, "_CAUSES_TIMEOUT_SECONDS", 60.0)
    follower, search_seconds = await serve(), 300.0
    await follower("PUT", "/v1/queues/jobs", {})
    await client.enqueue("a")
    client.replica.later(300)
    follower.node.follow("http://x")

    async def ask(node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        if within < search_seconds:
            raise OutcomeUnknown(f"{node} did not answer in time")
        return await client.node.api.on_peer_request(name, data)

    follower.replica.call_peer = ask  # type: ignore[method-assign]
    assert b'"no-consumer"' in (await follower("GET", path)).data


async def test_a_follower_looks_for_causes_itself_when_the_leader_that_it_asked_is_lost(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis_routes, "_LEADER_POLL_SECONDS", 0.001)
    await client.enqueue("a")
    client.replica.later(300)
    client.node.follow("http://x")

    async def ask(node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        client.replica.leader = None
        return await asyncio.Future()

    client.replica.call_peer = ask  # type: ignore[method-assign]
    assert await types(client) == ["no-consumer stuck"]


async def test_a_worker_that_runs_once_an_hour_is_no_cause(client: Client) -> None:
    for hour in range(3):
        await client.enqueue(hour)
        client.replica.later(3500)
        if hour:
            assert await types(client) == []
        [message] = await client.lease()
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
        client.replica.later(100)


async def test_a_paused_queue_with_messages_says_so(client: Client) -> None:
    await client.enqueue("a")
    await client("POST", "/v1/queues/jobs/pause", {})
    assert await types(client) == ["paused look"]
    assert (await client("GET", CAUSES)).json["causes"][0]["text"].startswith("`jobs` has been paused since ")
    await client("POST", "/v1/queues/jobs/resume", {})
    assert await types(client) == []


async def test_a_muted_cause_is_not_listed(client: Client) -> None:
    await client.enqueue("a")
    await client("POST", "/v1/queues/jobs/pause", {})
    reply = await client("PUT", "/v1/queues/jobs/muted", {"types": ["paused"]})
    assert reply.json == {"muted": ["paused"]}
    assert await types(client) == []
    assert (await client("GET", CAUSES)).json == {"causes": [], "muted": ["paused"]}
    assert (await client("PUT", "/v1/queues/jobs/muted", {"types": ["pause"]})).status == 422
    await client("PUT", "/v1/queues/jobs/muted", {"types": []})
    assert await types(client) == ["paused look"]


async def test_a_type_that_is_muted_for_a_partitioned_queue_is_muted_for_each_partition(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    await client.enqueue("a")
    await client("POST", "/v1/queues/jobs/pause", {})
    assert await types(client) == ["paused look"]
    await client("PUT", "/v1/queues/jobs/muted", {"types": ["paused"]})
    assert await types(client) == await types(client, CAUSES) == []


async def test_a_queue_whose_messages_are_all_delayed_says_when_the_next_is_due(client: Client) -> None:
    await client("POST", "/v1/queues/jobs/messages", {"body": 1, "delay_seconds": 20_400})
    assert await types(client) == []
    text = (await client("GET", CAUSES)).json["causes"][0]["text"]
    assert text == "The only message is delayed. The next is due in 5 h 40 min."


async def test_the_next_of_many_delayed_messages_is_found(client: Client) -> None:
    messages = [{"body": at, "delay_seconds": 20_400 - at} for at in range(120)]
    await client("POST", "/v1/queues/jobs/messages", {"messages": messages})
    text = (await client("GET", CAUSES)).json["causes"][0]["text"]
    assert text == "All 120 messages are delayed. The next is due in 5 h 38 min."


async def test_a_queue_at_its_rate_limit_says_so_while_messages_wait(client: Client) -> None:
    await client.enqueue("a", "b")
    options = {"rate": 1, "rate_ms": 1_500}
    client.replica.apply(DefineQueueWithOptions("default/jobs", QueueSettings(), options=options))
    assert await types(client, CAUSES) == ["no-consumer look"]
    await client.lease()
    assert await types(client) == []
    [found] = (await client("GET", CAUSES)).json["causes"]
    text = "`jobs` is at its rate limit: at most 1 message is leased in 1.5 s. 1 message waits."
    assert (found["type"], found["text"], found["waiting"]) == ("rate-limit", text, 1)
    client.replica.later(2)
    assert await types(client, CAUSES) == []
    await client.lease()
    assert await types(client, CAUSES) == []
    client.replica.later(400)
    await client.enqueue("c", "d")
    client.replica.apply(
        DefineQueueWithOptions("default/jobs", QueueSettings(), options=options | {"rate_ms": 3_600_000})
    )
    await client.lease()
    client.replica.later(300)
    assert await types(client) == []
    assert await types(client, CAUSES) == ["rate-limit look"]


async def test_a_queue_at_max_leased_says_so_instead_of_lacking_workers(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1})
    await client.enqueue("a", "b")
    await client.lease(lease_seconds=3600)
    assert await types(client) == []
    [found] = (await client("GET", CAUSES)).json["causes"]
    text = "`jobs` is at its concurrency limit: `max_leased` allows 1 message to be leased at once. 1 message waits."
    assert (found["type"], found["text"], found["waiting"]) == ("lease-limit", text, 1)
    client.replica.later(400)
    assert sorted(await types(client, CAUSES)) == ["lease-limit look", "long-lease look"]


async def test_a_partition_that_waits_for_the_leases_of_another_does_not_lack_workers(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 2})
    await client.enqueue("a")
    await client.enqueue("b")
    await client.lease()
    assert await types(client, CAUSES) == ["lease-limit look"]


async def test_a_partition_lacks_workers_after_another_has_left_room_under_max_leased(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased": 1, "partitions": 2})
    await client.enqueue("a")
    await client.enqueue("b")
    [message] = await client.lease()
    assert await types(client) == []
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
    client.replica.later(400)
    assert await types(client) == ["no-consumer stuck"]


async def test_a_queue_whose_groups_are_at_their_rate_limit_says_so(client: Client) -> None:
    settings = QueueSettings(max_leased_per_group=9)
    options = {"group_rate": 2, "rate_ms": 60_000}
    client.replica.apply(DefineQueueWithOptions("default/jobs", settings, options=options))
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "ada"}] * 5})
    await client.lease(max=9)
    [found] = (await client("GET", CAUSES)).json["causes"]
    text = "`jobs` is at its rate limit: at most 2 messages of a group are leased in 1 min. 3 messages wait."
    assert (found["type"], found["text"]) == ("rate-limit", text)


async def test_a_full_queue_says_so(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_messages": 2})
    await client.enqueue("a", "b")
    assert await types(client) == ["full look"]


@pytest.mark.sweep
async def test_a_message_that_fails_again_and_again_deserves_a_look(client: Client) -> None:
    [message] = await client.enqueue("a")
    for _ in range(10):
        assert await types(client) == []
        [leased] = await client.lease()
        await client("POST", "/v1/queues/jobs/nack", {"receipts": [leased["receipt"]], "reason": "500 from partner"})
    assert await types(client) == ["failing-message look"]
    text = (await client("GET", CAUSES)).json["causes"][0]["text"]
    assert text == f'{message} has failed 10 times, last with "500 from partner". It is ready or leased again.'


async def test_a_queue_says_that_its_messages_wait_for_one_that_has_failed(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    for at in range(3):
        await client("POST", "/v1/queues/jobs/messages", {"body": at, "group": "ada"})
    [leased] = await client.lease()
    nack = {"receipts": [leased["receipt"]], "reason": "500 from partner", "delay_seconds": 4}
    await client("POST", "/v1/queues/jobs/nack", nack)
    assert await types(client) == []
    found = {cause["type"]: cause["text"] for cause in (await client("GET", CAUSES)).json["causes"]}
    assert set(found) == {"failing-message", "group-limit"}
    text = f'{leased["id"]} has failed 1 time, last with "500 from partner". The next attempt is in 4 s.'
    assert found["failing-message"] == text
    client.replica.later(4)
    await client.lease()
    assert "failing-message" not in await types(client, CAUSES)


async def test_dead_letters_deserve_a_look_and_need_no_worker(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "jobs.dead"})
    await client.enqueue("a")
    [leased] = await client.lease()
    await client("POST", "/v1/queues/jobs/reject", {"receipts": [leased["receipt"]], "reason": "no such mailbox"})
    client.replica.later(3600)
    assert await types(client) == ["dead-letters look"]
    [found] = (await client("GET", "/v1/queues/jobs.dead/causes")).json["causes"]
    assert found["text"] == '`jobs.dead` has 1 dead letter: 1 "no such mailbox".'


async def test_a_schedule_whose_tick_was_refused_is_stuck(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_messages": 1})
    await client.enqueue("a")
    await client("PUT", "/v1/schedules/nightly", {"interval_seconds": 60, "queue": "jobs", "message": {"body": 1}})
    client.replica.later(60)
    assert await types(client) == ["failing-schedule stuck", "full look"]


async def test_group_keys_and_ids_need_the_scope_read(serve: Serve) -> None:
    client = await guarded(serve)
    admin = bearer(client, "admin:*", "produce:*", "consume:*")
    [message] = (await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=admin)).json["messages"]
    for _ in range(10):
        leased = (await client("POST", "/v1/queues/jobs/lease", {}, headers=admin)).json["messages"]
        receipts = {"receipts": [leased[0]["receipt"]]}
        await client("POST", "/v1/queues/jobs/nack", receipts, headers=admin)
    for grant, shown in (("read:jobs", True), ("produce:jobs", False)):
        [found] = (await client("GET", CAUSES, headers=bearer(client, grant))).json["causes"]
        assert (message["id"] in found["text"], "message" in found) == (shown, shown)
    assert (await client("GET", "/v1/causes", headers=bearer(client, "read:other"))).json == {"causes": []}


async def test_a_worker_that_hangs_is_silent_until_it_extends(client: Client) -> None:
    await client.enqueue(*range(5))
    headers = {"Raftq-Worker": "worker-3"}
    leased = await client("POST", "/v1/queues/jobs/lease", {"max": 5, "lease_seconds": 600}, headers=headers)
    client.replica.later(299)
    assert await types(client) == []
    client.replica.later(1)
    assert await types(client) == ["silent-worker stuck"]
    text = (await client("GET", CAUSES)).json["causes"][0]["text"]
    assert text.startswith("`worker-3` has leased 5 messages of `jobs` since ")
    assert text.endswith(" UTC, and has not extended a lease or requested messages since then.")
    receipts = [one["receipt"] for one in leased.json["messages"]]
    await client("POST", "/v1/queues/jobs/extend", {"receipts": receipts, "lease_seconds": 600})
    assert await types(client) == []


async def test_a_worker_that_is_alive_and_takes_much_longer_than_others_is_named(client: Client) -> None:
    """The worker's handler may hang while its client library keeps extending the lease."""
    for _ in range(3):
        await client.enqueue("short")
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [(await client.lease())[0]["receipt"]]})
        client.replica.later(60)
        await client.node.api.shared.history.sample_queues()
    await client.enqueue(*range(3))
    headers = {"Raftq-Worker": "worker-3"}
    leased = await client("POST", "/v1/queues/jobs/lease", {"lease_seconds": 60}, headers=headers)
    [message] = leased.json["messages"]

    async def go_on(seconds: int) -> None:
        for _ in range(seconds // 30):
            client.replica.later(30)
            extended = {"receipts": [message["receipt"]], "lease_seconds": 60}
            await client("POST", "/v1/queues/jobs/extend", extended)

    await go_on(30)
    assert await types(client) == await types(client, CAUSES) == []
    await go_on(30)
    assert await types(client) == ["long-lease look"]
    [found] = (await client("GET", CAUSES)).json["causes"]
    assert (found["type"], found["worker"], found["message"]) == ("long-lease", "worker-3", message["id"])
    assert found["text"].startswith(f"`worker-3` has worked on {message['id']} of `jobs` since ")
    assert found["text"].endswith(" UTC. Other jobs take less than 1 s. 2 messages wait.")
    await go_on(240)
    assert await types(client) == ["long-lease stuck"], "no other message is in work"
    await client.lease()
    assert await types(client) == ["long-lease look"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
    assert "long-lease look" not in await types(client)


async def test_a_worker_that_hangs_in_the_first_minute_of_a_queue_is_named(client: Client) -> None:
    history = client.node.api.shared.history
    await history.sample_queues()
    await client.enqueue(*range(20))
    done = await client.lease(max=10, lease_seconds=600)
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [one["receipt"] for one in done]})
    hang = await client.lease(max=4, lease_seconds=600)
    for _ in range(3):
        await history.sample_queues()
        client.replica.later(30)
        await client(
            "POST", "/v1/queues/jobs/extend", {"receipts": [one["receipt"] for one in hang], "lease_seconds": 600}
        )
    [found] = (await client("GET", CAUSES)).json["causes"]
    assert found["type"] == "long-lease"
    assert found["text"].endswith("Other jobs take less than 1 s. 6 messages wait.")


async def test_a_queue_names_the_group_that_waits_its_message_and_worker(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "ada"}] * 3})
    await client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": "worker-3"})
    [found] = (await client("GET", CAUSES)).json["causes"]
    assert found["type"] == "group-limit"
    assert " `ada` waits for 1-0-1, which `worker-3` has leased since " in found["text"]


@pytest.mark.parametrize(("settings", "kind"), [({}, "long-lease"), ({"max_leased_per_group": 1}, "blocked-group")])
async def test_messages_that_wait_for_a_cancelled_job_are_explained_although_long_jobs_are_normal(
    client: Client, settings: dict[str, int], kind: str
) -> None:
    await client("PUT", "/v1/queues/jobs", settings)
    await client.node.api.shared.history.sample_queues()
    await client.enqueue("long")
    [message] = await client.lease(lease_seconds=600)
    for _ in range(3):
        client.replica.later(60)
        await client.node.api.shared.history.sample_queues()
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [message["receipt"]]})
    client.replica.later(60)
    await client.node.api.shared.history.sample_queues()

    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "ada"}] * 2})
    [message] = await client.lease(lease_seconds=600)
    client.replica.later(61)
    assert not [each for each in await types(client, CAUSES) if each.startswith(kind)]

    await client("POST", f"/v1/queues/jobs/messages/{message['id']}/cancel", {})
    client.node.forget_causes()
    [cause] = [cause for cause in (await client("GET", CAUSES)).json["causes"] if cause["type"] == kind]
    assert cause["level"] == "look"
    assert cause["help"].startswith(f"The job {message['id']} was cancelled, and keeps its slot and its group")
    assert f"`raftq leases end jobs --message {message['id']}`" in cause["help"]


@pytest.mark.parametrize(("acked", "level"), [(3, "stuck"), (0, "look")])
async def test_the_list_of_all_queues_has_each_hung_job_that_its_queue_calls_stuck(
    client: Client, acked: int, level: str
) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    await client.node.api.shared.history.sample_queues()
    for _ in range(acked):
        await client.enqueue("short")
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [(await client.lease())[0]["receipt"]]})
        client.replica.later(60)
        await client.node.api.shared.history.sample_queues()
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "ada"}] * 3})
    await client.lease(lease_seconds=600)
    client.replica.later(61)
    assert await types(client, CAUSES) == [f"blocked-group {level}"]
    assert await types(client) == (["blocked-group stuck"] if acked else [])


@pytest.mark.parametrize(
    ("settings", "kind", "level"), [({}, "long-lease", "look"), ({"max_leased_per_group": 1}, "blocked-group", "stuck")]
)
async def test_a_job_of_a_few_minutes_raises_no_alert(
    client: Client, settings: dict[str, int], kind: str, level: str
) -> None:
    async def counted_after(seconds: int) -> list[str]:
        client.replica.later(seconds)
        await client("POST", "/v1/queues/jobs/extend", {"receipts": [message["receipt"]], "lease_seconds": 600})
        assert await types(client) == [f"{kind} {level}"]
        findings = await diagnosis_routes.find_locally(client.node.api.shared, None)
        return [f"{labels.type} {labels.level}" for labels in metrics_summary.to_labels(findings)]

    await client("PUT", "/v1/queues/jobs", settings)
    await client.node.api.shared.history.sample_queues()
    for _ in range(3):
        await client.enqueue("short")
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [(await client.lease())[0]["receipt"]]})
        client.replica.later(60)
        await client.node.api.shared.history.sample_queues()
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "a"}] * (1 + len(settings))})
    [message] = await client.lease(lease_seconds=600)
    assert await counted_after(240) == []
    assert await counted_after(61) == [f"{kind} {level}"]


async def test_a_job_of_an_hour_is_no_cause_once_such_a_job_has_finished(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    for at in range(3):
        await client("POST", "/v1/queues/jobs/messages", {"body": at, "group": "ada"})
    history = client.node.api.shared.history
    for expected in (["long-wait look"], []):
        [message] = await client.lease(lease_seconds=1200)
        receipts = {"receipts": [message["receipt"]]}
        for _ in range(9):
            await history.sample_queues()
            client.replica.later(400)
            assert await types(client) == expected
            await client("POST", "/v1/queues/jobs/extend", receipts | {"lease_seconds": 1200})
        await client("POST", "/v1/queues/jobs/ack", receipts)


async def test_a_silent_worker_blocks_the_group_of_its_message(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    for at in range(3):
        await client("POST", "/v1/queues/jobs/messages", {"body": at, "group": "customer-4711"})
    await client("POST", "/v1/queues/jobs/lease", {"lease_seconds": 600}, headers={"Raftq-Worker": "worker-3"})
    client.replica.later(300)
    assert await types(client) == ["blocked-group stuck"]
    [found] = (await client("GET", CAUSES)).json["causes"]
    assert found["text"].startswith("1-0-1 blocks the group `customer-4711`: `worker-3` has leased it since ")
    assert found["text"].endswith(" UTC. 2 messages wait.")
    client.replica.later(300)
    assert await types(client) == ["no-consumer stuck"]


@pytest.mark.parametrize(
    ("away_seconds", "found"),
    [
        (None, ["no-consumer stuck", "silent-worker stuck"]),
        (10.0, []),
        (300.0, ["silent-worker stuck"]),
    ],
)
async def test_consumers_may_have_asked_a_node_that_does_not_answer(
    serve: Serve, away_seconds: float | None, found: list[str]
) -> None:
    leader, other = await serve(), await serve()
    await leader.enqueue("a")
    await leader.enqueue("b", queue="exports")
    await leader.lease("exports", lease_seconds=800)
    leader.replica.later(400)
    other.replica.clock_ms = leader.replica.clock_ms
    [peer] = other.replica.status().peers
    leader.replica.members = [replace(peer, id="n2", reachable=away_seconds is None, silent_seconds=away_seconds)]

    async def ask(node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        return await other.node.api.on_peer_request(name, data)

    leader.replica.call_peer = ask  # type: ignore[method-assign]
    assert [one for one in await types(leader) if "node" not in one] == found


async def test_a_node_remembers_after_a_restart_how_often_consumers_come(tmp_path: Path) -> None:
    now = 1_000_000_000

    def consumers() -> ConsumerTracker:
        found = ConsumerTracker(lambda: now, tmp_path)
        found.start()
        return found

    first = consumers()
    now += 3_600_000
    first.record_lease("default/jobs", "hourly", now, [Delivery(0, 1, 1, 0, now - 3_000_000, b"")])
    await first.close()
    now += 60_000
    second = consumers()
    assert second.since == first.since
    assert usual_wait(second.active_periods("default/jobs"), second.since) == 3000
    await second.close()


async def test_a_node_that_restarts_often_forgets_the_oldest_queues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise queues that a program uses only once would fill the memory."""
    monkeypatch.setattr(consumer_records, "_TRACKED_MAX", 2)
    queues = "abcdef"
    for asked in ("ab", "cd", "ef", ""):
        consumers = ConsumerTracker(lambda: 1000, tmp_path)
        consumers.start()
        for queue in asked:
            consumers.record_request(queue, "worker", 1000)
        await consumers.close()
    assert [queue for queue in queues if consumers.active_periods(queue)] == ["e", "f"]


def test_only_the_last_active_periods_of_a_queue_are_kept() -> None:
    tracker = ConsumerTracker(lambda: 0, None)
    for hour in range(20):
        tracker.record_request("default/jobs", "worker", hour * 3_600_000)
    assert [period.began / 3600 for period in tracker.active_periods("default/jobs")] == [*range(12, 20)]


def test_a_queue_with_one_consumer_takes_less_than_1200_bytes() -> None:
    tracker = ConsumerTracker(lambda: 0, None)
    tracemalloc.start()
    try:
        for number in range(1000):
            tracker.record_request(f"default/{number}", "worker", 0)
        assert tracemalloc.get_traced_memory()[0] < 1000 * 1200
    finally:
        tracemalloc.stop()


def test_the_queue_that_was_asked_least_recently_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_records, "_TRACKED_MAX", 2)
    consumers = ConsumerTracker(lambda: 1000, None)
    for queue, worker in (("b", "x"), ("a", "x"), ("b", "x"), ("c", "x")):
        consumers.record_request(queue, worker, 1000)
    assert [len(consumers.for_queue(queue)) for queue in "abc"] == [0, 1, 1]


@pytest.mark.parametrize(("settings", "kind"), [({}, "long-lease"), ({"max_leased_per_group": 1}, "blocked-group")])
async def test_a_long_job_may_hang_only_if_its_progress_stands_still(
    client: Client, settings: dict[str, int], kind: str
) -> None:
    await client("PUT", "/v1/queues/jobs", settings)
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "a"}] * 2})
    [message] = (await client("POST", "/v1/queues/jobs/lease", {"lease_seconds": 200})).json["messages"]

    async def advice_after(seconds: int, progress: int) -> list[str]:
        client.replica.later(seconds)
        await client("POST", "/v1/queues/jobs/extend", {"receipts": [message["receipt"]], "progress": progress})
        return [cause["help"] for cause in (await client("GET", CAUSES)).json["causes"] if cause["type"] == kind]

    [unknown] = await advice_after(70, progress=1)
    assert unknown.startswith("The job reports its progress.")
    assert await advice_after(25, progress=2) == await advice_after(25, progress=3) == []
    for _ in range(3):
        advice = await advice_after(25, progress=3)
    assert advice[0].startswith(("The handler may be hanging.", "Restart that worker."))


@pytest.mark.parametrize("limit", ["max_leased", "max_leased_per_group", "rate_limit"])
async def test_more_workers_are_not_advised_for_a_full_queue_at_its_limit(client: Client, limit: str) -> None:
    async def advice() -> str:
        [text] = [cause["help"] for cause in (await client("GET", CAUSES)).json["causes"] if cause["type"] == "full"]
        return str(text)

    await client("PUT", "/v1/queues/jobs", {"max_messages": 3, limit: 1})
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": "a"}] * 3})
    assert f"That helps only up to the queue's `{limit}`." in await advice()
    await client.lease()
    assert (await advice()).startswith(f"More workers do not help, because the queue is limited by `{limit}`.")
    await client("POST", "/v1/queues/jobs/pause")
    assert (await advice()).startswith("Resume the queue.")


async def test_a_message_that_was_acked_at_last_is_not_reported_as_failing(client: Client) -> None:
    async def lease(count: int) -> list[str]:
        leased = (await client("POST", "/v1/queues/jobs/lease", {"max": count})).json["messages"]
        return [message["receipt"] for message in leased]

    await client.enqueue("flaky", "good")
    for _ in range(queue_rules.FAILURES_MIN):
        await client("POST", "/v1/queues/jobs/nack", {"receipts": await lease(1), "delay_seconds": 0})
    flaky, _ = await lease(2)
    assert await types(client, CAUSES) == ["failing-message look"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [flaky]})
    assert await types(client, CAUSES) == []


async def test_a_rate_limited_group_is_found_among_many_running_groups(client: Client) -> None:
    settings, options = QueueSettings(max_leased_per_group=9), {"group_rate": 1, "rate_ms": 60_000}
    client.replica.apply(DefineQueueWithOptions("default/jobs", settings, options=options))
    groups = [*map(str, range(60)), "zoe", "zoe"]
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "group": group} for group in groups]})
    await client.lease(max=100)
    assert [cause["type"] for cause in (await client("GET", CAUSES)).json["causes"]] == ["rate-limit"]
