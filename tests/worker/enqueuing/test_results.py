"""The return value of a handler is the result of its job, with its type."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from raftq import NextMessage
from raftq.api.routes.messages import value_conversion
from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding import body_encoding
from raftq.client.errors import JobFailed, NotFound
from raftq.client.models import Job, NewMessage
from raftq.client.producing import batches
from raftq.queues.commands import DefineQueue, DeleteQueue
from raftq.queues.records import QueueSettings
from raftq.testing import Recorder
from raftq.worker.delivery import Rejected
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import at_work


@dataclass
class Link:
    url: str
    pages: int = 1


async def test_the_return_value_is_the_result_with_its_type(node: Node, client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> Link:
        return Link(f"/{customer}", pages=3)

    job = await export.enqueue("ada")
    with pytest.raises(TimeoutError, match=f"message {job.id} of exports is not done: it is ready"):
        await export.result(job.id)
    waiting = asyncio.ensure_future(export.result(job.id, wait_seconds=60))
    await worker.run(until_empty=True)
    assert await waiting == Link("/ada", pages=3)
    assert (await client.queue("exports").settings())["result_seconds"] == 3600


@pytest.mark.sweep
async def test_a_function_in_a_thread_returns_its_result_to_any_program(node: Node) -> None:
    worker = Worker(node.url)

    @worker.handler("exports", result_seconds=3600)
    def export(customer: str) -> list[Link]:
        return [Link(customer)]

    job = await asyncio.to_thread(export.enqueue, "ada")
    await worker.run(until_empty=True)
    assert await asyncio.to_thread(export.result, job.id) == [Link("ada")]
    with pytest.raises(RuntimeError, match=r"await handler.aresult\(id\)"):
        export.result(job.id)
    assert await export.aresult(job.id) == [Link("ada")]
    assert await export.aresults([job.id]) == [[Link("ada")]]


class NoThreads(ThreadPoolExecutor):
    def submit(self, *_: Any, **__: Any) -> Any:
        raise AssertionError("an await has occupied a thread")


@pytest.mark.sweep
@pytest.mark.parametrize("is_running", [False, True], ids=["imported", "running in another thread"])
async def test_awaiting_a_handlers_methods_occupies_no_thread(node: Node, is_running: bool) -> None:
    worker = Worker(node.url)

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> str:
        return customer

    async def web_server() -> list[str]:
        asyncio.get_running_loop().set_default_executor(NoThreads())
        jobs = [await export.enqueue("ada"), *await export.aenqueue_many(["bob"])]
        started.set()
        return [await export.result(jobs[0].id, wait_seconds=60), *await export.aresults([jobs[1].id], wait_seconds=60)]

    started = threading.Event()
    async with AsyncClient(node.url) as client:
        await client.define_queue("exports", {"result_seconds": 3600})
    served = asyncio.to_thread(lambda: asyncio.run(web_server()))
    if is_running:
        async with at_work(worker):
            await until(lambda: worker._client._running is not None)
            assert await served == ["ada", "bob"]
    else:
        serving = asyncio.ensure_future(served)
        await until(lambda: started.is_set() or serving.done())
        other = Worker(node.url)
        other.handler("exports", result_seconds=3600)(partial(export))
        await other.run(until_empty=True)
        assert await serving == ["ada", "bob"]


@pytest.mark.sweep
@pytest.mark.parametrize(("stored", "wanted", "warns"), [(2, 2_592_000, True), (60, 2, True), (1.1, 1.1, False)])
async def test_a_result_seconds_that_differs_from_the_queues_is_logged(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, stored: float, wanted: float, warns: bool
) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=wanted)
    def export() -> None: ...

    await client.define_queue("exports", {"result_seconds": stored})
    await worker.run(until_empty=True)
    assert (f"exports --result-seconds {wanted}" in caplog.text) == warns
    assert (await client.queue_settings("exports"))["result_seconds"] == stored


@pytest.mark.sweep
async def test_a_failed_job_says_why(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600, dead_letter_queue="dead")
    async def export(customer: str) -> None:
        raise Rejected(f"no customer {customer}")

    job = await export.enqueue("ada")
    await worker.run(until_empty=True)
    with pytest.raises(JobFailed, match="of exports has no result: rejected: no customer ada") as raised:
        await export.result(job.id, wait_seconds=60)
    assert raised.value.reason == "rejected: no customer ada"


class Detached:
    def __init__(self, error: BaseException) -> None:
        self.error = error

    def model_dump(self, mode: str) -> Any:
        raise self.error


def ring() -> list[Any]:
    found: list[Any] = []
    found.append(found)
    return found


def nested(depth: int) -> Any:
    return [nested(depth - 1)] if depth else 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    "result",
    [
        object(),
        "x" * 70_000,
        "\ud800",
        ring(),
        nested(65),
        Detached(KeyError("the session is closed")),
        Detached(SystemExit(1)),
        Detached(MemoryError()),
    ],
    ids=lambda result: type(result).__name__,
)
async def test_a_result_that_cannot_be_kept_does_not_repeat_the_work(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, result: Any
) -> None:
    worker, calls = Worker(client), []

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> Any:
        calls.append(customer)
        return result

    job = await export.enqueue("ada")
    with caplog.at_level(logging.ERROR, "raftq.worker"):
        await worker.run(until_empty=True)
    assert calls == ["ada"]
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await export.result(job.id)
    assert "is done, but its result cannot be kept" in caplog.text


@pytest.mark.sweep
async def test_a_result_that_only_the_node_refuses_does_not_repeat_the_work(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(body_encoding, "DEPTH_MAX", 100)
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> Any:
        return nested(65)

    job = await export.enqueue("ada")
    await worker.run(until_empty=True)
    assert worker.counts.ended == {("exports", "acked"): 1}
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await export.result(job.id)


def test_results_may_be_nested_as_deep_as_a_node_accepts() -> None:
    assert body_encoding.DEPTH_MAX == value_conversion.DEPTH_MAX
    assert body_encoding.encode_limited(nested(64), 1000)
    with pytest.raises(ValueError, match="nested more than 64 deep"):
        body_encoding.encode_limited(nested(65), 1000)


async def test_a_queue_that_keeps_results_for_another_time_stays_as_it_is(client: AsyncClient) -> None:
    await client.queue("exports").define(result_seconds=60)
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> str:
        return customer

    await worker.run(until_empty=True)
    assert (await client.queue("exports").settings())["result_seconds"] == 60


async def test_a_handler_without_results_may_return_anything(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("exports")
    async def export(customer: str) -> object:
        return object()

    job = await export.enqueue("ada")
    await worker.run(until_empty=True)
    with pytest.raises(ValueError, match="give its handler result_seconds"):
        await export.result(job.id)


def test_a_result_type_that_no_json_has_is_refused_at_once() -> None:
    with pytest.raises(TypeError, match="the result of export cannot be kept"):

        @Worker().handler("exports", result_seconds=3600)
        def export(customer: str) -> asyncio.Event:
            return asyncio.Event()


async def test_a_result_that_the_cluster_had_no_room_for_is_not_taken_for_none(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600)
    async def export(customer: str) -> str | None:
        return customer

    async def job(_queue: str, message_id: str, **_options: Any) -> Job:
        return Job(id=message_id, state="acked", reason="the disk was almost full")

    monkeypatch.setattr(client, "job", job)
    with pytest.raises(JobFailed, match="1-0-1 of exports has no result: the disk was almost full"):
        await export.result("1-0-1")


async def test_work_that_stops_because_it_was_cancelled_is_not_logged_as_a_failure(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600)
    async def export(delivery: Delivery, customer: str) -> None:
        await client.cancel_message("exports", delivery.id)
        await delivery.report("half")

    job = await export.enqueue("ada")
    await worker.run(until_empty=True)
    with pytest.raises(JobFailed, match="cancelled"):
        await export.result(job.id)
    assert "it was cancelled" in caplog.text
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.sweep
async def test_many_results_come_together_with_their_types(node: Node, client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=3600, dead_letter_queue="dead")
    async def export(customer: str) -> Link:
        if customer == "eve":
            raise Rejected("no eve")
        return Link(f"/{customer}")

    jobs = [(await export.enqueue(customer)).id for customer in ("ada", "bob", "eve")]
    assert [job.state for job in await client.jobs("exports", jobs)] == ["ready"] * 3
    with pytest.raises(TimeoutError, match=f"message {jobs[0]} of exports is not done: it is ready"):
        await export.results(jobs, wait_seconds=0.01)
    waiting = asyncio.ensure_future(export.results(jobs[:2], wait_seconds=60))
    await worker.run(until_empty=True)
    assert await waiting == [Link("/ada"), Link("/bob")]
    with pytest.raises(JobFailed, match=f"message {jobs[2]} of exports has no result: rejected: no eve"):
        await export.results(jobs)
    with pytest.raises(NotFound, match=r"no message 1-0-99 in exports, and how it has ended is not kept"):
        await export.results([jobs[0], "1-0-99"])
    found = await client.jobs("exports", [*jobs, "1-0-99", jobs[0]], wait_seconds=60)
    assert [job.state for job in found] == ["acked", "acked", "dead", "unknown", "acked"]


async def test_more_jobs_than_a_request_takes_are_read_in_parts(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "IDS_MAX", 3)
    ids = [message.id for message in (await client.enqueue("exports", [NewMessage(body=0)] * 8)).messages]
    assert [job.id for job in await client.jobs("exports", ids, wait_seconds=0.05)] == ids
    assert await client.jobs("exports", []) == []


def test_a_function_in_a_thread_returns_many_results(raftq_recorder: Recorder) -> None:
    worker = Worker()

    @worker.handler("exports", result_seconds=3600)
    def export(customer: str) -> Link:
        return Link(customer)

    jobs = [export.enqueue(customer).id for customer in ("ada", "bob")]
    raftq_recorder.work(worker)
    assert export.results(jobs) == [Link("ada"), Link("bob")]


@pytest.mark.sweep
@pytest.mark.parametrize("has_worked", [True, False])
async def test_a_worker_sets_up_a_queue_that_was_deleted_and_created_again(
    node: Node, client: AsyncClient, has_worked: bool
) -> None:
    worker = Worker(client)

    @worker.handler("exports", result_seconds=600, dead_letter_queue="dead")
    async def double(number: int) -> int:
        return 2 * number

    async with at_work(worker):
        await until(lambda: node.replica.stale().queue("default/exports") is not None)
        if has_worked:
            assert await double.result((await double.enqueue(1)).id, wait_seconds=60) == 2
        while (await client.queue_settings("exports"))["result_seconds"] is None:
            pass
        # Without a pause between the two, no request of the worker finds the queue missing.
        node.replica.apply(DeleteQueue("default/exports"))
        node.replica.apply(DefineQueue("default/exports", QueueSettings()))
        job = await double.enqueue(2)
        assert await double.result(job.id, wait_seconds=60) == 4
    settings = await client.queue_settings("exports")
    assert (settings["result_seconds"], settings["dead_letter_queue"]) == (600, "dead")


@pytest.mark.sweep
@pytest.mark.parametrize("days", [1, 7])
async def test_a_late_follow_up_gets_its_results_or_learns_why_they_are_gone(node, client, days):
    then = NextMessage(queue="books", body="Faust")
    async with client.batch("faust", then=then, result_seconds=days * 86_400) as batch:
        await client.queue("pages").enqueue("Habe nun, ach!", batch=batch)
    [page] = await client.lease("pages")
    await client.ack("pages", [page.receipt], results=[3])
    node.replica.later(3 * 86_400)
    async with client.queue("books").consume() as books, await anext(books) as book:
        if days == 7:
            assert await book.results() == [3]
        else:
            with pytest.raises(NotFound, match="longer result_seconds"):
                await book.results()
