"""`Recorder.work` keeps job checkpoints between attempts, and can interrupt a handler after each of them."""

import asyncio
import uuid
from collections.abc import Iterator
from contextlib import suppress

import pytest

from raftq import SyncDelivery, Worker, acheckpoint, checkpoint
from raftq.testing import Recorder


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    with Recorder() as recorder:
        yield recorder


def test_checkpoints_and_progress_are_kept_between_attempts(recorder: Recorder) -> None:
    worker, seen = Worker(), []

    @worker.handler("orders")
    def fulfil(_order: int, delivery: SyncDelivery) -> None:
        seen.append((checkpoint("key", uuid.uuid4), delivery.progress))
        delivery.report(delivery.failures)
        if delivery.failures < 2:
            raise ConnectionError

    fulfil.enqueue(1)
    recorder.work(worker, follow_failures=True)
    assert seen == [(seen[0][0], progress) for progress in (None, 0, 1)]


def test_an_interruption_repeats_only_what_is_outside_of_checkpoints(recorder: Recorder) -> None:
    worker, calls = Worker(), []

    @worker.handler("orders", retries=0, dead_letter_queue="dead")
    def fulfil(_order: int, delivery: SyncDelivery) -> None:
        calls.append("outside")
        try:
            checkpoint("charge", calls.append, "charge")
            delivery.report(1)
            checkpoint("label", calls.append, "label")
        except Exception:
            calls.append("refund")
        calls.append(delivery.failures)

    fulfil.enqueue(1)
    recorder.work(worker, interrupt=True)
    assert calls == ["outside", "charge", "outside", "label", "outside", 0]


def test_a_handler_that_catches_the_interruption_is_restarted_anyway(recorder: Recorder) -> None:
    """windmill-labs/windmill#10348"""
    worker, calls = Worker(), []

    @worker.handler("orders", result_seconds=60)
    def fulfil(_order: int) -> list[str]:
        passed = []
        for name in "charge", "label":
            with suppress(BaseException):
                checkpoint(name, calls.append, name)
                passed.append(name)
        return passed

    message = fulfil.enqueue(1)
    recorder.work(worker, interrupt=True)
    assert fulfil.result(message.id) == calls == ["charge", "label"]


async def test_concurrent_checkpoints_finish_before_the_interruption(recorder: Recorder) -> None:
    worker, calls = Worker(), []

    async def fetch(page: int) -> None:
        calls.append(page)
        await asyncio.sleep(0)

    @worker.handler("orders")
    async def crawl(_order: int) -> None:
        calls.append("outside")
        async with asyncio.TaskGroup() as tasks:
            for page in range(3):
                tasks.create_task(acheckpoint(f"page-{page}", fetch, page))

    await crawl.enqueue(1)
    await recorder.work(worker, interrupt=True)
    assert calls == ["outside", 0, 1, 2, "outside"]
