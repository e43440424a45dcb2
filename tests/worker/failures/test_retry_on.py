"""`retry_on` dead-letters the exceptions that it does not list, and `is_last_attempt` announces the last retry."""

import asyncio
from collections import Counter

import pytest

from raftq import AsyncClient, Delivery, PauseQueue, Rejected, SyncDelivery, Unavailable, Worker
from raftq.client.encoding.codec import CodecFailure
from raftq.testing import Recorder
from raftq.worker.processes.messages import JobCrashed
from tests.client.fake_nodes import IMPATIENT, FaultyTransport
from tests.worker.failures import error_program, verdict_program
from tests.worker.failures.error_program import ERRORS, QUEUE, ApiError
from tests.worker.helpers import enqueued
from tests.worker.memory_worker import drain, with_memory_node

HANDLERS = pytest.mark.parametrize(
    "handler",
    [
        "coroutine",
        "thread",
        "bulk",
        pytest.param("process", marks=pytest.mark.slow),
        pytest.param("bulk process", marks=pytest.mark.slow),
    ],
)


async def dead_letters(client):
    return [message async for message in client.find("dead")]


@pytest.mark.sweep
@HANDLERS
async def test_only_listed_exceptions_are_retried_in_each_kind_of_handler(client, handler, monkeypatch):
    monkeypatch.setenv(error_program.VARIABLE, handler)
    monkeypatch.setenv(error_program.RETRY_ON_VARIABLE, "1")
    worker = error_program.build(handler, client)
    await enqueued(client, ["last attempt"], *([name, "raise"] for name in ERRORS))
    await drain(worker)

    letters = {each.body[0]: each.dead_letter for each in await dead_letters(client)}
    assert letters.pop("last attempt").reason == "rejected: ConnectionError: True"
    retried = {"plain", "formatted", *["local"] * ("process" in handler)}  # a local class cannot be rebuilt
    assert {name for name, letter in letters.items() if letter.failures} == retried
    assert {name: letter.reason for name, letter in letters.items()} == {
        name: f"rejected: {reason}" for name, (_, _, reason) in ERRORS.items()
    }
    assert all(letter.traceback.endswith(error_program.traceback_end(name)) for name, letter in letters.items())


@pytest.mark.slow
async def test_retry_on_judges_the_original_exception_of_a_process_unless_a_middleware_replaces_it(client, monkeypatch):
    everywhere = {"throttled": 1, "caused": 1, "grouped": 1, "unlisted": 0}
    retries = {"single": everywhere | {"translated": 1, "copied": 0}, "bulk": everywhere, "slow": {"timed out": 1}}
    for queue, names in retries.items():
        for name in names:
            await client.queue(queue).enqueue(name)
    monkeypatch.setattr(verdict_program.worker, "urls", client)
    await drain(verdict_program.worker)

    found = {queue: {} for queue in retries}
    for letter in await dead_letters(client):
        found[letter.dead_letter.queue][letter.body] = letter.dead_letter.failures
    assert found == retries


async def count_attempts(client, error, **options):
    worker = Worker(client, retries=2, dead_letter_queue="dead")
    attempts = []

    @worker.handler(QUEUE, backoff_seconds=0, **{"retry_on": ConnectionError} | options)
    async def job() -> None:
        attempts.append(None)
        if callable(error):
            await error()
        raise error

    await job.aenqueue()
    await drain(worker)
    assert len(await dead_letters(client)) == 1
    return len(attempts)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        (ConnectionResetError(), 3),
        (KeyError(), 1),
        (Rejected("no"), 1),
        (TimeoutError(), 3),
        (JobCrashed(), 3),
        (Unavailable("no node"), 3),
        (CodecFailure("no key service"), 3),
        (SystemExit(), 3),
        (ExceptionGroup("", [KeyError(), Rejected()]), 1),
        (ExceptionGroup("", [KeyError(), ExceptionGroup("", [ConnectionError()])]), 3),
    ],
    ids=repr,
)
@with_memory_node
async def test_an_exception_gets_its_number_of_attempts(client, error, attempts):
    assert await count_attempts(client, error) == attempts


@with_memory_node
async def test_a_timeout_that_surfaces_as_another_exception_is_retried(client):
    async def convert_cancellation():
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            raise KeyError("in the cleanup") from None

    assert await count_attempts(client, convert_cancellation, timeout_seconds=1) == 3


@pytest.mark.parametrize(("status", "attempts"), [(503, 3), (404, 1)])
@with_memory_node
async def test_a_predicate_decides(client, status, attempts):
    error = ApiError("failed", status=status)
    assert await count_attempts(client, error, retry_on=lambda raised: raised.status >= 500) == attempts


@with_memory_node
async def test_a_predicate_that_raises_is_logged_and_the_job_is_retried(client, caplog):
    assert await count_attempts(client, KeyError(), retry_on=lambda raised: raised.status >= 500) == 3
    assert "retry_on has raised AttributeError" in caplog.text


@with_memory_node
async def test_a_pause_is_no_unlisted_exception(client):
    worker = Worker(client, dead_letter_queue="dead")
    errors = [PauseQueue(1)]

    @worker.handler(QUEUE, retry_on=ConnectionError)
    async def job() -> None:
        if errors:
            raise errors.pop()

    await job.aenqueue()
    await drain(worker)
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1


@with_memory_node
async def test_unlisted_exceptions_do_not_open_the_circuit_breaker(client):
    worker = Worker(client, dead_letter_queue="dead", circuit_breaker_seconds=600)
    attempts = Counter()

    @worker.handler(QUEUE, retry_on=ConnectionError)
    async def job(number: int) -> None:
        attempts[number] += 1
        raise KeyError(number)

    await enqueued(client, *range(20))
    await drain(worker)
    assert (set(attempts.values()), len(await dead_letters(client))) == ({1}, 20)


@with_memory_node
async def test_a_dead_letter_queue_that_was_removed_is_restored_before_a_message_is_rejected(client):
    async def remove_dead_letter_queue():
        await client.change_queue(QUEUE, {"dead_letter_queue": None})
        raise KeyError

    assert await count_attempts(client, remove_dead_letter_queue) == 1


async def asynchronous(_error): ...


@pytest.mark.parametrize(
    ("retry_on", "text"),
    [
        ((), "at least one"),
        ([OSError], "not list"),
        (OSError(), "not OSError"),
        (KeyboardInterrupt, "no subclass of Exception"),
        ((OSError, "KeyError"), "no subclass of Exception"),
        (ExceptionGroup, "each member"),
        (asynchronous, "cannot await"),
        (lambda: True, "takes the exception"),
    ],
)
def test_an_unusable_retry_on_is_refused_at_the_declaration(retry_on, text):
    with pytest.raises((TypeError, ValueError), match=text):
        Worker(dead_letter_queue="dead").handler(QUEUE, retry_on=retry_on)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "settings", "expected"),
    [
        ({"retries": 2, "dead_letter_queue": "dead"}, {}, [False, False, True]),
        ({"retries": 0, "dead_letter_queue": "dead"}, {}, [True]),
        ({"retries": 0}, {"dead_letter_queue": "dead"}, [True]),
        ({"retries": 5}, {"dead_letter_queue": "dead", "max_failures": 2}, [False, True]),
        ({}, {"dead_letter_queue": "dead", "max_failures": 1}, [True]),
        ({}, {"dead_letter_queue": "dead"}, [False] * 19 + [True]),
        ({"retries": 1}, {"max_failures": 3}, [False, True]),
    ],
)
@with_memory_node
async def test_exactly_the_attempt_whose_failure_ends_the_job_is_the_last(client, options, settings, expected):
    await client.queue(QUEUE).define(**settings)
    worker = Worker(client)
    seen = []

    @worker.handler(QUEUE, backoff_seconds=0, **options)
    async def job(delivery: Delivery) -> None:
        seen.append(delivery.is_last_attempt)
        raise OSError

    await job.aenqueue()
    await drain(worker)
    assert seen == expected


@with_memory_node
async def test_an_attempt_that_the_circuit_breaker_protects_is_not_the_last(client):
    worker = Worker(client, retries=0, concurrency=1, dead_letter_queue="dead", circuit_breaker_seconds=600)
    seen = []

    @worker.handler(QUEUE)
    async def job(delivery: Delivery) -> None:
        seen.append(delivery.is_last_attempt)
        if len(seen) <= 7:
            raise OSError

    await enqueued(client, *range(7))
    await drain(worker)
    assert seen[:7] == [True] * 5 + [False] * 2


@pytest.mark.parametrize("is_bulk", [False, True])
def test_the_recorder_follows_retry_on_and_announces_the_last_attempt(is_bulk):
    worker = Worker(retries=1, dead_letter_queue="dead")
    seen = []

    def job(name: str, delivery: SyncDelivery) -> None:
        seen.append((name, delivery.is_last_attempt))
        raise {"listed": ConnectionError, "unlisted": KeyError}[name]

    def bulk_job(names: list[str], deliveries: list[SyncDelivery]) -> None:
        job(names[0], deliveries[0])

    if is_bulk:
        handler = worker.bulk_handler(QUEUE, size=1, retry_on=ConnectionError)(bulk_job)
    else:
        handler = worker.handler(QUEUE, retry_on=ConnectionError)(job)
    with Recorder() as recorder:
        handler.enqueue_many(["unlisted", "listed"])
        recorder.work(worker, follow_failures=True)
    assert seen == [("unlisted", False), ("listed", False), ("listed", True)]


async def test_the_handlers_of_a_queue_share_the_read_of_its_settings(node):
    async def count_reads(queue, handlers):
        requests = []
        transport = FaultyTransport(lambda exchange: requests.append((exchange.method, exchange.url.split("?")[0])))
        async with AsyncClient(node.url, transport=transport, patience=IMPATIENT) as client:
            worker = Worker(client)
            for number in range(handlers):

                @worker.handler(queue, kind=f"kind-{number}")
                async def job(body: int, delivery: Delivery) -> None: ...

            await client.queue(queue).enqueue(1, attributes={"kind": "kind-0"})
            await drain(worker)
        return requests.count(("GET", f"{node.url}/v1/queues/{queue}"))

    assert 0 < await count_reads("one", 1) == await count_reads("many", 20)
