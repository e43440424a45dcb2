"""`watch` follows a job or a batch until it ends, and `cancel` stops a job, on a node and under the `Recorder`."""

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Client, Delivery, NotFound, Refused, Rejected, SyncDelivery, Worker
from raftq.api.routes.messages.large_json import BodyConverter
from raftq.testing import Recorder, simulated_routes
from tests.client.fake_nodes import Node

#: Nothing listens there.
NOWHERE = "http://127.0.0.1:1"


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    with Recorder() as recorder:
        yield recorder


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url) as client:
        await client.queue("jobs").define(result_seconds=60)
        yield client


async def test_a_watch_yields_each_change_once_and_ends_with_the_outcome(client: AsyncClient) -> None:
    message = await client.queue("jobs").enqueue(1)
    states = client.watch("jobs", message.id, poll_seconds=0.05)
    assert (await anext(states)).state == "ready"
    with pytest.raises(TimeoutError):  # nothing has changed, and the watch can be continued
        await asyncio.wait_for(anext(states), 0.05)
    [leased] = await client.lease("jobs")
    assert (await anext(states)).state == "leased"
    await client.extend("jobs", [leased.receipt], progress={"rows": 5})
    assert (await anext(states)).progress == {"rows": 5}
    await client.ack("jobs", [leased.receipt], results=[7])
    assert [(job.state, job.result) async for job in states] == [("acked", 7)]


async def test_a_watch_fetches_the_body_once(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    convert, fetched = BodyConverter.convert, []
    await client.queue("jobs").define(result_seconds=60, dead_letter_queue="dead")
    states = client.watch("jobs", (await client.queue("jobs").enqueue(b"\xff")).id, poll_seconds=0.05)
    [leased], seen = await client.lease("jobs"), [await anext(states)]
    monkeypatch.setattr(BodyConverter, "convert", lambda *args: fetched.append(1) or convert(*args))
    await client.extend("jobs", [leased.receipt], progress=5)
    seen.append(await anext(states))
    await client.reject("jobs", [leased.receipt])
    seen += [job async for job in states]
    assert [(job.state, job.body) for job in seen] == [(state, b"\xff") for state in ("leased", "leased", "dead")]
    assert not fetched


async def test_a_watch_raises_for_an_unknown_id_and_for_an_outcome_that_is_not_stored(client: AsyncClient) -> None:
    with pytest.raises(NotFound, match="No message has this id"):
        await anext(client.watch("jobs", "1-0-99"))
    with pytest.raises(NotFound, match="no batch"):
        await anext(client.batch("missing").watch())
    await client.queue("plain").define()
    states = client.watch("plain", (await client.queue("plain").enqueue(1)).id)
    await anext(states)
    await client.ack("plain", [(await client.lease("plain"))[0].receipt])
    with pytest.raises(NotFound, match="result_seconds"):
        await anext(states)


async def test_a_batch_is_watched_until_it_is_done(client: AsyncClient) -> None:
    async with client.batch("b") as batch:
        for body in (1, 2):
            await client.queue("jobs").enqueue(body, batch=batch)
    states, seen = batch.watch(poll_seconds=0.05), []
    async for state in states:
        seen.append((state.state, state.acked))
        await asyncio.gather(*[client.ack("jobs", [each.receipt]) for each in await client.lease("jobs")])
    assert seen == [("closed", 0), ("closed", 1), ("done", 2)]


@pytest.mark.sweep
@pytest.mark.usefixtures("client")
async def test_watchers_of_a_handler_hold_no_threads_and_see_a_cancellation(node: Node) -> None:
    async with AsyncClient(node.url) as own:

        @Worker(own).handler("jobs", result_seconds=60)
        def export(_body: int) -> None: ...

        message, threads = await export.aenqueue(1), threading.active_count()
        watches = [export.watch(message.id) for _ in range(30)]
        await asyncio.gather(*map(anext, watches))
        waiting = asyncio.gather(*map(anext, watches))
        assert await export.acancel(message.id)
        assert {(job.state, job.reason) for job in await waiting} == {("dead", "cancelled")}
        assert threading.active_count() <= threads
        with pytest.raises(RuntimeError, match="async for"):
            next(export.watch(message.id))
        with pytest.raises(RuntimeError, match="acancel"):
            export.cancel(message.id)


def test_a_handler_without_results_cannot_be_watched() -> None:
    @Worker(NOWHERE).handler("jobs")
    def send(_body: int) -> None: ...

    with pytest.raises(ValueError, match="give its handler result_seconds"):
        send.watch("1-0-1")


def test_blocking_programs_watch_jobs_and_batches_under_the_recorder(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("jobs", result_seconds=60)
    def double(body: int) -> int:
        return 2 * body

    with Client(NOWHERE) as client:
        with client.batch("b") as batch:
            first, second, third = double.enqueue_many([1, 2, 3], batch=batch, delay_seconds=5)
        jobs, states = double.watch(first.id), batch.watch()
        assert (next(jobs).state, next(states).left) == ("delayed", 3)
        with pytest.raises(Refused, match="not done"):
            batch.results()
        assert double.cancel(second.id)
        recorder.work(worker)
        assert [(job.state, job.result) for job in jobs] == [("acked", 2)]
        assert [(state.state, state.acked, state.cancelled) for state in states] == [("done", 2, 1)]
        assert [job.reason for job in client.watch("jobs", second.id)] == ["cancelled"]
        assert batch.results() == [2, None, 6]
        with pytest.raises(Refused, match="done already"):
            double.cancel(third.id)
        for unknown in (double.watch("1-0-99"), client.watch("other", first.id), client.batch("missing").watch()):
            with pytest.raises(NotFound):
                next(unknown)


async def test_the_recorder_shows_the_progress_of_a_running_job_and_stops_it(recorder: Recorder) -> None:
    worker, has_reported, may_continue = Worker(NOWHERE), asyncio.Event(), asyncio.Event()

    @worker.handler("jobs", result_seconds=60)
    async def export(delivery: Delivery) -> None:
        await delivery.report(1)
        has_reported.set()
        await may_continue.wait()
        await delivery.report(2)
        raise AssertionError("the job has not stopped")

    @worker.handler("alerts")
    def alert() -> None: ...

    message = await export.enqueue(then=[alert.message(when="failed")])
    work, jobs = asyncio.ensure_future(recorder.work(worker)), export.watch(message.id)
    await has_reported.wait()
    assert (await anext(jobs)).progress == 1
    assert not await export.cancel(message.id)
    assert (await anext(jobs)).cancelled
    may_continue.set()
    await work
    assert [(job.state, job.reason) async for job in jobs] == [("dead", "cancelled")]
    assert len(recorder.enqueued("alerts")) == 1


def test_under_the_recorder_a_cancelled_job_may_still_succeed(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("jobs", result_seconds=60)
    def export(delivery: SyncDelivery) -> bool:
        with Client(NOWHERE) as client:
            return client.cancel_message("jobs", delivery.id)

    message = export.enqueue()
    recorder.work(worker)
    assert export.result(message.id) is False


def test_under_the_recorder_cancelling_a_dead_letter_ends_its_batch(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("jobs", dead_letter_queue="dead")
    def fail() -> None:
        raise Rejected("no")

    with Client(NOWHERE) as client:
        with client.batch("b") as batch:
            message = fail.enqueue(batch=batch)
        recorder.work(worker, follow_failures=True)
        assert batch.wait(0).dead_letter_queues == ["dead"]
        assert fail.cancel(message.id)
        assert batch.wait().cancelled == 1


@pytest.mark.usefixtures("recorder")
def test_under_the_recorder_an_endless_wait_names_what_helps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulated_routes, "IDLE_POLLS_MAX", 2)
    with Client(NOWHERE) as client, pytest.raises(RuntimeError, match=r"call recorder\.work"):
        list(client.watch("jobs", client.queue("jobs").enqueue(1).id))


def test_the_recorder_says_when_a_message_expires(recorder: Recorder) -> None:
    worker, lifetimes = Worker(NOWHERE), []

    @worker.handler("jobs")
    def note(delivery: SyncDelivery) -> None:
        lifetimes.append(round(((delivery.expires_at_ms or 0) - delivery.enqueued_at_ms) / 1000))

    with Client(NOWHERE) as client:
        client.queue("jobs").define(retention_seconds=100)
    note.enqueue(expires_seconds=60)
    note.enqueue(expires_seconds=600, delay_seconds=20)
    recorder.work(worker)
    assert lifetimes == [60, 120]


def test_the_recorder_shows_the_traceback_and_the_progress_of_a_dead_job(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("jobs", retries=0, dead_letter_queue="dead", result_seconds=60)
    def convert(page: int, delivery: SyncDelivery) -> None:
        delivery.report(page)
        raise ValueError

    message = convert.enqueue(5)
    recorder.work(worker, follow_failures=True)
    [job] = convert.watch(message.id)
    assert (job.state, job.progress) == ("dead", 5)
    assert "in convert" in job.dead_letter.traceback


def watch_methods(client: Client) -> list[Any]:
    """Return each blocking `watch`, of a job or a batch that does not end."""
    worker = Worker()

    @worker.task(result_seconds=60)
    def task() -> None: ...

    @worker.handler("jobs", result_seconds=60)
    def handler(_body: int) -> None: ...

    @worker.bulk_handler("lists", size=2, result_seconds=60)
    def bulk_handler(_bodies: list[int]) -> None: ...

    with client.batch("import") as batch:
        client.queue("parts").enqueue(1, batch="import")

    return [
        task.enqueue().watch,
        partial(task.enqueue().watch, chain=True),
        partial(handler.watch, handler.enqueue(1).id),
        partial(bulk_handler.watch, bulk_handler.enqueue(1).id),
        partial(client.watch, "jobs", handler.enqueue(1).id),
        batch.watch,
    ]


@pytest.mark.sweep
@settings(max_examples=10)
@given(st.none() | st.floats(min_value=0.05) | st.integers(1, 100))
def test_each_watch_polls_for_as_long_as_it_is_told_and_a_node_allows(poll_seconds: float | None) -> None:
    options = {} if poll_seconds is None else {"poll_seconds": poll_seconds}
    waits = []

    def end_the_watch(_routes: Any, path: str, _response: Any) -> None:
        raise LookupError(path)

    def note_wait(text: str) -> Any:
        waits.append(float(dict(parse_qsl(text))["wait"]))
        return parse_qsl(text)

    with Recorder(), Client(NOWHERE) as client, pytest.MonkeyPatch.context() as patch:
        methods = watch_methods(client)
        patch.setattr(simulated_routes, "POLL_SECONDS", 0)
        patch.setattr(simulated_routes, "parse_qsl", note_wait)
        patch.setattr(simulated_routes.SimulatedRoutes, "_count_poll", end_the_watch)
        for method in methods:
            with pytest.raises(LookupError):
                list(method(**options))

    assert waits == pytest.approx([0, min(poll_seconds or 1, 20)] * len(methods), abs=0.001)


@pytest.mark.sweep
@pytest.mark.parametrize("poll_seconds", [0.049, 0, -1, math.nan, None, "1", True])
def test_each_watch_refuses_an_invalid_poll_seconds_at_the_call(recorder: Recorder, poll_seconds: Any) -> None:
    with Client(NOWHERE) as client:
        for method in watch_methods(client):
            with pytest.raises((TypeError, ValueError), match="poll_seconds must be"):
                method(poll_seconds=poll_seconds)


async def test_a_node_takes_the_longest_poll(client: AsyncClient) -> None:
    message = await client.queue("jobs").enqueue(1)
    states = client.watch("jobs", message.id, poll_seconds=math.inf)
    await anext(states)
    await client.cancel_message("jobs", message.id)
    assert [job.state async for job in states] == ["dead"]
