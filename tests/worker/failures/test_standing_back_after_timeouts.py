"""Jobs that hang with their locks idle no healthy worker for long, and no lasting stand-back is silent."""

import asyncio
from contextlib import suppress

import pytest

from tests.worker.failures.circuit_breaker_scenarios_helpers import in_virtual_time
from tests.worker.failures.standing_back_helpers import Fleet
from tests.worker.virtual_time import now

GROUP_LOCK = {"max_leased_per_group": 1}
#: More than any test has jobs, so that each job has its own group.
GROUPS = 10_000


class HangingFleet(Fleet):
    """In worker 0, the jobs below `hanging` ignore their timeout until `hang_until`. It is alone at first."""

    def __init__(self, hanging: int, hang_until: float, **options) -> None:
        super().__init__(1, lambda *_: None, 0.5, GROUP_LOCK, timeout_seconds=1, concurrency=5, **options)
        self._hanging, self._hang_until = hanging, hang_until
        self.hung: list[int] = []

    async def __aenter__(self):
        self.push_async_callback(asyncio.sleep, self._hang_until)
        return await super().__aenter__()

    async def before_work(self, worker: int, job: int) -> None:
        if worker == 0 and job < self._hanging:
            self.hung.append(job)
            while now() < self._hang_until:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(self._hang_until - now())

    async def lock_five_groups_and_join(self) -> None:
        await self.send(range(5), groups=GROUPS)
        await asyncio.sleep(6.5)
        await self.add_worker()

    async def keep_busy(self, seconds: int) -> None:
        for second in range(seconds):
            await self.send(range(5 + 4 * second, 9 + 4 * second), groups=GROUPS)
            await asyncio.sleep(1)

    def first_success(self) -> float:
        """Return when worker 0 has begun its first job that has succeeded."""
        starts = (self.attempts[job][-1][1] for job, worker in self.done.items() if worker == 0 and job >= 5)
        return min(starts, default=float("inf"))


@pytest.mark.sweep
@in_virtual_time
async def test_a_worker_without_retries_works_again_when_its_locks_have_ended(caplog) -> None:
    async with HangingFleet(5, 20, retries=0) as fleet:
        await fleet.lock_five_groups_and_join()
        await fleet.keep_busy(25)
        assert 20 < fleet.first_success() < 25
        assert "seems broken" not in caplog.text


@pytest.mark.sweep
@in_virtual_time
async def test_a_worker_that_can_run_no_trial_reports_that_it_stands_back(caplog) -> None:
    async with HangingFleet(5, 60, retries=0) as fleet:
        await fleet.lock_five_groups_and_join()
        await fleet.keep_busy(45)
        assert "seems broken" in caplog.text
        assert [(cause.type, cause.worker[:3]) for cause in await fleet.causes()] == [("failing-worker", "w0@")]


@in_virtual_time
async def test_poison_jobs_that_hang_idle_a_healthy_worker_only_for_its_probation(caplog) -> None:
    async with HangingFleet(5, 60) as fleet:
        await fleet.lock_five_groups_and_join()
        await fleet.keep_busy(20)
        assert fleet.first_success() < 15
        assert "seems broken" not in caplog.text
        assert await fleet.causes() == []


@pytest.mark.sweep
@in_virtual_time
async def test_a_worker_whose_calls_all_hang_takes_a_further_lock_only_every_thirty_seconds() -> None:
    async with HangingFleet(GROUPS, 100) as fleet:
        await fleet.lock_five_groups_and_join()
        await fleet.keep_busy(80)
        assert len(fleet.hung) <= 5 + 3
        assert [(cause.type, cause.worker[:3]) for cause in await fleet.causes()] == [("failing-worker", "w0@")]
