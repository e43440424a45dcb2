"""The option `circuit_breaker_seconds` with a node and with a `Recorder`: threads, processes, groups and workflows."""

import math
from typing import Any

import pytest

from raftq import AsyncClient, Client, NewMessage, QueueSettings, Worker
from raftq.testing import Recorder
from raftq.worker.failures import circuit_breaker, decision
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.processes.pool_helpers import Load, load  # noqa: F401 - a fixture


@pytest.mark.parametrize(
    ("value", "error", "says"),
    [
        (-1, ValueError, "0 or more, not -1"),
        (math.nan, ValueError, "0 or more, not nan"),
        (math.inf, ValueError, "must be finite"),
        (True, TypeError, "must be a number of seconds, not True"),
        ("10m", TypeError, "write circuit_breaker_seconds=600"),
    ],
)
def test_a_bad_value_is_refused_at_once(value: Any, error: type[Exception], says: str) -> None:
    with pytest.raises(error, match=says):
        Worker(circuit_breaker_seconds=value)
    with pytest.raises(error, match=says):
        Worker().handler(QUEUE, circuit_breaker_seconds=value)


@pytest.mark.sweep
@pytest.mark.parametrize("processes", [False, True])
async def test_failures_in_threads_and_processes_open_the_breaker(
    node: Node,
    client: AsyncClient,
    load: Load,  # noqa: F811 - the imported fixture
    processes: bool,
) -> None:
    worker = load(f"""
@worker.handler("jobs", concurrency=1, retries=0, dead_letter_queue="dead", circuit_breaker_seconds=600,
                process={processes})
def sync(number: int) -> None:
    raise Rejected("no such contact") if number == 6 else ConnectionError("503")
""").worker
    worker.urls = client
    await enqueued(client, *range(7))
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "rejected"] == 5)
    assert sorted(message.body for message in (await client.queue("dead").peek()).messages) == [0, 1, 2, 3, 6]


@pytest.mark.sweep
async def test_a_group_keeps_its_order_through_an_outage(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decision, "RELEASE_SECONDS_MAX", 0.001)
    monkeypatch.setattr(circuit_breaker, "START_INTERVAL_SECONDS", 0.001)
    worker, failed, done = Worker(client, concurrency=1), list[int](), list[int]()

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead", circuit_breaker_seconds=600)
    async def sync(step: int) -> None:
        if len(failed) < 10:
            failed.append(step)
            raise ConnectionError
        done.append(step)

    await client.queue(QUEUE).define(QueueSettings(max_leased_per_group=1))
    await client.enqueue(QUEUE, [NewMessage(body=step, group="ada") for step in range(8)])

    def is_done() -> bool:
        node.replica.later(0.001)
        return worker.counts.ended[QUEUE, "acked"] + worker.counts.ended[QUEUE, "rejected"] == 8

    async with at_work(worker):
        await until(is_done)
    assert (failed, done) == ([0, 1, 2, 3, *[4] * 6], [4, 5, 6, 7])


def test_chains_and_batches_wait_for_the_end_of_an_outage_in_a_recorder() -> None:
    worker, is_down, notes = Worker("http://127.0.0.1:1"), True, list[str]()

    @worker.handler(QUEUE, retries=3, dead_letter_queue="dead", circuit_breaker_seconds=600)
    def sync(number: int) -> None:
        if is_down:
            raise ConnectionError

    @worker.handler("notes")
    def note(text: str) -> None:
        notes.append(text)

    with Recorder() as recorder, Client("http://127.0.0.1:1") as client:
        with client.batch("all", then=note.message("batch")) as batch:
            sync.enqueue_many(range(10), batch=batch)
        sync.enqueue(10, then=[note.message("next"), note.message("failed", when="failed")])
        recorder.work(worker, follow_failures=True, seconds=500)
        assert notes == []
        is_down = False
        recorder.work(worker, follow_failures=True)
    assert (sorted(notes), recorder.enqueued("dead")) == (["batch", "next"], [])


@pytest.mark.slow
def test_a_recorder_raises_errors_or_follows_a_long_breaker_until_it_expires() -> None:
    worker = Worker("http://127.0.0.1:1", retries=3, dead_letter_queue="dead", circuit_breaker_seconds=31_000)

    @worker.handler(QUEUE)
    def sync(number: int) -> None:
        raise ConnectionError

    with Recorder() as recorder:
        sync.enqueue_many(range(6))
        with pytest.raises(ConnectionError):
            recorder.work(worker)
        recorder.work(worker, follow_failures=True, seconds=30_900)
        assert recorder.enqueued("dead") == []
        recorder.work(worker, follow_failures=True)
    assert len(recorder.enqueued("dead")) == 6


async def test_a_failure_behind_an_open_breaker_is_in_the_statistics_and_the_history_but_uses_no_retry(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit_breaker, "FAILURES_TO_OPEN", 1)
    worker = Worker(client)

    @worker.handler(QUEUE, circuit_breaker_seconds=600)
    async def sync() -> None:
        raise ConnectionError("503")

    await enqueued(client, 1)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "released"])
    [message] = (await client.peek(QUEUE, state="delayed")).messages
    totals = (await client.stats(QUEUE))["totals"]
    assert (message.failures, totals["nacked"], totals["released"]) == (0, 1, 0)
    assert "ConnectionError: 503" in str(await client.story(message.id))
