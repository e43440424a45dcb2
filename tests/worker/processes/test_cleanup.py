"""With `cleanup_seconds`, a shutdown interrupts a job in a process before it kills the process."""

# ruff: noqa: F811 - imported fixtures

import asyncio
from pathlib import Path

import pytest

from tests.support.waiting import until
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.processes.pool_helpers import load  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

PROGRAM = """
import signal
from raftq import LeaseLost

worker.grace_seconds = 0

def work(body, delivery):
    try:
        if body == "resets":
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        Path("began").touch()
        while body == "extends":
            delivery.extend()
        wait_for("never")
    except KeyboardInterrupt:
        Path("interrupted").touch()
        if body == "hangs":
            wait_for("never")
        for settle in delivery.ack, delivery.nack:
            with suppress(LeaseLost):
                settle()
        Path("cleaned").touch()
        if body == "rejects":
            raise Rejected("interrupted")
"""
SINGLE = """
@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def one(body: str, delivery: SyncDelivery) -> None:
    work(body, delivery)
"""
BULK = """
@worker.bulk_handler("jobs", size=2, retries=0, dead_letter_queue="dead")
def many(bodies: list[str], deliveries: list[Delivery]) -> None:
    work(bodies[0], deliveries[0])
"""


async def stopped_during_job(client, worker, body, cleanup_seconds):
    worker.cleanup_seconds = cleanup_seconds
    await enqueued(client, body)
    running = asyncio.create_task(worker.run(signals=False))
    await until(Path("began").exists)
    worker.stop()
    return running


async def assert_released(client):
    stats = await client.stats(QUEUE)
    [message] = (await client.peek(QUEUE)).messages
    assert (stats["ready"], stats["leased"], message.failures) == (1, 0, 0)


@pytest.mark.parametrize(
    ("handler", "body"), [(SINGLE, "extends"), (SINGLE, "rejects"), (BULK, "returns")], ids=["pipe", "rejects", "bulk"]
)
async def test_an_interrupted_job_cleans_up_and_is_neither_acked_nor_failed(client, load, caplog, handler, body):
    await (await stopped_during_job(client, load(PROGRAM + handler).worker, body, 1000))
    assert await asyncio.to_thread(Path("cleaned").exists)
    assert "is killed" not in caplog.text
    await assert_released(client)


async def test_by_default_a_job_is_killed_and_the_log_names_the_option(client, load, caplog):
    await (await stopped_during_job(client, load(PROGRAM + SINGLE).worker, "returns", 0))
    assert not await asyncio.to_thread(Path("interrupted").exists)
    assert "one is killed, so its `finally` and `with` blocks may not run" in caplog.text
    assert "--cleanup 5s" in caplog.text
    await assert_released(client)


@pytest.mark.parametrize(
    ("body", "seconds", "cause"), [("hangs", 0.2, "it had 0.2 s to clean up"), ("resets", 1000, "handler of SIGTERM")]
)
async def test_a_cleanup_that_does_not_finish_is_logged_with_its_cause(client, load, caplog, body, seconds, cause):
    await (await stopped_during_job(client, load(PROGRAM + SINGLE).worker, body, seconds))
    assert cause in caplog.text
    await assert_released(client)


async def test_a_job_holds_its_lease_during_its_cleanup_until_a_second_signal_kills_it(client, load, caplog):
    worker = load(PROGRAM + SINGLE).worker
    running = await stopped_during_job(client, worker, "hangs", 1000)
    await until(Path("interrupted").exists)
    assert (await client.stats(QUEUE))["leased"] == 1

    worker.stop()
    await running
    assert "a second signal" in caplog.text
    await assert_released(client)
