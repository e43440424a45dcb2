"""Failures in all workers make none stand back, and do not expose good jobs to a broken one. In virtual time."""

import asyncio
import math
from random import Random

import pytest

from tests.worker.failures.circuit_breaker_scenarios_helpers import in_virtual_time
from tests.worker.failures.standing_back_helpers import Fleet, missing_secret
from tests.worker.virtual_time import now

pytestmark = pytest.mark.sweep


@pytest.fixture(autouse=True)
def _without_logs_of_failures(monkeypatch):
    """Their tracebacks would take most of the time."""
    monkeypatch.setattr("raftq.worker.failures.failure_log.FailureLog.log", lambda *_, **__: None)


class SharedQueue(Fleet):
    """The workers also have the task `mail`, which always succeeds, and `sync`, which never does."""

    #: How long an attempt of `work` takes before it fails or succeeds.
    call_seconds = 0

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.mailed_at = {}

    def _worker(self, client, number):
        worker = super()._worker(client, number)

        @worker.task(name="mail")
        async def mail(job: int) -> None:
            self.mailed_at[job] = now()

        @worker.task(name="sync")
        async def sync(job: int) -> None:
            raise ConnectionError("the API is down")

        return worker

    async def before_work(self, worker, job):
        await asyncio.sleep(self.call_seconds)
        self.check(worker, job)


def one_call_in_two_seconds():
    accepted_at = 0.0

    def call(_worker, _job):
        nonlocal accepted_at
        if now() - accepted_at < 2:
            raise ConnectionError("429 Too Many Requests")
        accepted_at = now()

    return call


def one_call_in_twenty():
    random = Random(2)

    def call(_worker, _job):
        if random.random() < 0.95:
            raise ConnectionError("503 Service Unavailable")

    return call


@pytest.mark.parametrize("api", [one_call_in_two_seconds, one_call_in_twenty])
@in_virtual_time
async def test_an_api_that_refuses_most_calls_delays_no_other_task(api):
    async with SharedQueue(4, api(), 0.05) as fleet:
        fleet.call_seconds = 1
        sent_at = {}
        for second in range(60):
            await fleet.send(range(4 * second, 4 * second + 4))
            sent_at[second] = now()
            await fleet.send([second], "mail")
            await asyncio.sleep(1)

        # The slots are nearly full, so a mail waits almost 5 seconds even if no worker ever stands back.
        waits = [min(fleet.mailed_at.get(second, math.inf), now()) - sent_at[second] for second in sent_at]
        assert max(waits) < 10


@pytest.mark.parametrize(
    ("workers", "broken", "per_second", "seconds", "syncs"),
    [(3, 1, 2, 0.5, 10), (6, 4, 4, 1, 0)],
    ids=["another task fails", "most workers are broken"],
)
@in_virtual_time
async def test_a_broken_worker_kills_no_job_while_other_workers_fail_too(workers, broken, per_second, seconds, syncs):
    def check(worker, job):
        missing_secret(worker // broken, job)

    async with SharedQueue(workers, check, seconds, retries=4) as fleet:
        for second in range(40):
            await fleet.send(range(per_second * second, per_second * (second + 1)))
            if syncs:
                await fleet.send(range(syncs), "sync")
            await asyncio.sleep(1)

        await fleet.drain()
        assert len(fleet.done) == 40 * per_second


@in_virtual_time
async def test_a_task_that_fails_everywhere_does_not_excuse_a_broken_worker(caplog):
    """Otherwise its failures would leave a job only its last attempt, which one ordinary error then uses up."""
    random = Random(1)

    def check(worker, job):
        missing_secret(worker, job)
        if random.random() < 0.3:
            raise ConnectionError("503 Service Unavailable")

    async with SharedQueue(2, check, 0.5, retries=5) as fleet:
        for second in range(50):
            await fleet.send(range(3 * second, 3 * second + 3))
            await fleet.send(range(5), "sync")
            await asyncio.sleep(1)
        await fleet.drain()

    in_broken_worker = sum(worker == 0 for attempts in fleet.attempts.values() for worker, _ in attempts)
    assert in_broken_worker < 80
    assert "this worker seems broken: work fails here with KeyError" in caplog.text
