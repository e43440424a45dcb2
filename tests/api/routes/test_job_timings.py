"""The percentiles of wait time and run time, in the statistics and the metrics of queues."""

from typing import Any
from unittest.mock import patch

import pytest

from raftq.queues.views.trackers import job_timings
from raftq.queues.views.trackers.job_timings import JobTimings
from tests.api.conftest import Client
from tests.api.observed_machine import restart


@pytest.fixture(autouse=True)
def _newest_version(client: Client) -> None:
    restart(client)
    client.replica.clock_ms = 1_800_000_000_000


async def timings(client: Client, path: str = "/v1/queues/jobs/stats") -> tuple[Any, Any]:
    """Return [p50, p99] of the wait time and of the run time, each None without measurements."""
    stats = (await client("GET", path)).json
    wait, run = (stats[name] and [stats[name]["p50"], stats[name]["p99"]] for name in ("wait_seconds", "run_seconds"))
    return wait, run


def about(*seconds: float) -> Any:
    return pytest.approx(list(seconds), rel=1 / 32)


async def settle(client: Client, messages: list[Any], how: str = "ack", queue: str = "jobs") -> None:
    reply = await client("POST", f"/v1/queues/{queue}/{how}", {"receipts": [item["receipt"] for item in messages]})
    assert reply.status == 200


async def run_jobs(client: Client, count: int, wait_ms: int, run_ms: int, queue: str = "jobs") -> list[Any]:
    await client.enqueue(*range(count), queue=queue)
    client.replica.clock_ms += wait_ms
    messages = await client.lease(queue, max=count)
    client.replica.clock_ms += run_ms
    await settle(client, messages, queue=queue)
    return messages


async def test_percentiles_count_messages_and_cover_five_minutes(client: Client) -> None:
    await client.enqueue(1, queue="idle")
    await run_jobs(client, 98, 200, 20)
    await run_jobs(client, 2, 9_000, 4_000)
    expected = (about(0.2, 9), about(0.02, 4))
    assert await timings(client) == await timings(client, "/v1/stats") == expected
    assert await timings(client, "/v1/queues/idle/stats") == (None, None)
    client.replica.clock_ms += 300_000
    assert await timings(client) == expected
    client.replica.clock_ms += 60_000
    assert await timings(client) == (None, None)


async def test_followers_have_the_timings_too(client: Client) -> None:
    await run_jobs(client, 1, 10, 20)
    client.node.follow("http://x")
    assert await timings(client, "/v1/queues/jobs/stats?consistency=stale") == ([0.01, 0.01], [0.02, 0.02])


async def test_a_job_that_runs_across_a_restart_has_its_whole_run_time(client: Client) -> None:
    await client.enqueue(1)
    messages = await client.lease()
    restart(client)
    client.replica.clock_ms += 20_000
    await settle(client, messages)
    assert await timings(client) == (None, about(20, 20))


async def test_the_wait_ends_at_the_first_lease_and_only_an_ack_has_a_run_time(client: Client) -> None:
    await client.enqueue(1)
    client.replica.clock_ms += 10
    await settle(client, await client.lease(), "nack")
    assert await timings(client) == ([0.01, 0.01], None)
    client.replica.clock_ms += 5_000
    messages = await client.lease()
    client.replica.clock_ms += 30
    await settle(client, messages)
    client.replica.clock_ms += 5_000
    await settle(client, messages)  # a repeated ack
    assert await timings(client) == ([0.01, 0.01], [0.03, 0.03])


async def test_an_initial_delay_is_no_wait_time(client: Client) -> None:
    await client("POST", "/v1/queues/jobs/messages", {"body": 1, "delay_seconds": 3600})
    client.replica.later(3600)
    client.replica.clock_ms += 25
    assert await client.lease()
    assert await timings(client) == ([0.025, 0.025], None)


async def test_a_message_taken_without_a_lease_has_both_times(client: Client) -> None:
    await client.enqueue(1)
    client.replica.clock_ms += 25
    assert (await client("POST", "/q/jobs/take")).status == 200
    assert await timings(client) == ([0.025, 0.025], [0, 0])


async def test_the_acks_of_a_transaction_count_only_if_it_succeeds(client: Client) -> None:
    await client("PUT", "/v1/queues/full", {"max_messages": 1})
    await client.enqueue(1, queue="full")
    await client.enqueue(1)
    [message] = await client.lease()
    client.replica.clock_ms += 20
    ack = {"ack": {"queue": "jobs", "receipts": [message["receipt"]]}}
    enqueue = {"enqueue": {"queue": "full", "messages": [{"body": 2}]}}
    assert (await client("POST", "/v1/transactions", {"operations": [ack, enqueue]})).status == 409
    assert (await timings(client))[1] is None
    assert (await client("POST", "/v1/transactions", {"operations": [ack]})).status == 200
    assert (await timings(client))[1] == [0.02, 0.02]


async def test_a_partitioned_queue_has_the_timings_of_all_partitions(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    await run_jobs(client, 9, 10, 20, "jobs.0")
    await client.enqueue(1, queue="jobs.1")
    client.replica.clock_ms += 1_000
    messages = await client.lease("jobs")
    client.replica.clock_ms += 2_000
    await settle(client, messages)
    assert await timings(client) == (about(0.01, 1), about(0.02, 2))
    assert await timings(client, "/v1/queues/jobs.0/stats") == ([0.01, 0.01], [0.02, 0.02])


async def test_timings_survive_a_purge_but_not_a_deletion(client: Client) -> None:
    await run_jobs(client, 1, 10, 20)
    await client.enqueue(1)
    assert (await client("POST", "/v1/queues/jobs/purge")).status == 200
    assert await timings(client) == ([0.01, 0.01], [0.02, 0.02])
    await client("DELETE", "/v1/queues/jobs")
    await client.enqueue(1)
    assert await timings(client) == (None, None)


@pytest.mark.sweep
async def test_sampled_jobs_weigh_as_much_as_the_first_jobs_of_a_minute(client: Client) -> None:
    await client.enqueue(*range(300))
    messages = await client.lease(max=300)
    with patch.object(JobTimings, "_run_times", autospec=True, side_effect=JobTimings._run_times) as measure:
        for number, message in enumerate(messages):
            client.replica.clock_ms += 1_000 * (number == 130)
            await settle(client, [message])
    assert measure.call_count < 150
    assert (await timings(client))[1] == about(1, 1)


async def test_queues_beyond_the_memory_limit_count_only_in_the_sum(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_timings, "BINS_MAX", 12)
    await run_jobs(client, 1, 10, 10, "first")
    await run_jobs(client, 1, 20, 20)
    assert await timings(client) == (None, None)
    assert await timings(client, "/v1/stats") == ([0.01, 0.02], [0.01, 0.02])


@pytest.mark.sweep
@pytest.mark.plants_defects
async def test_a_bug_in_the_measurement_does_not_fail_the_job(client: Client) -> None:
    with patch.object(job_timings, "_spread", side_effect=KeyError("bug")):
        await run_jobs(client, 1, 10, 20)
    assert (await client("GET", "/v1/queues/jobs/stats")).json["totals"]["acked"] == 1


async def test_only_queues_with_recent_jobs_have_prometheus_series(client: Client) -> None:
    await client.enqueue(1, queue="idle")
    await run_jobs(client, 1, 10, 20)
    for path, label in (("/metrics", ""), ("/metrics/detailed", '{queue="jobs"}')):
        lines = (await client("GET", path)).data.decode().splitlines()
        assert [line for line in lines if line.startswith(("raftq_queue_wait", "raftq_queue_run"))] == [
            f"raftq_queue_wait_p50_seconds{label} 0.01",
            f"raftq_queue_wait_p99_seconds{label} 0.01",
            f"raftq_queue_run_p50_seconds{label} 0.02",
            f"raftq_queue_run_p99_seconds{label} 0.02",
        ]


async def test_a_receipt_with_an_impossible_queue_number_is_no_internal_error(client: Client) -> None:
    await client.enqueue("job")
    with patch.object(JobTimings, "_on_bug") as on_bug:
        await client("POST", "/v1/queues/jobs/ack", {"receipts": [f"{2**32}.1.0"]})
    on_bug.assert_not_called()
