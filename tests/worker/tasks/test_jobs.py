"""Tasks in a worker: retries, the queue's set-up, jobs of other releases, and the job that `enqueue` returns."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from decimal import Decimal
from pathlib import Path

import pytest

from raftq import Forbidden, JobFailed, Worker, current_async_delivery, current_delivery
from raftq.client.errors import NODE_TYPES
from raftq.worker.failures import unfit_jobs
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node

TASKS = "raftq.tasks"


async def dead_reasons(client, queue=f"{TASKS}.dead"):
    return [letter.dead_letter.reason async for letter in client.find(queue)]


def failing(worker, attempts, name, **options):
    @worker.task(name=name, **options)
    async def fail():
        attempts[name] += 1
        raise KeyError

    return fail


@pytest.mark.sweep
@with_memory_node
async def test_each_task_has_its_retries_and_the_queue_suits_the_most_demanding(client, caplog):
    worker, attempts = Worker(client, backoff_seconds=0), Counter()
    await failing(worker, attempts, "never", retries=0, result_seconds=60).aenqueue()
    await failing(worker, attempts, "default", result_seconds=600).aenqueue()
    await failing(worker, attempts, "often", retries=25).aenqueue()
    await drain(worker)

    assert (attempts, len(await dead_reasons(client))) == ({"never": 1, "default": 11, "often": 26}, 3)
    assert (await client.queue_settings(TASKS))["result_seconds"] == 600
    assert "to change that" not in caplog.text


@with_memory_node
async def test_the_settings_of_the_queue_beat_the_fallbacks_without_a_warning(client, caplog):
    await client.queue(TASKS).define(dead_letter_queue="graves", max_failures=3)
    worker, attempts = Worker(client), Counter()
    await failing(worker, attempts, "job").aenqueue()
    await drain(worker)
    assert (attempts["job"], len(await dead_reasons(client, "graves"))) == (3, 1)
    assert "to change that" not in caplog.text


@with_memory_node
async def test_a_token_that_cannot_set_up_the_queue_discards_nothing_and_logs_the_command(client, caplog, monkeypatch):
    async def forbid(*_):
        raise Forbidden(403, {"type": f"{NODE_TYPES}forbidden", "detail": "It needs admin."})

    monkeypatch.setattr(client, "change_queue", forbid)
    worker, attempts = Worker(client, retries=0), Counter()
    await failing(worker, attempts, "job").aenqueue()
    async with at_work(worker):
        await asyncio.sleep(5)
    assert (attempts["job"], len(await dead_reasons(client))) == (1, 1)
    assert "raftq queues set raftq.tasks --dead-letter-queue raftq.tasks.dead" in caplog.text


def releases(client, seen):
    old, new = Worker(client, retries=1, retry_on=OSError), Worker(client)

    @old.middleware
    async def swallow(_delivery, proceed):
        with suppress(Exception):
            await proceed()

    @old.task(name="purge")
    async def old_purge(user: int):
        seen.append(("old", user))

    @new.task(name="purge")
    async def purge(user: int | str = 0, dry_run: bool = False):
        seen.append(("new", user))

    return old, new, purge


@with_memory_node
async def test_a_job_of_another_release_waits_for_it_and_reaches_no_middleware(client, caplog):
    old, new, purge = releases(client, seen := [])
    await purge.aenqueue_many([purge.message(1), purge.message(2, True), purge.message("a"), purge.message()])
    await client.queue(TASKS).enqueue({}, attributes={"kind": "added"})
    async with at_work(old):
        await asyncio.sleep(5)
    assert (seen, [each.failures async for each in client.find(TASKS)]) == ([("old", 1)], [0] * 4)
    assert "no other application uses this queue" in caplog.text

    @new.task(name="added")
    async def added(): ...

    await drain(new)
    assert (set(seen[1:]), await dead_reasons(client)) == ({("new", 2), ("new", "a"), ("new", 0)}, [])


@pytest.mark.sweep
@with_memory_node
async def test_a_job_that_no_release_takes_fails_until_it_is_a_dead_letter(client, monkeypatch):
    monkeypatch.setattr(unfit_jobs, "WAIT_SECONDS", 0)
    monkeypatch.setattr(unfit_jobs, "RELEASES_MIN", 1)
    old, _, purge = releases(client, [])
    await purge.aenqueue(2, dry_run=True)
    await drain(old)
    assert await dead_reasons(client) == ["rejected: LookupError: purge has no parameter `dry_run`"]
    assert (await client.stats(TASKS))["totals"]["nacked"] == 1


@with_memory_node
async def test_bad_arguments_from_http_are_a_dead_letter_at_once(client):
    old, *_ = releases(client, seen := [])
    for body in {"user": "secret"}, [1], None, '{"user": 7}':
        await client.queue(TASKS).enqueue(body, attributes={"kind": "purge"})
    await client.queue(TASKS).enqueue({"user": 1})
    await drain(old)

    reasons = await dead_reasons(client)
    assert (seen, len(reasons), (await client.stats(TASKS))["totals"]["delivered"]) == ([("old", 7)], 4, 5)
    assert "secret" not in str(reasons)


@with_memory_node
async def test_a_result_fills_its_parameter_after_a_release_has_reordered_them(client):
    worker, seen = Worker(client), []

    @worker.task
    async def first() -> bytes:
        return b"\xff"

    @worker.task(name="second")
    async def second(label: str = "", data: bytes = b""):
        seen.append((label, data))

    older = Worker(client).task(name="second")(lambda data, label="": None)
    await first.using(then=older.with_result()).aenqueue()
    await drain(worker)
    assert seen == [("", b"\xff")]


@with_memory_node
async def test_two_tasks_with_the_same_key_do_not_drop_each_others_jobs(client):
    worker = Worker(client)
    tasks = [failing(worker, Counter(), name) for name in "ab"]
    jobs = [await task.using(dedup_id=7).aenqueue() for task in tasks * 2]
    assert [job.duplicate for job in jobs] == [False, False, True, True]


@pytest.mark.parametrize("key", [{"dedup_id": 7}, {"replace_key": 7}])
@with_memory_node
async def test_a_task_finds_its_own_job_by_a_key_and_reschedules_it(client, key):
    worker, attempts = Worker(client, retries=0), Counter()
    remind, other = (failing(worker, attempts, name) for name in ("remind", "other"))
    assert await remind.ajob_by_key(**key) is None

    job = await remind.using(delay_seconds=86_400, **key).aenqueue()
    assert [await task.ajob_by_key(**key) for task in (remind, other)] == [job, None]
    await job.areschedule(delay_seconds=1)
    await drain(worker)
    assert (attempts, await remind.ajob_by_key(**key)) == ({"remind": 1}, None)


@pytest.mark.parametrize("result_seconds", [None, 60])
@with_memory_node
async def test_only_a_waiting_job_is_cancelled_and_a_dead_letter_stays(client, result_seconds):
    worker = Worker(client, retries=0)

    @worker.task(result_seconds=result_seconds)
    async def invert(number: int) -> float:
        return 1 / number

    done, dead, waiting = await invert.aenqueue_many(map(invert.message, [1, 0, 2]))
    assert await invert.job(waiting.id).acancel() is True
    await drain(worker)
    assert [await job.acancel() for job in (done, dead, waiting)] == [False] * 3
    assert len(await dead_reasons(client)) == 1


@with_memory_node
async def test_a_job_has_its_delivery_its_signal_and_a_typed_result(client):
    worker = Worker(client, retries=0)

    @worker.task(result_seconds=60)
    async def price() -> Decimal:
        return Decimal(current_async_delivery().signal)

    job, failed = await price.using(wait_for="offer", delay_seconds=600).aenqueue(), await price.aenqueue()
    await price.asignal("offer", "9.90")
    await drain(worker)
    assert (await job.aresult(), [each.state async for each in job.watch()]) == (Decimal("9.90"), ["acked"])
    assert (current_delivery(), current_async_delivery()) == (None, None)
    with pytest.raises(JobFailed):
        await failed.aresult()

    for blocking in job.result, lambda: next(iter(job.watch())), price.enqueue:  # the last for lack of a second client
        with pytest.raises(RuntimeError, match=r"await|async for"):
            blocking()


@with_memory_node
async def test_a_schedule_calls_a_task_with_its_arguments(client):
    worker, seen = Worker(client), []

    @worker.schedule("often", interval_seconds=3000, body={"limit": Decimal(1)}, dedup_until="done")
    @worker.task
    async def clean(limit: Decimal, days: int = 30):
        seen.append((limit, days))

    await drain(worker)
    await client.run_schedule("often")
    await drain(worker)
    assert seen == [(Decimal(1), 30)]


@with_memory_node
async def test_the_log_lists_the_tasks_and_shows_each_attempt_without_arguments(client, caplog):
    caplog.set_level(logging.DEBUG, "raftq.worker")
    worker = Worker(client, backoff_seconds=2)

    @worker.task(name="shop.flaky")
    async def flaky(password: str):
        if not current_async_delivery().failures:
            raise OSError

    job = await flaky.aenqueue("secret")
    await drain(worker)
    assert "tasks of raftq.tasks: shop.flaky" in caplog.text
    failure = f"job {job.id} of raftq.tasks failed: OSError (task shop.flaky, attempt 1 of 11, the next in 2 s)"
    assert failure in caplog.messages
    assert f"shop.flaky finished in 0.000 s (job {job.id} of raftq.tasks, attempt 2)" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_an_aenqueue_that_is_never_awaited_is_logged(caplog):
    failing(Worker(), Counter(), "shop.job").using(priority=1).aenqueue()
    assert "write `await shop.job.aenqueue(...)`" in caplog.text


@pytest.mark.slow
def test_enqueue_in_the_workers_own_loop_stores_the_job_and_warns_once(raftq_server, caplog):
    worker, seen = Worker(), []

    @worker.task
    async def count_down(number: int):
        seen.append(number)
        if number:
            count_down.enqueue(number - 1)

    job = count_down.using(dedup_id=2, delay_seconds=86_400).enqueue(2)
    count_down.job_by_key(dedup_id=2).reschedule(delay_seconds=0)
    asyncio.run(drain(worker))
    assert (seen, job.cancel(), caplog.text.count("blocks the event loop")) == ([2, 1, 0], False, 1)


@with_memory_node
async def test_a_task_returns_the_paths_that_it_takes(client):
    worker = Worker(client)

    @worker.task(result_seconds=60)
    async def split(path: Path) -> list[Path]:
        return [path / "1"]

    job = await split.aenqueue(Path("a"))
    await drain(worker)
    assert await job.aresult() == [Path("a/1")]


@with_memory_node
async def test_a_restored_dead_letter_queue_allows_the_retries_of_every_task(client):
    worker = Worker(client)
    failing(worker, Counter(), "often", retries=50)

    @worker.task(retries=0)
    async def clear():
        await client.change_queue(TASKS, {"dead_letter_queue": None, "max_failures": None})
        raise KeyError

    await clear.aenqueue()
    await drain(worker)
    assert (await client.queue_settings(TASKS))["max_failures"] == 52


@with_memory_node
async def test_an_unknown_task_does_not_use_the_backoff_function_of_another(client, monkeypatch):
    monkeypatch.setattr(unfit_jobs, "WAIT_SECONDS", 0)
    monkeypatch.setattr(unfit_jobs, "RELEASES_MIN", 1)
    worker, asked = Worker(client, retries=1), []
    failing(worker, Counter(), "known", backoff_seconds=lambda attempt, _error: asked.append(attempt) or 0)
    await client.queue(TASKS).enqueue({}, attributes={"kind": "unknown"})
    await drain(worker)
    assert (asked, len(await dead_reasons(client))) == ([], 1)


@with_memory_node
async def test_a_backoff_function_is_asked_once_for_each_retry(client):
    worker, asked = Worker(client, retries=2), []
    task = failing(worker, Counter(), "known", backoff_seconds=lambda attempt, _error: asked.append(attempt) or 0)
    await task.aenqueue()
    await drain(worker)
    assert (asked, len(await dead_reasons(client))) == ([1, 2], 1)


@with_memory_node
async def test_a_task_changes_no_job_of_another_task(client):
    worker = Worker(client)
    export = failing(worker, Counter(), "export")
    job = await failing(worker, Counter(), "charge").using(delay_seconds=600).aenqueue()

    with pytest.raises(ValueError, match="no job of export"):
        await export.job(job.id).acancel()
    with pytest.raises(ValueError, match="no job of export"):
        await export.job(job.id).areschedule(delay_seconds=0)
    assert (await client.job(TASKS, job.id)).state == "delayed"


@with_memory_node
async def test_a_duplicate_equals_the_job_that_it_stands_for(client):
    once = failing(Worker(client), Counter(), "once").using(dedup_id=7)
    assert len({await once.aenqueue(), await once.aenqueue()}) == 1


@with_memory_node
async def test_status_follows_a_job_to_its_outcome(client):
    worker, seen = Worker(client), []

    @worker.task(result_seconds=60)
    async def export() -> int:
        await current_async_delivery().report(50)
        seen.append(await export.job(job.id).astatus())
        return 7

    job = await export.aenqueue()
    seen.append(await job.astatus())
    await drain(worker)
    seen.append(await job.astatus())

    facts = [(each.state, each.deliveries, each.progress, each.result) for each in seen]
    assert facts == [("ready", 0, None, None), ("leased", 1, 50, None), ("acked", 1, None, 7)]
    assert len({each.enqueued_at_ms for each in seen}) == 1


@with_memory_node
async def test_a_job_says_what_to_write_instead(client):
    worker = Worker(client)
    job = await failing(worker, Counter(), "kept", result_seconds=60).aenqueue()
    for name, advice in {"state": r"status\(\).state", "ready": "has_ended", "get": "wait_seconds"}.items():
        with pytest.raises(AttributeError, match=f"no attribute '{name}': write job.*{advice}"):
            getattr(job, name)
    with pytest.raises(TypeError, match=r"has no timeout.*wait_seconds"):
        await job.aresult(timeout=5)
    with pytest.raises(ValueError, match="keeps no results"):
        await (await failing(worker, Counter(), "plain").aenqueue()).astatus()
