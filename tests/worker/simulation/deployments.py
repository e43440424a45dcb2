"""Deploys a new release of the program worker by worker, and rolls it back, again and again."""

import asyncio
import itertools

from tests.worker.simulation import plan


async def deploy_and_roll_back(world):
    """With two workers, every second step is a canary. A worker is stopped between two jobs, so that no check of the
    simulation needs an excuse.
    """
    rng = world.scheduler.rng_for("deployments")
    for release in itertools.cycle(reversed(plan.RELEASES)):
        while True:
            await asyncio.sleep(rng.choice(plan.RELEASE_SECONDS))
            outdated = [process for process in world.workers() if process.next_release != release]
            if not outdated:
                break
            process = rng.choice(outdated)
            process.next_release = release
            process.call_soon(_stop_when_idle, process)
            while not process.is_closed():
                await asyncio.sleep(0.5)


def _stop_when_idle(process):
    if process.world.is_probing:
        return
    if process.running.total() or any(process.worker.counts.in_hand.values()):
        process.call_later(0.3, _stop_when_idle, process)
        return
    process.world.trace("DEPLOY", process.name, process.next_release)
    process.worker.stop()
