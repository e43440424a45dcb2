"""Retries that a handler requests, finished jobs behind a blocked loop, and mistakes that the log reports."""

import logging
import threading
from typing import Any

import pytest

from raftq import AsyncClient, Delivery, NewMessage, SyncDelivery, Worker
from raftq.client.lease_guard.guard import SharedLeases
from raftq.client.producing import dropped_message_warnings
from tests.client.fake_nodes import Node
from tests.worker.helpers import QUEUE, enqueued


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_nack_counts_as_a_retry_and_a_release_does_not(client: AsyncClient, is_async: bool) -> None:
    worker, failures = Worker(client, retries=2, dead_letter_queue="dead"), []

    def in_a_thread(delivery: SyncDelivery) -> Any:
        failures.append(delivery.failures)
        return delivery.release() if delivery.deliveries == 3 else delivery.nack(delay_seconds=0, reason="busy")

    async def in_the_loop(delivery: Delivery) -> None:
        await in_a_thread(delivery)  # type: ignore[arg-type]

    worker.handler(QUEUE)(in_the_loop if is_async else in_a_thread)
    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    assert (failures, letter.dead_letter.reason) == ([0, 1, 2, 2], "rejected: busy")


@pytest.mark.sweep
@pytest.mark.parametrize("nacks", [False, True])
async def test_a_message_that_keeps_failing_without_a_dead_letter_queue_stays_and_is_one_error(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, nacks: bool
) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, backoff_seconds=0)
    async def work(delivery: Delivery) -> None:
        if delivery.failures < 23:
            if not nacks:
                raise KeyError("to")
            await delivery.nack(delay_seconds=0)

    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    [error] = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert "has failed 20 times, and is retried forever" in error
    assert ("nacked by" if nacks else "KeyError") in error
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [False, True])
async def test_the_timeout_of_a_finished_job_no_longer_limits_the_lease_guard(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    worker, events = Worker(node.url, timeout_seconds=600), list[Any]()

    def note_limit(_leases: SharedLeases, _place: Any, limit: float) -> None:
        events.append(("limited" if limit else "unlimited", threading.get_ident()))

    def in_a_thread() -> None:
        events.append(("worked", threading.get_ident()))

    async def in_the_loop() -> None:
        in_a_thread()

    monkeypatch.setattr(SharedLeases, "set_limit", note_limit)
    worker.handler(QUEUE)(in_the_loop if is_async else in_a_thread)
    await enqueued(client, None)
    await worker.run(signals=False, until_empty=True)
    job_thread = events[1][1]  # it must not need the event loop, which another job may block
    assert events[:3] == [("limited", threading.get_ident()), ("worked", job_thread), ("unlimited", job_thread)]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["single", "bulk", "as another message"])
async def test_a_job_that_is_dropped_as_its_own_duplicate_is_reported_once(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr(dropped_message_warnings, "_warned_queues", set())
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def fetch(page: int) -> None:
        for _ in range(2 if page == 1 else 0):
            if way == "bulk":
                await client.enqueue(QUEUE, [NewMessage(body=2, dedup_id="feed", dedup_until="done")])
            else:
                await fetch.enqueue(2, dedup_id="feed" if way == "single" else "other", dedup_until="done")

    await fetch.enqueue(1, dedup_id="feed", dedup_until="done")
    await worker.run(signals=False, until_empty=True)
    assert caplog.text.count("with its own dedup_id") == (way != "as another message")


def test_a_parameter_without_a_type_is_reported_unless_it_names_the_delivery(caplog: pytest.LogCaptureFixture) -> None:
    worker = Worker()
    worker.handler("a")(lambda delivery: None)
    worker.handler("b")(lambda _: None)
    worker.handler("c")(lambda to: None)
    [warning] = caplog.messages
    assert "'to' has no type, so it gets the Delivery and not the body" in warning
