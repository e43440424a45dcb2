"""A queue in which messages wait and nothing finishes is reported, with advice that has not just failed."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftq.api.diagnosis.past_work import average_job_ms
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import causes_by_type, post, redacted

pytestmark = pytest.mark.sweep

JOBS = "/v1/queues/jobs"


async def lease(client: Client, seconds: int = 40_000) -> list[str]:
    leased = await post(client, f"{JOBS}/lease", {"lease_seconds": seconds}, headers={"Raftq-Worker": "web-1"})
    return [message["receipt"] for message in leased["messages"]]


async def causes_after(client: Client, minutes: int) -> dict[str, Any]:
    await client.node.api.shared.history.sample_queues()
    for _ in range(minutes):
        await causes_by_type(client)
        client.replica.later(60)
        await client.node.api.shared.history.sample_queues()
    return await causes_by_type(client)


async def test_a_queue_stays_reported_when_its_hanging_job_starts_again(client: Client) -> None:
    await causes_after(client, 0)
    await client.enqueue(*range(9))
    await post(client, f"{JOBS}/ack", {"receipts": await lease(client)})
    await lease(client)
    hanging = (await causes_after(client, 2))["long-lease"]
    assert "raftq leases end" in hanging["help"]
    await post(client, f"{JOBS}/leases/end", {"worker": "web-1"})
    assert set(await causes_by_type(client)) == {"long-wait"}
    receipts = await lease(client)
    assert hanging["message"] not in await redacted(client, "long-wait")
    for minutes, kind in ((0, "long-wait"), (2, "long-lease")):
        [cause] = (await causes_after(client, minutes)).values()
        assert (cause["type"], cause["level"]) == (kind, "look")
        assert f"raftq messages cancel jobs {hanging['message']}" in cause["help"]
        assert "leases end" not in cause["help"]
        assert set(await causes_by_type(client, JOBS)) == {kind}
    await post(client, f"{JOBS}/ack", {"receipts": receipts})
    assert await causes_by_type(client) == {}


@pytest.mark.parametrize("settings", [{}, {"partitions": 4}, {"max_leased": 1}, {"rate_limit": 1}, {"fair": True}])
async def test_a_standstill_is_reported_for_hours_until_nothing_waits(client: Client, settings: Any) -> None:
    await client("PUT", JOBS, settings)
    await post(client, f"{JOBS}/messages", {"messages": [{"body": 1, "group": "a"}] * 3})
    await lease(client)
    assert await causes_after(client, 4) == {}
    for minutes in (1, 120):
        cause = (await causes_after(client, minutes))["long-wait"]
        assert (cause["queue"], cause["waiting"]) == ("jobs", 2)
    await post(client, f"{JOBS}/purge", {})
    assert await causes_by_type(client) == {}


async def test_a_pause_does_not_count(client: Client) -> None:
    await client.enqueue(1, 2)
    await post(client, f"{JOBS}/pause", {})
    assert set(await causes_after(client, 10)) == {"paused"}
    await post(client, f"{JOBS}/resume", {})
    await lease(client)
    assert await causes_after(client, 4) == {}
    assert set(await causes_after(client, 1)) == {"long-wait"}


@pytest.mark.parametrize("kind", ["long-wait", "long-lease"])
async def test_a_muted_queue_may_stand_still(client: Client, kind: str) -> None:
    await client.enqueue(1, 2)
    await client("PUT", f"{JOBS}/muted", {"types": [kind]})
    await lease(client)
    assert await causes_after(client, 7) == {}


async def test_a_job_is_exempt_while_its_progress_changes(client: Client) -> None:
    await client.enqueue(1, 2)
    receipts = await lease(client)
    for progress in range(5):
        await post(client, f"{JOBS}/extend", {"receipts": receipts, "progress": progress, "lease_seconds": 40_000})
        assert await causes_after(client, 2) == {}
    assert set(await causes_after(client, 4)) == {"long-wait"}


async def test_the_wait_for_an_hourly_worker_does_not_count(client: Client) -> None:
    for hour in range(2):
        await client.enqueue(1, 2)
        assert bool(await causes_after(client, 58)) == (hour == 0)
        receipts = await lease(client)
        assert bool(await causes_after(client, 0)) == (hour == 0)
        await post(client, f"{JOBS}/ack", {"receipts": receipts + await lease(client)})


async def test_a_retry_that_has_just_become_ready_is_no_standstill(client: Client) -> None:
    await client.enqueue(1)
    await post(client, f"{JOBS}/nack", {"receipts": await lease(client), "delay_seconds": 590})
    await causes_after(client, 9)
    assert await lease(client) == []
    assert await causes_after(client, 1) == {}


async def test_a_worker_that_has_stopped_asking_may_only_be_blocked(client: Client) -> None:
    await client.enqueue(1, 2)
    await post(client, f"{JOBS}/ack", {"receipts": await lease(client)})
    [cause] = (await causes_after(client, 6)).values()
    assert cause["help"].startswith("Its last consumer was `web-1`. If that worker still runs, it is blocked")


async def test_a_missing_leader_takes_the_place_of_all_standstills(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.enqueue(1, 2)
    await lease(client)
    assert set(await causes_after(client, 6)) == {"long-wait"}
    status = replace(client.replica.status(), leader=None, leaderless_seconds=360.0)
    monkeypatch.setattr(client.replica, "status", lambda: status)
    assert set(await causes_by_type(client)) == {"no-majority"}


async def test_a_worker_that_has_just_finished_a_long_job_is_not_missing(client: Client) -> None:
    await client.enqueue(1, 2)
    receipts = await lease(client)
    client.replica.later(900)
    await post(client, f"{JOBS}/ack", {"receipts": receipts})
    assert await causes_by_type(client) == {}
    assert set(await causes_after(client, 2)) == {"no-consumer"}


def test_leases_since_the_last_ack_do_not_make_long_jobs_usual() -> None:
    assert average_job_ms([1, 1, 4, 4, 4], [0, 2, 2, 0, 0], 60_000) == 30_000


async def test_a_queue_that_may_lack_a_worker_is_reported_if_its_job_hangs(client: Client) -> None:
    await client.enqueue(1, 2)
    await client("PUT", f"{JOBS}/muted", {"types": ["no-consumer"]})
    assert await causes_after(client, 10) == {}
    receipts = await lease(client)
    assert await causes_after(client, 4) == {}
    await post(client, f"{JOBS}/release", {"receipts": receipts})
    await lease(client)
    assert set(await causes_after(client, 2)) == {"long-wait"}


async def test_a_purge_ends_a_standstill(client: Client) -> None:
    await client.enqueue(1, 2)
    await lease(client)
    assert set(await causes_after(client, 6)) == {"long-wait"}
    await post(client, f"{JOBS}/purge", {})
    await client.enqueue(3)
    assert await causes_by_type(client) == {}
