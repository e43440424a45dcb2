"""A handler's invalid message waits an hour for another release, unless the program expects dead letters."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Literal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Client, Rejected, Worker
from raftq.queues.commands import VERSION_MAX
from raftq.requests import INVALID_BODY
from raftq.testing import Recorder
from raftq.worker.failures import unfit_jobs
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work
from tests.worker.memory_worker import drain, with_memory_node

DEAD = f"{QUEUE}.dead"
INVOICE = {"number": 1, "method": "invoice"}
CARD = {"number": 2, "method": "card"}
#: How the handlers are declared, and the attributes with which the old release does not accept INVOICE.
SHAPES = {
    "single": {},
    "bulk": {},
    "named kind": {"kind": "Payment"},
    "kind by body": {},
    "unknown kind": {"kind": "Invoice"},
}


@pytest.fixture(autouse=True)
def _virtual_wall_clock(monkeypatch):
    monkeypatch.setattr(unfit_jobs, "time", SimpleNamespace(time=lambda: asyncio.get_running_loop().time()))


def release(client, version, shape="single", **options):
    """Return a worker and the numbers that it has paid. Only the version `new` knows invoices."""
    worker, paid = Worker(client, app_version=version), []
    methods = Literal["card", "invoice"] if version == "new" else Literal["card"]

    @dataclass
    class Payment:
        number: int
        method: methods

    async def pay(payment: Payment) -> None:
        paid.append(payment.number)

    async def pay_all(payments: list[Payment]) -> None:
        paid.extend(payment.number for payment in payments)

    async def other(text: str) -> None:
        raise AssertionError(text)

    if shape == "bulk":
        worker.bulk_handler(QUEUE, size=5, **options)(pay_all)
    else:
        worker.handler(QUEUE, **options)(pay)
    if "kind" in shape:
        worker.handler(QUEUE, kind="other", **options)(other)
    if shape == "unknown kind" and version == "new":
        worker.handler(QUEUE, kind="Invoice", **options)(pay)
    return worker, paid


async def send(client, shape="single", **settings):
    queue = client.queue(QUEUE)
    await queue.define(max_leased_per_group=1, **settings)
    sent = await queue.enqueue(INVOICE, group="ada", attributes=SHAPES[shape])
    await queue.enqueue(CARD, group="ada", attributes={"kind": "Payment"})
    return sent.id


async def seconds_to_drain(worker):
    began = asyncio.get_running_loop().time()
    await drain(worker)
    return asyncio.get_running_loop().time() - began


async def dead_letters(client, queue=DEAD):
    return [(each.body, each.dead_letter.reason) for each in (await client.peek(queue)).messages]


@pytest.fixture
def short_wait(monkeypatch):
    """The delays of 0.25, 0.5 and 1 second stand for the hour, in which an idle worker would poll too often."""
    monkeypatch.setattr(unfit_jobs, "DELAY_SECONDS_MIN", 0.25)
    monkeypatch.setattr(unfit_jobs, "WAIT_SECONDS", 1.5)
    monkeypatch.setattr(unfit_jobs, "RELEASES_MIN", 3)


@pytest.mark.sweep
@pytest.mark.parametrize("shape", SHAPES)
@with_memory_node
async def test_a_message_of_a_newer_producer_keeps_its_place_until_the_new_release_runs_it(client, shape):
    await send(client, shape)
    old, paid_by_old = release(client, "old", shape)
    async with at_work(old):
        await asyncio.sleep(40)

    new, paid = release(client, "new", shape)
    assert await seconds_to_drain(new) < 5
    assert (paid_by_old, paid) == ([], [1, 2])
    totals = (await client.stats(QUEUE))["totals"]
    assert (totals["nacked"], totals["dead_lettered"]) == (0, 0)


@pytest.mark.sweep
@pytest.mark.usefixtures("short_wait")
@pytest.mark.parametrize("shape", SHAPES)
@with_memory_node
async def test_a_message_that_no_release_reads_becomes_a_dead_letter_and_its_group_continues(client, shape):
    await send(client, shape)
    worker, paid = release(client, "old", shape)
    assert 1.75 <= await seconds_to_drain(worker) < 5
    [(body, reason)] = await dead_letters(client)
    assert (body, paid) == (INVOICE, [2])
    assert reason.startswith((f"rejected: {INVALID_BODY}: ", f"rejected: {QUEUE} has handlers for "))


@pytest.mark.sweep
@pytest.mark.parametrize("shape", ["single", "bulk", "unknown kind"])
@pytest.mark.parametrize(
    ("options", "queue_settings"),
    [({"retries": 3}, {}), ({"dead_letter_queue": DEAD}, {}), ({}, {"dead_letter_queue": DEAD})],
)
@with_memory_node
async def test_with_retries_or_a_dead_letter_queue_it_is_a_dead_letter_at_once(client, shape, options, queue_settings):
    await send(client, shape, **queue_settings)
    worker, paid = release(client, "old", shape, **options)
    assert await seconds_to_drain(worker) < 5
    assert (len(await dead_letters(client)), paid) == (1, [2])


@pytest.mark.parametrize("shape", ["single", "bulk", "unknown kind"])
@pytest.mark.parametrize("limit", ["max_messages", "max_bytes", "rate_limit", "group_rate_limit"])
@with_memory_node
async def test_it_uses_up_no_limit_of_its_queue_by_waiting(client, shape, limit):
    await send(client, shape, **{limit: 10_000})
    worker, paid = release(client, "old", shape)
    assert await seconds_to_drain(worker) < 5
    assert (len(await dead_letters(client)), paid) == (1, [2])
    assert (await client.stats(QUEUE))["totals"]["delivered"] == 2


@with_memory_node
async def test_the_programs_own_rejection_does_not_wait_whatever_its_text(client):
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def pay(payment: dict) -> None:
        raise Rejected(f"{INVALID_BODY}: no invoices")

    await client.queue(QUEUE).enqueue(INVOICE)
    assert await seconds_to_drain(worker) < 5
    assert len(await dead_letters(client)) == 1


@pytest.mark.sweep
@with_memory_node
async def test_a_middleware_can_still_rewrite_the_body_and_may_wrap_the_error_in_a_group(client):
    worker, paid = release(client, "old")

    @worker.middleware
    async def migrate(delivery, proceed):
        if delivery.deliveries == 2:
            delivery.body |= {"method": "card"}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(proceed())

    await send(client)
    await drain(worker)
    assert paid == [1, 2]


@pytest.mark.sweep
@pytest.mark.usefixtures("short_wait")
@settings(max_examples=6)
@given(releases=st.integers(1, 2), postponing=st.lists(st.booleans(), min_size=1, max_size=3))
def test_neither_further_releases_nor_a_middleware_that_postpones_jobs_make_the_wait_endless(releases, postponing):
    pattern = [False, *postponing]

    async def postpone(delivery, proceed):
        await (delivery.release(delay_seconds=0.01) if pattern[delivery.deliveries % len(pattern)] else proceed())

    async def work(node, version):
        async with AsyncClient(URL, transport=node) as client:
            worker, _ = release(client, version)
            worker.middleware(postpone)
            await drain(worker)

    async def scenario():
        node = MemoryNode(VERSION_MAX)
        async with AsyncClient(URL, transport=node) as client, asyncio.timeout(30):
            await send(client)
            await asyncio.gather(*(work(node, f"old {number}") for number in range(releases)))
            [letter] = (await client.peek(DEAD)).messages
        assert letter.dead_letter.deliveries <= 10 * len(pattern)

    virtual_time.run(scenario())


@with_memory_node
async def test_the_log_warns_once_and_why_and_the_history_name_the_wait(client, caplog):
    waiting = await send(client)
    await client.queue(QUEUE).enqueue({"number": 3, "method": "cash"})
    worker, _ = release(client, "old")
    async with at_work(worker):
        await asyncio.sleep(5)
        [cause] = [each for each in await client.causes(QUEUE) if each.type == "unfit-jobs"]
        [hold] = (await client.story(waiting)).holds

    [warning] = caplog.messages
    assert "left to newer workers" in warning
    assert INVALID_BODY in warning
    assert "pay`" in cause.text
    assert "Invalid enum value 'invoice'" in hold.text


@pytest.mark.sweep
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(
    ("options", "seconds", "state"), [({}, 3599, "delayed"), ({}, 3700, "dead"), ({"retries": 1}, 0, "dead")]
)
def test_a_recorder_that_follows_failures_simulates_the_wait(shape, options, seconds, state):
    worker, _ = release(None, "old", shape, **options)
    with Recorder() as recorder, Client() as client:
        sent = client.queue(QUEUE).enqueue(INVOICE, attributes=SHAPES[shape])
        recorder.work(worker, follow_failures=True, seconds=seconds)
        assert client.job(QUEUE, sent.id).state == state

        new, paid = release(None, "new", shape)
        recorder.work(new)
        assert paid == [1] * (state == "delayed")


def test_a_recorder_lets_no_invalid_message_wait_under_a_limit():
    worker, _ = release(None, "old")
    with Recorder() as recorder, Client() as client:
        client.define_queue(QUEUE, {"max_messages": 20})
        sent = client.queue(QUEUE).enqueue(INVOICE)
        recorder.work(worker, follow_failures=True, seconds=1)
        assert client.job(QUEUE, sent.id).state == "dead"


def test_a_recorder_otherwise_raises_the_error():
    worker, _ = release(None, "old")
    with Recorder() as recorder, Client() as client:
        client.queue(QUEUE).enqueue(INVOICE)
        with pytest.raises(Rejected, match=INVALID_BODY):
            recorder.work(worker)


@pytest.mark.sweep
@pytest.mark.parametrize(("seconds", "waits"), [(60, False), (2 * 3600 - 60, False), (3 * 3600, True)])
@with_memory_node
async def test_a_message_that_could_expire_during_its_wait_is_a_dead_letter_at_once(
    client, monkeypatch, seconds, waits
):
    await client.queue(QUEUE).enqueue(INVOICE, expires_seconds=seconds)
    [message] = (await client.peek(QUEUE)).messages
    monkeypatch.setattr(unfit_jobs, "time", SimpleNamespace(time=lambda: message.enqueued_at_ms / 1000))

    worker, _ = release(client, "old")
    async with at_work(worker):
        await asyncio.sleep(5)
    stats = await client.stats(QUEUE)
    assert (stats["delayed"], stats["totals"]["dead_lettered"]) == (waits, not waits)
