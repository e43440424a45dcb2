"""`raftq.testing.Recorder` records what a program enqueues, without a node."""

import asyncio
import math
import subprocess
import sys
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from raftq import (
    AsyncClient,
    Backoff,
    Client,
    Delivery,
    JobFailed,
    NewMessage,
    NextMessage,
    Refused,
    Rejected,
    SyncDelivery,
    Worker,
)
from raftq.client.models import Parts
from raftq.client.transactions import Ack, Enqueue
from raftq.requests import When
from raftq.testing import RecordedMessage, Recorder, simulated_worker
from tests.client.fake_nodes import Node

#: Nothing listens there.
NOWHERE = "http://127.0.0.1:1"


@dataclass
class Mail:
    to: str
    at: datetime


MAIL = Mail("ada", datetime(2026, 1, 2, tzinfo=UTC))


def bodies(messages: list[RecordedMessage]) -> list[Any]:
    return [message.body for message in messages]


@pytest.fixture
def recorder(raftq_recorder: Recorder) -> Recorder:
    return raftq_recorder


def test_a_handler_and_a_client_enqueue_into_the_recorder(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("mails")
    def send(mail: Mail) -> None: ...

    enqueued = send.enqueue(MAIL, priority=3, delay_seconds=60)
    with Client(NOWHERE) as client:
        client.queue("other").enqueue(b"\0", eta=datetime.now(UTC) + timedelta(seconds=60))
    [mail] = recorder.enqueued("mails")
    as_stored = {"to": "ada", "at": "2026-01-02T00:00:00Z"}
    assert mail == RecordedMessage(queue="mails", id=enqueued.id, body=as_stored, priority=3, delay_seconds=60)
    assert bodies(recorder.messages) == [as_stored, b"\0"]
    assert recorder.messages[1].delay_seconds == pytest.approx(60, abs=10)


async def test_every_way_to_enqueue_is_recorded(recorder: Recorder) -> None:
    async with AsyncClient(NOWHERE) as client:
        await client.queue("jobs").define(max_failures=3)
        await asyncio.gather(*[client.queue("jobs").enqueue(at) for at in range(3)])
        await client.enqueue("jobs", [NewMessage(body=1 << 70)])
        await client.transact([Enqueue("jobs", [NewMessage(body="x")]), Enqueue("bills", [NewMessage(body="y")])])
        assert (await client.publish("news", [NewMessage(body=None)])).messages[0].queues == 1
    assert bodies(recorder.enqueued("jobs")) == [0, 1, 2, 1 << 70, "x"]
    assert bodies(recorder.enqueued("bills")) == ["y"]
    assert bodies(recorder.published("news")) == [None]
    assert len({message.id for message in recorder.messages}) == 7


def test_batches_and_what_follows_are_recorded(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("sums")
    def add(numbers: list[int]) -> int:
        return sum(numbers)

    with Client(NOWHERE) as client, client.batch("import", then=add.message([1, 2])) as batch:
        client.queue("parts").enqueue(1, batch=batch, then=[add.with_result(priority=3)])
    assert [message.run(add) for message in recorder.batches["import"]] == [3]
    [part] = recorder.messages
    assert (part.batch, part.then) == ("import", [RecordedMessage(queue="sums", priority=3, takes_result=True)])


async def test_the_recorder_refuses_what_a_node_refuses(recorder: Recorder, node: Node) -> None:
    """The same calls fail with the same errors at a node."""

    async def fail(client: AsyncClient) -> None:
        jobs = client.queue("jobs")
        for body, error in ((object(), TypeError), (math.nan, Refused), ({"a": [math.inf]}, Refused)):
            with pytest.raises(error):
                await jobs.enqueue(body)
        for options in ({"priority": 10}, {"attributes": {"a": None}}, {"delay_seconds": 1e12}):
            with pytest.raises(Refused):
                await jobs.enqueue(1, **options)
        first_is_good = [Enqueue("jobs", [NewMessage(body=1)]), Enqueue("jobs", [NewMessage(body=1, priority=10)])]
        with pytest.raises(Refused):
            await client.transact(first_is_good)
        with pytest.raises(Refused, match="at most 10 messages can follow"):
            await jobs.enqueue(1, then=[NextMessage(queue="jobs", body=1)] * 11)
        with pytest.raises(Refused, match="a batch has many results"):
            await client.batch("all", then=NextMessage(queue="jobs", takes_result=True)).create()

    async with AsyncClient(NOWHERE) as client:
        await fail(client)
    assert not recorder.messages
    recorder.__exit__(None, None, None)
    async with AsyncClient(node.url) as client:
        await fail(client)
    recorder.__enter__()


async def test_other_requests_name_what_helps(recorder: Recorder) -> None:
    async with AsyncClient(NOWHERE) as client:
        for wrong in (client.lease("jobs"), client.stats("jobs"), client.transact([Ack("jobs", ["1.1.1"])])):
            with pytest.raises(RuntimeError, match=r"only takes new messages, not .* use the fixture raftq_server"):
                await wrong
        with pytest.raises(RuntimeError, match="streams"):
            async with client.stream():
                pass


async def test_a_client_reaches_its_node_before_and_after_the_recorder(node: Node) -> None:
    async with AsyncClient(node.url) as client:
        await client.queue("jobs").enqueue("before")
        with Recorder() as recorder:
            await client.queue("jobs").enqueue("recorded")
        await client.queue("jobs").enqueue("after")
        assert [message.body for message in await client.lease("jobs", max=9)] == ["before", "after"]
    assert bodies(recorder.messages) == ["recorded"]


async def test_a_recorded_message_is_handled_in_the_thread_of_the_test(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("mails")
    async def send(mail: Mail, delivery: Delivery) -> tuple[Any, ...]:
        await asyncio.to_thread(log.enqueue, mail.to)
        return mail, delivery.queue, delivery.attributes, delivery.failures

    @worker.handler("log")
    def log(name: str) -> str:
        return name.upper()

    await send.enqueue(MAIL, attributes={"a": 1})
    [mail] = recorder.enqueued("mails")
    assert await mail.run(send) == (MAIL, "mails", {"a": 1}, 0)
    assert [message.run(log) for message in recorder.enqueued("log")] == ["ADA"]
    with pytest.raises(Rejected, match="does not fit"):
        mail.run(log)


def test_handlers_of_a_chain_run_in_the_thread_of_the_test(recorder: Recorder) -> None:
    worker, charged = Worker(NOWHERE), list[tuple[int, str]]()

    @worker.handler("payments", process=True, retries=0, result_seconds=60)
    def pay(order: int, delivery: SyncDelivery) -> None:
        charged.append((order, threading.current_thread().name))
        delivery.transact([Enqueue("invoices", [NewMessage(body=order)])], result="paid")

    @worker.handler("invoices")
    async def invoice(order: int) -> None:
        await asyncio.to_thread(tell.enqueue, f"order {order}")

    @worker.handler("texts")
    def tell(text: str) -> None: ...

    job = pay.enqueue(7, then=[tell.with_result(), NextMessage(queue="others", body=1)])
    recorder.work(worker)
    recorder.work(worker)  # nothing is left
    assert charged == [(7, "MainThread")]
    assert pay.result(job.id) == "paid"
    assert bodies(recorder.enqueued("texts")) == ["paid", "order 7"]
    assert bodies(recorder.enqueued("others")) == [1]

    @worker.handler("broken")
    def broken(_body: int) -> None:
        raise ConnectionError("partner is busy")

    broken.enqueue(1)
    with pytest.raises(ConnectionError, match="busy"):
        recorder.work(worker)


def test_what_follows_a_batch_gets_the_results_of_its_parts(recorder: Recorder) -> None:
    worker, found = Worker(NOWHERE), list[tuple[str, list[int], Parts | None]]()

    @worker.handler("books")
    def split(book: str, delivery: SyncDelivery) -> None:
        with Client(NOWHERE) as client, client.batch(book, then=finish.message(book)) as batch:
            for word in book.split("-"):
                delivery.report(word)
                count.enqueue(word, batch=batch)

    @worker.handler("words")
    def count(word: str) -> int:
        return len(word)

    @worker.handler("finished")
    def finish(book: str, delivery: SyncDelivery) -> None:
        found.append((book, delivery.results(), delivery.parts))

    split.enqueue("war-and-peace")
    recorder.work(worker)
    recorder.work(worker)  # nothing is left
    assert found == [("war-and-peace", [3, 3, 5], Parts("war-and-peace", acked=3, cancelled=0, lost=0))]


def test_a_rejected_message_does_not_keep_others_from_being_handled(recorder: Recorder) -> None:
    worker, told = Worker(NOWHERE), list[str]()

    @worker.handler("payments")
    def pay(customer: str) -> None:
        tell.enqueue(customer)
        raise Rejected("the card was declined")

    @worker.handler("texts")
    def tell(customer: str) -> None:
        told.append(customer)

    pay.enqueue("ada")
    with pytest.raises(Rejected, match="declined"):
        recorder.work(worker)
    recorder.work(worker)
    assert told == ["ada"]


def test_a_test_says_how_far_an_earlier_attempt_was(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("imports")
    def rows(delivery: Delivery) -> int:
        return delivery.progress or 0

    rows.enqueue("products.csv")
    [message] = recorder.messages
    assert (message.run(rows), message.run(rows, progress=500)) == (0, 500)


def test_a_test_says_what_the_parts_have_returned(recorder: Recorder) -> None:
    def add(delivery: SyncDelivery) -> tuple[int, Parts | None]:
        return sum(delivery.results()), delivery.parts

    async def wait_and_add(delivery: Delivery) -> tuple[int, Parts | None]:
        return sum(await delivery.results()), delivery.parts

    message = RecordedMessage(queue="sums")
    expected = 3, Parts("recorded", acked=2, cancelled=0, lost=0)
    assert message.run(add, results=[1, 2]) == asyncio.run(message.run(wait_and_add, results=[1, 2])) == expected


def test_a_handler_that_settles_its_message_needs_a_node(recorder: Recorder) -> None:
    async def ack(delivery: Delivery) -> None:
        await delivery.ack()

    def ack_in_a_thread(delivery: SyncDelivery) -> None:
        delivery.ack()

    with Client(NOWHERE) as client:
        client.queue("jobs").enqueue(1)
    [message] = recorder.messages
    with pytest.raises(RuntimeError, match="has no lease"):
        asyncio.run(message.run(ack))
    with pytest.raises(RuntimeError, match="has no lease"):
        message.run(ack_in_a_thread)


class Invoice(BaseModel):
    cents: int


def test_work_passes_results_and_groups_as_a_worker_does(recorder: Recorder) -> None:
    worker, seen = Worker(NOWHERE), list[Any]()

    @worker.handler("bills", groups=["eu"], result_seconds=60)
    def bill_in_europe(cents: int) -> Invoice:
        return Invoice(cents=cents)

    @worker.handler("bills", groups=["us"])
    def bill_in_america(cents: int) -> bytes:
        return b"%PDF"

    @worker.handler("invoices")
    def show(invoice: Invoice) -> None:
        seen.append(invoice)

    @worker.handler("files")
    def store(data: bytes) -> None:
        seen.append(data)

    job = bill_in_europe.enqueue(5, group="eu", then=show.with_result())
    bill_in_america.enqueue(6, group="us", then=store.with_result())
    bill_in_europe.enqueue(7, group="asia", then=show.with_result())
    recorder.work(worker)
    assert seen == [Invoice(cents=5), b"%PDF"]
    assert bill_in_europe.result(job.id) == Invoice(cents=5)


def test_work_rejects_a_message_whose_needed_result_cannot_be_stored(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("pages")
    def render() -> str:
        return "x" * 70_000

    render.enqueue()
    recorder.work(worker)
    render.enqueue(then=NextMessage(queue="prints", takes_result=True))
    with pytest.raises(Rejected, match="cannot be stored"):
        recorder.work(worker)
    assert not recorder.enqueued("prints")


async def test_an_async_test_awaits_work(recorder: Recorder) -> None:
    worker, seen = Worker(NOWHERE), list[Any]()

    @worker.handler("first")
    async def first() -> None:
        seen.append(asyncio.get_running_loop())
        await worker.client.queue("second").enqueue(2)

    @worker.handler("second")
    def second(left: int) -> None:
        seen.append(threading.current_thread())
        if left > 1:
            second.enqueue(left - 1)

    await first.enqueue()
    await recorder.work(worker)
    assert seen == [asyncio.get_running_loop(), *[threading.current_thread()] * 2]
    await asyncio.to_thread(second.enqueue, 1)
    recorder.work(worker)  # without async handlers, it need not be awaited
    assert len(seen) == 4


def test_a_job_that_repeats_runs_for_the_simulated_time(recorder: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    worker, runs = Worker(NOWHERE), list[int]()

    @worker.handler("feeds")
    def poll(number: int) -> None:
        runs.append(number)
        poll.enqueue(number + 1, delay_seconds=3600)

    poll.enqueue(1)
    recorder.work(worker, seconds=0)
    recorder.work(worker, seconds=3599)
    assert runs == [1]
    recorder.work(worker, seconds=3601)
    assert runs == [1, 2, 3]
    monkeypatch.setattr(simulated_worker, "DEPTH_MAX", 10)
    with pytest.raises(RuntimeError, match=r"poll of feeds does not end .* seconds="):
        recorder.work(worker)


def test_a_job_ends_in_the_implicit_dead_letter_queue_after_its_retries(recorder: Recorder) -> None:
    worker, failures = Worker(NOWHERE), list[int]()

    @worker.handler("calls", retries=1)
    def call(delivery: SyncDelivery) -> None:
        failures.append(delivery.failures)
        raise ConnectionError("busy")

    call.enqueue(7)
    recorder.work(worker, follow_failures=True)
    assert (failures, [message.body for message in recorder.enqueued("calls.dead")]) == ([0, 1], [7])


@pytest.mark.sweep
def test_a_job_without_any_limit_is_retried_forever(recorder: Recorder) -> None:
    worker, failures = Worker(NOWHERE), list[int]()

    @worker.handler("calls")
    def call(delivery: SyncDelivery) -> None:
        failures.append(delivery.failures)
        raise ConnectionError("busy")

    call.enqueue()
    recorder.work(worker, follow_failures=True, seconds=3)
    assert failures == [0, 1, 2]
    with pytest.raises(RuntimeError, match=r"call of calls does not end .* busy.* retries"):
        recorder.work(worker, follow_failures=True)


def test_work_follows_the_settings_that_the_program_has_defined(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("calls", result_seconds=60)
    def call(number: int) -> None:
        raise ConnectionError("busy")

    with Client(NOWHERE) as client:
        client.queue("calls").define(dead_letter_queue="dead", max_failures=2, backoff=Backoff(initial_seconds=30))
    job = call.enqueue(7)
    recorder.work(worker, follow_failures=True, seconds=29)
    assert not recorder.enqueued("dead")
    recorder.work(worker, follow_failures=True, seconds=1)
    assert bodies(recorder.enqueued("dead")) == [7]
    with pytest.raises(JobFailed, match="max_failures"):
        call.result(job.id)


@pytest.mark.parametrize("is_async", [False, True])
def test_an_exit_in_a_handler_is_a_failure(recorder: Recorder, is_async: bool) -> None:
    def exits(code: int) -> None:
        raise SystemExit(code)

    async def exits_async(code: int) -> None:
        raise SystemExit(code)

    worker = Worker(NOWHERE)
    worker.handler("calls", retries=3, dead_letter_queue="dead")(exits_async if is_async else exits)
    with Client(NOWHERE) as client:
        client.queue("calls").enqueue(7)
    with pytest.raises(SystemExit):
        recorder.work(worker)
    recorder.work(worker, follow_failures=True)
    assert bodies(recorder.enqueued("dead")) == [7]


@pytest.mark.slow
@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_a_process_that_a_handler_has_forked_does_not_retry_the_job(keyword: str) -> None:
    program = f"""
import os, sys
from raftq import Worker
from raftq.testing import Recorder
worker = Worker()

@worker.handler("jobs", retries=1, dead_letter_queue="dead")
{keyword} job(body):
    print("ran", flush=True)
    if not os.fork():
        sys.exit()
    os.wait()

with Recorder() as recorder:
    job.enqueue(1)
    recorder.work(worker, follow_failures=True)
print("done")
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "ran\ndone\n"


def start_workflows(url: str) -> tuple[Worker, list[Any]]:
    """Enqueue chains and batches that end in different ways. Return their worker, and the list of its calls."""
    worker, calls = Worker(url), list[Any]()

    @worker.handler("steps", retries=1, backoff_seconds=0, dead_letter_queue="steps.dead")
    def step(how: str, delivery: SyncDelivery) -> str:
        calls.append((how, delivery.deliveries, delivery.failures, delivery.nack_reason, delivery.progress))
        delivery.report(delivery.deliveries)
        if how == "fails" or (how == "recovers" and not delivery.failures):
            raise ValueError(how)
        if how == "rejects":
            raise Rejected(how)
        if how == "releases" and delivery.deliveries == 1:
            delivery.release()
        return how

    @worker.handler("steps.dead")
    def alarm(how: str, delivery: SyncDelivery) -> None:
        assert delivery.dead_letter is not None
        calls.append(("dead", how, delivery.dead_letter.reason, delivery.dead_letter.failures, delivery.failures))

    @worker.handler("notes")
    def note(text: str, delivery: SyncDelivery) -> None:
        assert delivery.parts is not None
        calls.append((text, delivery.parts, delivery.parts.batch and delivery.results()))

    outcomes: list[When | None] = [None, "succeeded", "failed", "always"]
    with Client(url) as client:
        for how in ("succeeds", "recovers", "releases", "fails", "rejects"):
            notes = [note.message(f"{when} after {how}", when=when) for when in outcomes]
            step.enqueue(how, then=note.message(f"only after {how}"))
            step.enqueue(how, then=[*notes, note.message(f"second step after {how}", then=notes)])
            for dead in ("wait", "count"):
                with client.batch(f"{how}-{dead}", then=notes, dead=dead) as batch:
                    step.enqueue(how, batch=batch)
                    step.enqueue(how, then=step.with_result(batch=batch))
    return worker, calls


@pytest.mark.slow
async def test_following_failures_calls_the_same_handlers_as_a_worker_with_a_node(node: Node) -> None:
    with Recorder() as recorder:
        worker, recorded = await asyncio.to_thread(start_workflows, NOWHERE)
        await recorder.work(worker, follow_failures=True)
    worker, real = await asyncio.to_thread(start_workflows, node.url)
    await worker.run(signals=False, until_empty=True)
    assert sorted(map(repr, recorded)) == sorted(map(repr, real))
    assert ("failed after fails", Parts(None, acked=0, cancelled=0, lost=1), None) in recorded


def test_work_ignores_a_result_that_nothing_takes(recorder: Recorder) -> None:
    worker = Worker(NOWHERE)

    @worker.handler("pages")
    def render() -> object:
        return object()

    render.enqueue(then=NextMessage(queue="prints", body=1))
    with Client(NOWHERE) as client, client.batch("book", result_seconds=0) as batch:
        render.enqueue(batch=batch)
    recorder.work(worker)
    assert len(recorder.enqueued("prints")) == 1


def test_a_request_with_too_many_messages_is_refused() -> None:
    messages = [NewMessage(body=number) for number in range(1001)]
    with Recorder() as recorder, Client(NOWHERE) as client:
        with pytest.raises(Refused, match="at most 1,000 messages, this has 1,001") as refused:
            client.enqueue("jobs", messages)
        assert (refused.value.status, recorder.messages) == (413, [])
        client.enqueue("jobs", messages[:1000])
        recorder.batch_messages = 1001
        client.enqueue("jobs", messages)
        assert len(recorder.messages) == 2001


def test_a_change_of_a_queue_keeps_its_other_settings() -> None:
    with Recorder(), Client(NOWHERE) as client:
        queue = client.queue("jobs")
        queue.define(dead_letter_queue="dead", max_failures=5)
        settings = queue.change(max_failures=2)
        assert (settings["dead_letter_queue"], settings["max_failures"]) == ("dead", 2)
        assert queue.change(max_failures=None).get("max_failures") is None
