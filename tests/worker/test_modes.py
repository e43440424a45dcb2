"""A handler behaves the same as a coroutine, in a thread and in a process. Each test runs in all three modes."""

import asyncio
import os

import pytest

from raftq.client.client import AsyncClient
from raftq.worker.calls import hanging_jobs
from raftq.worker.failures import unfit_jobs
from raftq.worker.processes import child_process
from tests.support.waiting import until
from tests.worker.conftest import Program
from tests.worker.helpers import at_work
from tests.worker.modes import MODES, QUEUE

pytestmark = pytest.mark.parametrize(
    "mode", [pytest.param(mode, marks=[pytest.mark.slow] if mode == "process" else []) for mode in MODES]
)

#: The body, the number of its jobs with retries=1, and the reason of its dead letter. The others are acked.
OUTCOMES = [
    ("returns", 1, None),
    ("raises once", 2, None),
    ("raises", 2, "rejected: ConnectionError: no route"),
    ("rejects", 1, "rejected: no such user"),
    ("nacks once", 2, None),
    ("releases once", 2, None),
    ("reports", 2, None),
    (7, 0, "rejected: the body does not fit the handler: Expected `str`, got `int`"),
]


async def test_each_outcome_of_a_job_settles_its_message(program: Program, client: AsyncClient, mode: str) -> None:
    worker = program.worker(mode, {"retries": 1, "result_seconds": 60, "prefetch": 0})
    first, *_ = await program.enqueue(*[body for body, _, _ in OUTCOMES])
    await worker.run(signals=False, until_empty=True)
    events, dead = program.events(), await program.dead()
    assert [(body, events.count(f"began {body}"), dead.get(body)) for body, _, _ in OUTCOMES] == OUTCOMES
    assert await program.counts("acked", "nacked", "expired") == [5, 4, 0]
    assert (await client.job(QUEUE, first)).result == "RETURNS"
    assert (os.getpid() in program.pids("began")) == (mode != "process")


async def test_without_a_limit_of_failures_an_invalid_body_waits_before_it_is_a_dead_letter(
    program: Program, client: AsyncClient, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"WAIT_SECONDS": 0, "RELEASES_MIN": 2, "DELAY_SECONDS_MIN": 0}.items():
        monkeypatch.setattr(unfit_jobs, name, value)
    worker = program.worker(mode, {"dead_letter_queue": None})
    await program.enqueue(7, "rejects")
    await worker.run(signals=False, until_empty=True)

    letters = (await client.peek(f"{QUEUE}.dead")).messages
    assert {each.body: each.dead_letter.deliveries for each in letters if each.dead_letter} == {7: 3, "rejects": 1}
    assert await program.counts("nacked") == [0]


async def test_neither_a_returned_retry_nor_a_dropped_result_passes_for_a_result(
    program: Program, client: AsyncClient, mode: str
) -> None:
    worker = program.worker(mode, {"retries": 1, "result_seconds": 60})
    ids = await program.enqueue("returns a retry once", "returns too much")
    await worker.run(signals=False, until_empty=True)

    retried, dropped = await client.jobs(QUEUE, ids)
    assert (retried.result, dropped.state) == ("RETURNS A RETRY ONCE", "acked")
    assert "the job has succeeded" in dropped.reason
    assert await program.counts("acked", "nacked") == [2, 1]


async def test_middlewares_wrap_a_job_in_their_order_and_see_its_exception(program: Program, mode: str) -> None:
    worker, seen = program.worker(mode, {"retries": 0}), []

    def around(name: str):
        async def middleware(_delivery, proceed) -> None:
            seen.append((name, len(program.pids("began"))))
            try:
                await proceed()
            except ConnectionError as error:
                seen.append((name, str(error)))
                raise

        return middleware

    worker.middleware(around("outer"))
    worker.middleware(around("inner"))
    await program.enqueue("raises")
    await worker.run(signals=False, until_empty=True)
    assert seen == [("outer", 0), ("inner", 0), ("inner", "no route"), ("outer", "no route")]


async def test_a_middleware_and_its_job_see_one_delivery(program: Program, mode: str) -> None:
    worker, seen = program.worker(mode), []

    @worker.middleware
    async def prepare(delivery, proceed) -> None:
        delivery.body = "acks for its tenant"
        delivery.tenant = delivery._job = "ada"  # a likely name for a private attribute of the program
        await proceed()
        seen.append((delivery.settling, delivery.receipt))

    await program.enqueue("raises")
    await worker.run(signals=False, until_empty=True)

    [(is_settling, receipt)] = seen
    assert is_settling
    assert {"tenant ada, lost False, cancelled False", f"receipt {receipt}"} <= set(program.events())


@pytest.mark.parametrize("handler", [{}, {"size": 1}])
async def test_a_job_that_seems_to_hang_logs_its_stack_and_continues(program, mode, handler, monkeypatch, caplog):
    def limit_seconds(*_) -> float:
        return 0 if "began waits" in program.events() else 900

    if handler and mode == "coroutine":
        pytest.skip("the program's bulk handler is not async")
    monkeypatch.setattr(hanging_jobs, "CHECK_SECONDS", 0.2)
    monkeypatch.setattr(hanging_jobs.RunTimes, "limit_seconds", limit_seconds)
    monkeypatch.setattr(child_process, "STACK_SECONDS", 900)
    [message_id] = await program.enqueue("waits")
    running = asyncio.create_task(program.worker(mode, handler).run(signals=False, until_empty=True))
    await until(lambda: "seems to hang" in caplog.text)
    program.turn_on("go")
    await running
    [text] = [text for text in caplog.messages if "seems to hang" in text]
    assert "modes.py" in text.splitlines()[1]
    assert (", in job\n" in text, message_id in text) == (True, True)
    assert await program.counts("acked", "nacked") == [1, 0]


async def test_a_job_fails_at_its_timeout(program: Program, mode: str) -> None:
    await program.enqueue("waits")
    await program.worker(mode, {"retries": 0, "timeout_seconds": 0.05}).run(signals=False, until_empty=True)
    assert await program.dead() == {"waits": "rejected: TimeoutError: it took longer than timeout_seconds=0.05"}


async def test_the_concurrency_is_limited_and_other_messages_stay_ready(program: Program, mode: str) -> None:
    worker = program.worker(mode, {"concurrency": 2}, processes=3 if mode == "process" else None)
    await program.enqueue(*["waits"] * 9)
    async with at_work(worker):
        await until(lambda: len(program.pids("began")) == 2)
        assert await program.counts("ready") == [7]
        program.turn_on("go")
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 9)
    assert len(program.pids("opening")) == (2 if mode == "process" else 1), "only the processes that run jobs"


async def test_after_stop_running_jobs_finish_and_no_others_start(program: Program, mode: str) -> None:
    worker = program.worker(mode, {"prefetch": 3}, grace_seconds=1000)
    await program.enqueue(*["waits"] * 5)
    async with at_work(worker) as running:
        await until(lambda: program.pids("began"))
        worker.stop()
        while await program.counts("ready") != [4]:
            await asyncio.sleep(0.001)
        assert not running.done()
        program.turn_on("go")
    assert program.events() == ["opening", "began waits", "closing", "closed"]
    assert await program.counts("acked", "ready", "leased") == [1, 4, 0]


async def test_a_job_sees_that_its_worker_is_stopping(program: Program, mode: str) -> None:
    worker = program.worker(mode)
    await program.enqueue("waits for the stop")
    async with at_work(worker):
        await until(lambda: program.pids("began"))
        await asyncio.sleep(0.02)
        assert not worker.counts.ended
    assert worker.counts.ended == {(QUEUE, "acked"): 1}


@pytest.mark.parametrize("how", ["told again", "the grace is over"])
async def test_the_message_of_an_unfinished_job_is_released(
    program: Program, client: AsyncClient, mode: str, how: str
) -> None:
    worker = program.worker(mode, grace_seconds=0.05 if how == "the grace is over" else 1000)
    await program.enqueue("waits")
    async with at_work(worker) as running:
        await until(lambda: program.pids("began"))
        worker.stop()
        if how == "told again":
            worker.stop()
        await running
    await client.leases.close()
    [again] = await client.lease(QUEUE, wait_seconds=5)
    assert (again.deliveries > 1, again.failures) == (True, 0)
    assert worker.counts.ended == {(QUEUE, "released"): 1}


async def test_a_lifespan_has_no_timeout_while_it_closes(
    program: Program, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setattr(child_process, "CLOSE_SECONDS", 0.05)
    program.turn_on("slow to close")
    await program.enqueue("returns")
    running = asyncio.create_task(program.worker(mode, grace_seconds=0.05).run(signals=False, until_empty=True))
    await until(lambda: program.pids("closing"))
    await asyncio.sleep(0.2)
    program.turn_off("slow to close")
    await running
    assert program.events()[-1] == "closed"


async def test_a_further_stop_cuts_a_closing_lifespan_short_and_says_so(
    program: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, mode: str
) -> None:
    monkeypatch.setattr("raftq.worker.running.run_loop.CLEAN_UP_SECONDS", 0.01)
    program.turn_on("slow to close")
    worker = program.worker(mode)
    await program.enqueue("returns")
    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: worker.counts.ended)
    worker.stop()
    await until(lambda: program.pids("closing"))
    worker.stop()
    with pytest.raises(TimeoutError, match="did not finish after the worker was told to stop again"):
        await running
    assert "closed" not in program.events()
    assert ("lifespans had finished, the worker killed the process" in caplog.text) == (mode == "process")
    program.turn_off("slow to close")
    await until(lambda: mode == "process" or program.pids("closed"))
