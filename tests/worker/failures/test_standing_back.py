"""One broken worker kills no good job, and failures that no worker is spared change nothing. In virtual time."""

import asyncio
import logging
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage, Rejected, RetryLater, Worker
from raftq.worker.failures.standing_back import LOOKS_PER_SECOND_MAX
from tests.client.memory_node import URL
from tests.worker.failures.circuit_breaker_scenarios_helpers import in_virtual_time
from tests.worker.failures.standing_back_helpers import CountingNode, Fleet, missing_secret, outage
from tests.worker.helpers import QUEUE, at_work
from tests.worker.virtual_time import now

pytestmark = pytest.mark.sweep

STRICT = {"max_leased_per_group": 1, "strict_order": True}


@pytest.fixture(autouse=True)
def _without_logs_of_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their tracebacks would take most of the time."""
    monkeypatch.setattr("raftq.worker.failures.failure_log.FailureLog.log", lambda *_, **__: None)


@pytest.mark.quick
@in_virtual_time
async def test_a_broken_worker_kills_no_job_of_a_backlog() -> None:
    async with Fleet(retries=3, concurrency=2) as fleet:
        await fleet.send(range(50))
        assert await fleet.drain() == 0
        assert now() < 20


@pytest.mark.parametrize(
    ("settings", "groups", "options"),
    [
        ({"result_seconds": 600}, 0, {}),
        ({"partitions": 4}, 0, {}),
        (STRICT, 40, {}),
        ({"max_leased": 6}, 0, {}),
        ({}, 0, {"total_concurrency": 2}),
    ],
    ids=["results", "partitions", "strict", "max-leased", "total-concurrency"],
)
@in_virtual_time
async def test_no_job_dies_with_these_settings(settings: dict[str, Any], groups: int, options: dict[str, Any]) -> None:
    async with Fleet(settings=settings, retries=4, concurrency=2, **options) as fleet:
        await fleet.send(range(120), groups=groups)
        assert await fleet.drain() == 0
        assert now() < 45
        assert all(
            fleet.attempts[job][0][1] > fleet.attempts[job - groups][-1][1] for job in range(groups, 120) if groups
        )


@pytest.mark.extended
@in_virtual_time
async def test_default_retries_protect_jobs_of_two_minutes() -> None:
    """All failed jobs are in their backoff for minutes, in which no other worker has anything to finish."""
    async with Fleet(seconds=120, concurrency=2) as fleet:
        await fleet.send(range(32))
        assert await fleet.drain() == 0


@in_virtual_time
async def test_two_broken_workers_kill_no_job() -> None:
    async with Fleet(4, lambda worker, job: missing_secret(worker // 2, job), retries=4, concurrency=2) as fleet:
        await fleet.send(range(150))
        assert await fleet.drain() == 0


@in_virtual_time
async def test_earlier_dead_letters_do_not_prevent_the_proof() -> None:
    async with Fleet(check=outage, retries=3, concurrency=2) as fleet:
        await fleet.send(range(-40, 0))
        assert await fleet.drain() == 40

        fleet.check = missing_secret
        await fleet.send(range(100))
        assert await fleet.drain() == 40


@in_virtual_time
async def test_a_worker_that_is_broken_for_one_task_runs_the_other_and_is_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Fleet(seconds=0.1) as fleet:
        for job in range(60):
            await fleet.send([job])
            await fleet.send([job], "other")
            await asyncio.sleep(0.5)

        assert fleet.others[0] >= 10
        [cause] = await fleet.causes()
        assert (cause.type, cause.worker[:3], cause.reason) == ("failing-worker", "w0@", "KeyError: 'API_KEY'")
        assert "attempts of `work` have failed" in cause.text
        gauge = f'raftq_worker_standing_back{{queue="{QUEUE}",handler="work",error="KeyError"}} 1\n'
        assert [gauge in worker.counts.as_text() for worker in fleet.workers] == [True, False, False]
        assert caplog.text.count("this worker seems broken: work fails here with KeyError: 'API_KEY'") == 1


@pytest.mark.parametrize("has_codec", [False, True])
@in_virtual_time
async def test_with_a_codec_the_report_has_nothing_of_the_error(has_codec: bool, caplog) -> None:
    codec = SimpleNamespace(encode=lambda data: data[::-1], decode=lambda data: data[::-1])
    async with Fleet(concurrency=2, codec=codec if has_codec else None) as fleet:
        await fleet.send(range(60))
        await fleet.drain()

        [cause] = await fleet.causes()
        assert "attempts of `work` have failed" in cause.text
        for part in "KeyError", "API_KEY":
            assert any(part in header for header in fleet.node.reports) != has_codec
        assert 'error="KeyError"} 1' in fleet.workers[0].counts.as_text()
        assert "API_KEY" not in fleet.workers[0].counts.as_text()
        assert "work fails here with KeyError: 'API_KEY'" in caplog.text


@in_virtual_time
async def test_the_report_outlasts_a_pause_in_the_jobs_but_not_forever() -> None:
    async with Fleet(concurrency=2) as fleet:
        await fleet.send(range(60))
        await fleet.drain()

        await asyncio.sleep(120)
        assert "standing_back" in fleet.workers[0].counts.as_text()
        assert "failing-worker" in [cause.type for cause in await fleet.causes()]

        await asyncio.sleep(240)
        assert "standing_back" not in fleet.workers[0].counts.as_text()
        assert await fleet.causes() == []


@in_virtual_time
async def test_a_repaired_worker_works_again_and_withdraws_its_report(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftq.worker")
    async with Fleet(concurrency=2) as fleet:
        await fleet.send(range(150))
        await asyncio.sleep(8)
        assert fleet.standing_back() == [0]

        fleet.check = lambda *_: None
        await fleet.drain()
        assert list(fleet.done.values()).count(0) > 15
        assert "failing-worker" not in [cause.type for cause in await fleet.causes()]
        assert "work has succeeded again" in caplog.text
        assert not fleet.workers[0].counts.standing_back.queues


@in_virtual_time
async def test_a_worker_runs_last_attempts_again_once_the_others_have_stopped() -> None:
    async with Fleet(seconds=0.2, retries=2, backoff_seconds=lambda attempt, _: 0.5 if attempt == 1 else 6) as fleet:
        await fleet.send(range(200))
        await asyncio.sleep(3)
        assert fleet.standing_back() == [0]

        fleet.check = lambda *_: None
        for worker in fleet.workers[1:]:
            worker.stop()
        stopped_at = now()
        assert await fleet.drain() == 0
        assert now() - stopped_at < 35


@in_virtual_time
async def test_a_job_that_only_one_worker_can_run_still_finds_it() -> None:
    def local_file(worker: int, job: int) -> None:
        if (job % 15 == 14) != (worker == 0):
            raise FileNotFoundError

    async with Fleet(2, local_file, 0.05, retries=18, backoff_seconds=lambda *_: 0.3) as fleet:
        for job in range(90):
            await fleet.send([job])
            await asyncio.sleep(0.15)
        assert await fleet.drain() == 0


@pytest.mark.parametrize("workers", [1, 3])
@in_virtual_time
async def test_an_outage_keeps_the_times_of_the_retries(workers: int, caplog: pytest.LogCaptureFixture) -> None:
    async with Fleet(workers, outage, retries=3, backoff_seconds=1) as fleet:
        await fleet.send(range(30))
        await asyncio.sleep(3)
        await fleet.send(range(30, 50))  # the first jobs become dead letters while these still fail
        assert await fleet.drain() == 50

    for attempts in fleet.attempts.values():
        assert [later[1] - earlier[1] for earlier, later in pairwise(attempts)] == pytest.approx([1, 2, 4], abs=0.3)
    assert fleet.node.read_jobs <= 100 * workers, "only a worker's first look reads jobs while nothing succeeds"
    assert "seems broken" not in caplog.text


@in_virtual_time
async def test_the_end_of_an_outage_blames_no_worker_that_has_had_no_job_since(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def until_ten(worker: int, job: int) -> None:
        if now() < 10:
            outage(worker, job)

    async with Fleet(2, until_ten, backoff_seconds=20) as fleet:
        await fleet.send(range(20))
        await asyncio.sleep(12)
        await fleet.client.pause(QUEUE)
        await asyncio.sleep(10)
        await fleet.client.resume(QUEUE)
        await fleet.drain()
        await asyncio.sleep(6)

        await fleet.send(range(20, 60))
        assert await fleet.drain() == 0
        assert not fleet.standing_back()
        assert "seems broken" not in caplog.text


async def remove_jobs(fleet: Fleet, how: str, ids: list[str]) -> None:
    client = fleet.client
    match how:
        case "purge":
            await client.purge_queue(QUEUE)
        case "delete":
            await client.delete_messages(QUEUE, ids)
        case "cancel":
            for message_id in ids:
                await client.cancel_message(QUEUE, message_id)
        case "move":
            await client.define_queue("elsewhere", {})
            await client.move_messages(QUEUE, to="elsewhere")
        case "redrive":
            await client.define_queue("elsewhere", {})
            await client.redrive_messages(QUEUE, ids, to="elsewhere")
        case "replace":
            keys = [NewMessage(body=0, replace_key=str(job), delay_seconds=3000) for job in range(len(ids))]
            await client.queue(QUEUE).enqueue_many(keys)
        case "recreate":
            await client.delete_queue(QUEUE)
            await client.define_queue(QUEUE, {})


@pytest.mark.parametrize("how", ["purge", "delete", "cancel", "move", "replace", "recreate", "redrive"])
@in_virtual_time
async def test_a_job_that_is_gone_without_an_ack_is_no_proof(how: str) -> None:
    async with Fleet(1, backoff_seconds=600) as fleet:
        ids = [(await fleet.send([job], replace_key=str(job)))[0] for job in range(10)]
        await asyncio.sleep(3)
        await remove_jobs(fleet, how, ids)

        for job in range(30):
            await fleet.send([job], "other")  # without any ack, the worker would read no jobs
            await asyncio.sleep(0.5)
            assert not fleet.standing_back()
        if how != "replace":
            assert {job.state for job in await fleet.client.jobs(QUEUE, ids)} <= {"unknown", "dead"}


@pytest.mark.parametrize("error", [Rejected("no such customer"), RetryLater("closed", delay_seconds=1), None])
@in_virtual_time
async def test_workers_read_nothing_for_rare_failures_or_for_the_programs_own_verdicts(error: Exception | None) -> None:
    def check(_worker: int, job: int) -> None:
        if error is not None:
            raise type(error)("no")
        if job % 10 == 0 and len(fleet.attempts[job]) == 1:
            raise TimeoutError

    async with Fleet(check=check, retries=2, concurrency=2) as fleet:
        await fleet.send(range(60))
        await fleet.drain()
        assert fleet.node.read_jobs == 0


@in_virtual_time
async def test_a_circuit_breaker_keeps_its_own_rules() -> None:
    async with Fleet(retries=3, concurrency=2, circuit_breaker_seconds=600) as fleet:
        await fleet.send(range(40))
        assert await fleet.drain() == 0
        assert fleet.node.read_jobs == 0


@in_virtual_time
async def test_an_outage_of_many_queues_costs_few_requests_and_delays_no_look_at_a_queue_that_works() -> None:
    async def fail() -> None:
        raise ConnectionError("the database is down")

    async def succeed() -> None: ...

    async def feed(seconds: int) -> None:
        for _ in range(5 * seconds):
            await healthy.aenqueue()
            await asyncio.sleep(0.2)

    node = CountingNode()
    async with AsyncClient(URL, transport=node) as client:
        worker = Worker(client, name="w0", backoff_seconds=600)
        tasks = [worker.task(name=f"t{number}", queue=f"q{number}")(fail) for number in range(30)]
        healthy = worker.task(name="healthy", queue="q0")(succeed)
        async with at_work(worker):
            await asyncio.gather(feed(3), *(task.aenqueue() for task in tasks for _ in range(5)))
            node.requests.clear()
            await feed(20)

    looks_at_first_queue = node.requests["jobs"]
    assert looks_at_first_queue > 10
    assert 29 <= node.requests["stats"] - looks_at_first_queue <= 20 * LOOKS_PER_SECOND_MAX + 30
