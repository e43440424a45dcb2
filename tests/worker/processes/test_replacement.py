"""The life of handler processes outside their jobs: they die, are replaced, start slowly, or fail to start."""

import asyncio
import logging
import os
import signal
import sys
from contextlib import suppress
from types import SimpleNamespace

import aiohttp
import pytest

from raftq.client.connection.worker_identity import APPLICATION_HEADER
from raftq.worker.processes import pool
from raftq.worker.worker import Worker
from tests.support.waiting import until
from tests.worker.conftest import Program
from tests.worker.helpers import at_work
from tests.worker.modes import QUEUE

pytestmark = pytest.mark.slow

FORMS = pytest.mark.parametrize("form", [{}, {"size": 10}], ids=["handler", "bulk handler"])


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "PAUSE_SECONDS", 0.01)


def ready_processes(worker: Worker) -> int:
    return 0 if worker.counts.processes is None else worker.counts.processes.ready_count


async def until_counts(program: Program, **wanted: int) -> None:
    async with asyncio.timeout(90):
        while await program.counts(*wanted) != list(wanted.values()):
            await asyncio.sleep(0.01)


@FORMS
async def test_a_worker_that_cannot_start_a_process_holds_no_message_and_says_so(
    program: Program, caplog: pytest.LogCaptureFixture, form: dict[str, int]
) -> None:
    caplog.set_level(logging.INFO)
    worker = program.worker("process", form | {"retries": 0}, health_port=0)
    async with aiohttp.ClientSession() as session, at_work(worker):
        await until(lambda: ready_processes(worker))
        url = caplog.text.partition("metrics at ")[2].split()[0]

        async def health() -> tuple[int, str]:
            async with session.get(f"{url}/healthz") as response:
                return response.status, await response.text()

        program.turn_on("broken")
        await program.enqueue("crashes", "returns", "returns")
        await until(lambda: "RuntimeError: the GPU does not respond" in caplog.text)
        assert await health() == (503, "cannot start a process for handlers\n")
        # The crash of a list counts for no message, until one has crashed alone.
        await until_counts(program, leased=0, ready=3 if form else 2)
        assert "raftq_worker_processes 0\n" in worker.counts.as_text()
        program.turn_off("broken")
        await until_counts(program, acked=2, ready=0, leased=0)
        await until(lambda: ready_processes(worker))
        assert await health() == (200, "ok\n")
    assert await program.dead() == {
        "crashes": "rejected: JobCrashed: the process of the handler ended with exit code 3"
    }


@FORMS
async def test_during_a_start_the_worker_settles_leases_nothing_and_can_stop(
    program: Program, form: dict[str, int]
) -> None:
    worker = program.worker("process", (form or {"prefetch": 0}) | {"retries": 0}, grace_seconds=1000)
    async with at_work(worker):
        await until(lambda: ready_processes(worker))
        program.turn_on("slow to open")
        await program.enqueue("crashes")
        await until(lambda: worker.counts.ended[QUEUE, "rejected"] and len(program.pids("opening")) == 2)
        await program.enqueue("returns")
        await asyncio.sleep(0.1)
        assert await program.counts("delivered") == [1]
    with pytest.raises(ProcessLookupError):
        os.kill(program.pids("opening")[1], 0)


async def test_a_replacement_that_hangs_is_killed_and_tried_again(
    program: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pool, "START_SECONDS", 0.0)
    monkeypatch.setattr(pool, "START_FACTOR", 0.6)
    worker = program.worker("process", {"retries": 0})
    async with at_work(worker):
        await until(lambda: ready_processes(worker))
        program.turn_on("slow to open")
        await program.enqueue("crashes", "returns")
        await until(lambda: "it was not ready after" in caplog.text)
        program.turn_off("slow to open")
        await until(lambda: worker.counts.ended[QUEUE, "acked"])


async def test_a_process_that_dies_while_idle_is_replaced_before_the_next_job(
    program: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pool, "LIVENESS_CHECK_SECONDS", 0.01)
    worker = program.worker("process")
    async with at_work(worker):
        await until(lambda: ready_processes(worker))
        os.kill(program.pids("opening")[0], signal.SIGKILL)
        await until(lambda: len(program.pids("opening")) == 2)
    assert "while it was idle, the process of the handler was killed by SIGKILL" in caplog.text
    assert 'raftq_worker_process_replacements_total{reason="died"} 1\n' in worker.counts.as_text()


@FORMS
async def test_a_job_that_is_sent_to_a_dead_process_uses_up_neither_a_retry_nor_its_timeout(
    program: Program, monkeypatch: pytest.MonkeyPatch, form: dict[str, int]
) -> None:
    monkeypatch.setattr(pool, "LIVENESS_CHECK_SECONDS", 1000)
    worker = program.worker("process", form | {"retries": 0, "timeout_seconds": 60})
    if not form:

        @worker.middleware
        async def swallow_everything(_delivery, proceed) -> None:
            with suppress(BaseException):
                await proceed()

    async with at_work(worker):
        await until(lambda: ready_processes(worker))
        program.turn_on("slow to open")
        os.kill(program.pids("opening")[0], signal.SIGKILL)
        await program.enqueue("returns")
        await until(lambda: worker.counts.ended)
        assert worker.counts.ended == {(QUEUE, "released"): 1}  # no job waits for the start
        program.turn_off("slow to open")
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    assert program.pids("began") == program.pids("opening")[1:]


async def test_a_crash_counts_although_a_middleware_calls_the_handler_again(program: Program) -> None:
    worker = program.worker("process", {"retries": 0})

    @worker.middleware
    async def retry(_delivery, proceed) -> None:
        try:
            await proceed()
        except Exception:
            await proceed()

    await program.enqueue("crashes")
    await worker.run(signals=False, until_empty=True)
    assert await program.dead() == {"crashes": "rejected: JobCrashed: no process was left for another call"}


async def test_a_process_is_not_replaced_between_two_calls_of_a_middleware(program: Program) -> None:
    worker = program.worker("process", {"retries": 0}, max_jobs_per_process=1)

    @worker.middleware
    async def twice(_delivery, proceed) -> None:
        await proceed()
        await proceed()

    await program.enqueue("returns")
    await worker.run(signals=False, until_empty=True)
    assert await program.counts("acked") == [1]
    assert program.pids("began") == program.pids("opening")[:1] * 2
    assert worker.counts.processes.replacements.total() == 1


async def test_a_lifespan_that_hangs_in_a_process_cannot_keep_the_worker_from_stopping(
    program: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pool, "CLOSE_SECONDS", 0.1)
    program.turn_on("slow to close")
    worker, hooks = program.worker("process", grace_seconds=0), []
    worker.on_stop(lambda: hooks.append("ran"))
    async with asyncio.timeout(60), at_work(worker):
        await until(lambda: ready_processes(worker))
    assert hooks == ["ran"]
    assert "has not closed within 0.1 s" in caplog.text


async def test_a_process_closes_its_lifespan_and_is_replaced_after_its_number_of_jobs(program: Program) -> None:
    worker = program.worker("process", {"retries": 0}, max_jobs_per_process=2)
    await program.enqueue("returns", "raises", "returns")
    await worker.run(signals=False, until_empty=True)
    jobs = [event.split()[0] for event in program.events()]
    assert jobs == ["opening", "began", "began", "closing", "closed", "opening", "began", "closing", "closed"]
    assert await program.counts("acked", "nacked") == [2, 0]


async def test_a_process_above_its_memory_limit_is_replaced_after_its_job(program: Program) -> None:
    worker = program.worker("process", {"prefetch": 0}, max_process_memory_bytes=150_000_000)
    await program.enqueue("returns", "leaks", "returns")
    await worker.run(signals=False, until_empty=True)
    first, second = program.pids("closed")
    assert program.pids("began") == [first, first, second]
    assert await program.counts("acked", "nacked") == [3, 0]
    assert 'raftq_worker_process_replacements_total{reason="memory"} 1\n' in worker.counts.as_text()


async def test_a_lifespan_that_hangs_cannot_keep_its_process_from_being_replaced(
    program: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pool, "CLOSE_SECONDS", 0.1)
    program.turn_on("slow to close")
    worker = program.worker("process", max_process_memory_bytes=1, grace_seconds=0)
    await program.enqueue("returns")
    async with at_work(worker):
        await until(lambda: len(program.pids("opening")) == 2)
        program.turn_off("slow to close")
    assert "lifespans had finished, the worker killed the process" in caplog.text
    assert "a new handler process already uses more than its limit" in caplog.text


async def test_a_worker_does_not_report_its_old_version_once_a_process_imports_changed_code(
    program: Program, client, tmp_path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    source = tmp_path / "billing.py"
    source.write_text("RATE = 1")
    monkeypatch.setitem(sys.modules, "billing", SimpleNamespace(__file__=str(source)))
    worker = program.worker("process", max_jobs_per_process=1, app_version="v1")
    async with at_work(worker):
        await until(lambda: ready_processes(worker))
        source.write_text("RATE = 20")
        await program.enqueue("returns")
        await until(lambda: "new handler processes run other code" in caplog.text)
        assert client._caller.headers.plain[APPLICATION_HEADER].endswith("version=v1+changed")
