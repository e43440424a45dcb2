"""`raftq why` names discards, long waits, blocked groups and stopped producers, with advice that works."""

from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from raftq.api.diagnosis import dead_letter_reasons, peer_discards, producer_rules
from raftq.api.diagnosis.cause_finder import CauseFinder
from raftq.api.request.peer_client import PeerResponses
from raftq.api.trackers.producer_records import Producer, ProducerTracker
from raftq.queues import versions
from raftq.queues.commands import DeleteQueue
from raftq.queues.expiry import Expire
from raftq.requests import EXPIRED_TASK
from tests.api.conftest import Client, Serve
from tests.api.diagnosis.helpers import causes_by_type as causes
from tests.api.diagnosis.helpers import post, redacted
from tests.api.observed_machine import restart

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client(serve: Serve) -> Client:
    client = await serve()
    restart(client)
    return client


def wait(client: Client, seconds: int) -> None:
    client.replica.later(seconds)
    client.replica.apply(Expire())


async def send(client: Client, count: int = 1, path: str = JOBS, by: str = "web", **fields: Any) -> None:
    await post(client, f"{path}/messages", {"messages": [{"body": 1, **fields}] * count}, headers={"Raftq-Worker": by})


async def lease(client: Client, count: int = 1) -> list[str]:
    return [message["receipt"] for message in (await post(client, f"{JOBS}/lease", {"max": count}))["messages"]]


async def settle(client: Client, how: str = "ack", count: int = 1, **fields: Any) -> None:
    await post(client, f"{JOBS}/{how}", {"receipts": await lease(client, count), **fields})


async def discard(client: Client) -> None:
    await send(client, expires_seconds=1)
    wait(client, 1)


async def has_discard_gauge(client: Client, count: int) -> bool:
    return f"\nraftq_recently_discarded_messages {count}.0\n".encode() in (await client("GET", "/metrics")).data


@pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_every_kind_of_discard_is_reported_but_no_purge(client: Client, settings: dict[str, int]) -> None:
    await client("PUT", JOBS, {"max_failures": 1, "retention_seconds": 20, **settings})
    await send(client)
    await post(client, f"{JOBS}/purge", {})
    assert await causes(client) == {}
    await send(client)
    await lease(client)
    await send(client)
    await send(client, expires_seconds=1)
    wait(client, 31)
    for how in ("reject", "nack"):
        await send(client, attributes={"kind": "Mail"})
        await settle(client, how, reason="no mailbox")
    cause = (await causes(client))["discarded-jobs"]
    assert "1 was rejected, 2 failed too often and 2 expired. The last one, for `Mail`," in cause["text"]
    assert ", because it had no `dead_letter_queue`: " in cause["text"]
    assert (cause["level"], cause["reason"]) == ("look", "no mailbox")
    assert "replay jobs --outcome dropped --outcome expired --since" in cause["help"]
    text = await redacted(client, "discarded-jobs")
    assert not any(secret in text for secret in ("Mail", "mailbox"))
    assert await has_discard_gauge(client, 5)
    wait(client, 3600)
    assert await causes(client) == {}
    assert await has_discard_gauge(client, 0)
    assert "discarded-jobs" in await causes(client, JOBS)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "archive", "routing_key", "is_own"),
    [
        ("celeryev", "on", "worker.heartbeat", True),
        ("reply.shop.pidbox", "off", "1", True),
        ("cache.broadcast", "off", "", True),
        ("renamed-events", "off", "worker.heartbeat", True),
        ("news.broadcast", "on", "", False),
        ("cards", "off", "cards", False),
    ],
)
async def test_only_celerys_own_messages_wait_and_expire_unreported(
    client: Client, name: str, archive: str, routing_key: str, is_own: bool
) -> None:
    path = f"/v1/queues/{name}"
    await send(client, path=path, expires_seconds=60, attributes={"routing_key": routing_key})
    assert (await client("PUT", f"{path}/archive", {"mode": archive})).status == 200
    wait(client, 50)
    assert (await causes(client, path) == {}) == is_own
    wait(client, 1000)
    assert (await causes(client) == {}) == is_own
    assert await has_discard_gauge(client, 0 if is_own else 1)


@pytest.mark.sweep
async def test_a_long_wait_names_its_end_and_what_is_ahead(client: Client) -> None:
    await send(client, 1000, attributes={"kind": "Import"}, group="acme")
    for step in range(13):
        await send(client, attributes={"kind": "Reset"})
        await settle(client, count=5)
        wait(client, 10)
        if step == 4:
            assert "long-wait" in await causes(client, JOBS)
            assert await causes(client) == {}
    await lease(client)
    assert (await causes(client))["long-wait"]["text"] == (
        "947 messages wait in `jobs`, the oldest for 2 min 10 s. At 0.5 acks a second, measured over 1 min, the last "
        "one starts in about 32 min. The backlog will be gone in about 39 min. In a sample, 100 % are for `Import`. "
        "About 100 % are in the group `acme`."
    )
    text = await redacted(client, "long-wait")
    assert not any(secret in text for secret in ("Import", "acme"))


async def test_a_priority_starves_until_it_is_served(client: Client) -> None:
    await send(client, 2)
    await send(client, priority=5)
    for _ in range(3):
        await send(client, 10, priority=5)
        await settle(client, count=10)
        wait(client, 15)
        found = await causes(client, JOBS)
    assert "priority 5 keeps the workers busy" in found["starved-priority"]["text"]
    await settle(client, count=2)
    await send(client, priority=5)
    assert await causes(client, JOBS) == {}


@pytest.mark.parametrize("remedy", ["cancel", "--max-failures 3"])
async def test_the_advice_for_a_group_that_is_blocked_forever_works(client: Client, remedy: str) -> None:
    await client("PUT", JOBS, {"max_leased_per_group": 1})
    await send(client, 8, group="main")
    for _ in range(3):
        await lease(client)
        wait(client, 31)
    assert (await causes(client))["failing-group"]["waiting"] == 7
    await lease(client)
    found = await causes(client, JOBS)
    cause = found["failing-group"]
    assert (cause["waiting"], cause["group"], remedy in cause["help"]) == (7, "main", True)
    assert "group-limit" not in found, "its advice is to wait"
    assert "main" not in await redacted(client, "failing-group")
    if remedy == "cancel":
        await post(client, f"{JOBS}/messages/{cause['message']}/cancel", {})
    else:
        await client("PATCH", JOBS, {"dead_letter_queue": "jobs.dead", "max_failures": 3})
    wait(client, 31)
    [message] = (await post(client, f"{JOBS}/lease", {}))["messages"]
    assert message["id"] != cause["message"]
    assert "failing-group" not in await causes(client)


async def test_late_acks_are_no_attempts_and_show_that_the_lease_is_too_short(client: Client) -> None:
    await send(client, 3)
    for _ in range(4):
        receipts = await lease(client, 3)
        wait(client, 31)
        await client("POST", f"{JOBS}/ack", {"receipts": receipts})
    found = await causes(client)
    assert found["failing-jobs"]["text"].startswith("All 12 attempts")
    for cause in found.values():
        assert "12 acks came after their lease had expired" in cause["text"]
        assert "--lease-seconds" in cause["help"]


async def beat_and_stop(client: Client, **fields: Any) -> None:
    for _ in range(6):
        await send(client, by="beat", **fields)
        wait(client, 30)
        await settle(client)
    wait(client, 240)


async def test_a_stopped_timer_is_reported_until_it_is_started_again(client: Client) -> None:
    await beat_and_stop(client)
    for path in ("/v1", JOBS):
        assert "`beat` enqueued into `jobs` every 30 s" in (await causes(client, path))["stopped-producer"]["text"]
    await send(client, by="new-beat")
    wait(client, 10)
    assert await causes(client) == {}


async def test_retries_at_a_fixed_interval_are_no_timer(client: Client) -> None:
    await beat_and_stop(client, delay_seconds=29)
    assert await causes(client) == {}


@pytest.mark.sweep
@pytest.mark.parametrize("other_node", ["idle", "used", "silent", "restarted"])
async def test_a_producer_that_may_use_another_node_has_not_stopped(client: Client, other_node: str) -> None:
    other = ProducerTracker()
    if other_node != "restarted":
        other.sends(client.replica.clock_ms)
    await beat_and_stop(client)
    if other_node == "used":
        other.record(Producer("default/jobs", "beat", None), 1, client.replica.clock_ms)
    with patch.object(client.node.api.shared, "producers", other):
        data = await client.node.api.on_peer_request(producer_rules.PEER_CALL, b"")
    responses = PeerResponses([], ["n2"]) if other_node == "silent" else PeerResponses([data], [])
    with patch.object(producer_rules, "query_peers", AsyncMock(return_value=responses)):
        assert ("stopped-producer" in await causes(client)) == (other_node == "idle")


@pytest.mark.sweep
@pytest.mark.parametrize("is_alive", [False, True])
async def test_a_silent_relay_is_reported_unless_its_heartbeats_continue(client: Client, is_alive: bool) -> None:
    for seconds in range(1, 20):
        await send(client, by="outbox-relay@db:1")
        await settle(client)
        wait(client, seconds)
    wait(client, 240)
    if is_alive:
        await client("GET", "/v1/token", headers={"Raftq-Worker": "outbox-relay@db:1"})
    assert list(await causes(client)) == ([] if is_alive else ["stopped-producer"])


async def test_discards_leave_the_list_once_the_queue_has_a_dead_letter_queue(client: Client) -> None:
    await discard(client)
    assert "discarded-jobs" in await causes(client)
    await client("PATCH", JOBS, {"dead_letter_queue": "jobs.dead"})
    assert await causes(client) == {}
    assert "archive replay" in (await causes(client, JOBS))["discarded-jobs"]["help"]


async def test_the_advised_replay_keeps_its_filters_so_that_repeating_it_runs_no_job_twice(client: Client) -> None:
    await discard(client)
    advice = (await causes(client))["discarded-jobs"]["help"]
    await send(client, expires_seconds=1)
    wait(client, 5)
    assert (await causes(client))["discarded-jobs"]["help"] == advice


async def test_a_heartbeat_of_another_token_does_not_hide_a_stopped_relay(client: Client) -> None:
    tracker, relay = client.node.api.shared.producers, "outbox-relay@db:1"
    await send(client)
    await settle(client)
    for seconds in range(1, 20):
        tracker.record(Producer("default/jobs", relay, "shop"), 1, client.replica.clock_ms)
        wait(client, seconds)
    wait(client, 240)
    await client("GET", "/v1/token", headers={"Raftq-Worker": relay})
    assert list(await causes(client)) == ["stopped-producer"]


async def test_a_message_that_was_delivered_meanwhile_has_not_been_passed_over(client: Client) -> None:
    await send(client)
    for _ in range(3):
        await send(client, 10, priority=5)
        assert "starved-priority" not in await causes(client, JOBS)
        await settle(client, count=10)
        await settle(client, "release")
        wait(client, 15)
        await causes(client, JOBS)


async def test_expired_dead_letters_need_a_longer_retention_and_no_dead_letter_queue(client: Client) -> None:
    await client("PUT", "/v1/queues/dead", {"retention_seconds": 20})
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    await send(client)
    await settle(client, "reject")
    wait(client, 30)
    advice = (await causes(client))["discarded-jobs"]["help"]
    assert ("set dead --retention-seconds" in advice, "dead.dead" in advice) == (True, False)


@pytest.mark.sweep
@pytest.mark.parametrize("cause", ["failing-jobs", "failing-queue"])
async def test_expired_celery_tasks_need_more_workers_and_no_redrive(client: Client, cause: str) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    for _ in range(12):
        wait(client, 5)
        await send(client, 2)
        await settle(client, "reject", reason=EXPIRED_TASK)
        if cause == "failing-jobs":
            await settle(client)
    found = await causes(client)
    assert all("raise `expires`" in found[kind]["help"] for kind in (cause, "dead-letters"))


@pytest.mark.sweep
@pytest.mark.parametrize("twin", [None, "delay", "ack", "long job", "restart", "pause"])
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_only_steady_releases_without_any_work_are_a_loop(
    client: Client, twin: str | None, settings: dict[str, int]
) -> None:
    await client("PUT", JOBS, {"lease_seconds": 600, **settings})
    for _ in range(4):
        await send(client, 25)
    if twin == "long job":
        await lease(client)
    for step in range(8):
        wait(client, 10)
        if twin != "restart" or step == 7:
            await settle(client, "release", 30, **({"delay_seconds": 1} if twin == "delay" else {}))
        if twin == "ack":
            await settle(client)
    if twin == "pause":
        await client("PATCH", JOBS, {"paused": True})
    await lease(client)
    for path in ("/v1", JOBS):
        assert ("release-loop" in await causes(client, path)) == (twin is None)
    if twin is None:
        await settle(client)
    assert "release-loop" not in await causes(client, JOBS)


@pytest.mark.sweep
@pytest.mark.parametrize(("count", "is_long"), [(200, True), (5, False)])
async def test_hours_of_slow_jobs_are_a_long_wait_before_and_after_the_first_ack(
    client: Client, count: int, is_long: bool
) -> None:
    await client("PUT", JOBS, {"lease_seconds": 600})
    await send(client, count)
    wait(client, 100)
    receipts = await lease(client)
    wait(client, 5)
    assert await causes(client, JOBS) == {}, "the worker has only just started"
    for _ in range(2):
        for _ in range(3):
            wait(client, 30)
            cause = (await causes(client, JOBS)).get("long-wait")
            assert (cause is not None and "waits at least another" in cause["text"]) == is_long
        await post(client, f"{JOBS}/ack", {"receipts": receipts})
        receipts = await lease(client)
        assert ("long-wait" in await causes(client, JOBS)) == is_long
    assert await causes(client) == {}


async def test_a_dead_letter_that_retention_removes_is_reported_with_that_reason(client: Client) -> None:
    await client("PUT", "/v1/queues/dead", {"retention_seconds": 20})
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    await send(client)
    await settle(client, "reject")
    wait(client, 21)
    cause = (await causes(client))["discarded-jobs"]
    assert ": 1 dead letter outlived the queue's retention." in cause["text"]
    assert "no `dead_letter_queue`" not in cause["text"]
    assert "raftq queues set dead --retention-seconds" in cause["help"]
    assert "raftq messages redrive dead ID... --to QUEUE" in cause["help"], "other queues may share it"


async def test_implicit_dead_letters_are_reported_with_the_retention_that_they_follow(client: Client) -> None:
    await client("PUT", JOBS, {"retention_seconds": 7200})
    await send(client)
    await settle(client, "reject", reason="no mailbox")

    [cause] = (await causes(client)).values()
    assert (cause["type"], cause["queue"]) == ("dead-letters", "jobs.dead")
    assert cause["text"].endswith("Each is discarded after 2 h, the retention of `jobs`.")


async def test_a_restarted_leader_reports_the_discards_that_other_nodes_remember(client: Client) -> None:
    await discard(client)
    before = (await causes(client))["discarded-jobs"]
    data = await client.node.api.on_peer_request(peer_discards.PEER_CALL, b"\xc0")  # msgpack for None: all queues
    restart(client)
    assert await causes(client) == {}
    with patch.object(peer_discards, "query_peers", AsyncMock(return_value=PeerResponses([data, data], ["n4"]))):
        for path in ("/v1", JOBS):
            assert (await causes(client, path))["discarded-jobs"] == before
        for seconds, is_same_incident in ((60, True), (4000, False)):
            wait(client, seconds)
            await discard(client)
            assert ((await causes(client))["discarded-jobs"]["help"] == before["help"]) == is_same_incident
        await client("DELETE", JOBS)
        assert await causes(client) == {}


@pytest.mark.parametrize("is_acked_late", [True, False])
async def test_a_job_that_only_outlasts_its_lease_is_not_to_be_cancelled(client: Client, is_acked_late: bool) -> None:
    await send(client)
    for _ in range(11):
        receipts = await lease(client)
        wait(client, 31)
        if is_acked_late:
            await client("POST", f"{JOBS}/ack", {"receipts": receipts})
    found = await causes(client)
    assert ("cancel" in found["failing-message"]["help"]) != is_acked_late
    assert ("crashing" in found["crash-loop"]["text"]) != is_acked_late


async def test_reasons_from_an_earlier_count_are_labelled(client: Client) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    for text in ("1 dead letter: 1 ", "2 dead letters. At the last count: 1 "):
        await send(client)
        await settle(client, "reject")
        with patch.object(dead_letter_reasons, "monotonic", side_effect=[0, 0, 1]):  # the count takes a second
            assert text in (await causes(client))["dead-letters"]["text"]


async def test_a_message_that_has_just_arrived_is_not_delayed_by_a_long_job(client: Client) -> None:
    await client("PUT", JOBS, {"lease_seconds": 600})
    await client.node.api.shared.history.sample_queues()
    await send(client, 101)
    await settle(client, count=100)
    wait(client, 60)
    await client.node.api.shared.history.sample_queues()
    await lease(client)
    wait(client, 70)
    await send(client)
    assert await causes(client) == {}
    wait(client, 15)
    assert "long-lease" in await causes(client)


@pytest.mark.parametrize("second", [EXPIRED_TASK, "timeout"])
async def test_the_advised_redrive_leaves_out_expired_tasks(client: Client, second: str) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    for reason in ("no mailbox", second):
        await send(client)
        await settle(client, "reject", reason=reason)
    advice = (await causes(client))["dead-letters"]["help"]
    assert ("redrive dead --reason" in advice) == ("raise `expires`" in advice) == (second == EXPIRED_TASK)


async def test_a_queue_that_is_deleted_during_the_search_does_not_fail_it(client: Client) -> None:
    async def delete_and_find(*arguments: Any, find: Any = CauseFinder._find_waits, **options: Any) -> Any:
        client.replica.apply(DeleteQueue("default/jobs"))
        return await find(*arguments, **options)

    await send(client)
    wait(client, 90)
    with patch.object(CauseFinder, "_find_waits", delete_and_find):
        assert list(await causes(client, JOBS)) == ["no-consumer"]
