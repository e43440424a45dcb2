"""A worker that fails every job, and the checks of standing back: it needs a proof, and follows one."""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass

from tests.worker.simulation import plan

#: From the manual: the number of failed jobs, the longest interval between two reads plus their latency,
#: and for how long a proof lasts while the worker releases jobs.
JOBS_MIN, LOOK_SECONDS, RELEASE_SECONDS = 5, 6.0, 20.0


@dataclass
class _Lease:
    process: object
    message: object
    began: float
    ended: float = math.inf
    verb: str | None = None


class BrokenWorkers:
    def __init__(self, world):
        self._world = world
        #: Queue -> receipt -> its lease.
        self._leases = defaultdict(dict)

    def is_broken(self, process, queue):
        world = self._world
        return queue.has_broken_worker and world.now < plan.BROKEN_SECONDS and world.workers()[:1] == [process]

    def anyone_stands_back(self, queue):
        return any(self.stands_back(process, queue) for process in self._world.workers())

    def stands_back(self, process, queue):
        return any(streak.stands_back(process.time()) for streak in _streaks(process, queue))

    def on_lease(self, process, queue, receipt, message):
        self._leases[queue.name].setdefault(receipt, _Lease(process, message, self._world.now))

    def on_settlement(self, queue, receipt, verb):
        lease = self._leases[queue.name][receipt]
        lease.ended, lease.verb = min(lease.ended, self._world.now), verb

    async def watch_proofs(self, queue):
        """Whatever else removes its jobs, a worker stands back only if one has succeeded elsewhere."""
        world = self._world
        while True:
            await asyncio.sleep(0.5)
            for process in world.workers():
                if any(process.time() < streak._proven_until for streak in _streaks(process, queue)):
                    world.check(self._has_proof(process, queue), "stands-back-without-proof", process.name)

    def _has_proof(self, process, queue):
        own = [lease for lease in self._leases[queue.name].values() if lease.process is process]
        succeeded_at = max((lease.began for lease in own if lease.verb == "ack"), default=0.0)
        left = [lease.message for lease in own if lease.verb != "ack" and lease.ended >= succeeded_at]
        return any(message.count("ack") for message in left)

    def check_start(self, process, queue, message, delivery):
        """A broken worker that could have seen a proof runs no last attempt. Faults may keep it from seeing one."""
        world = self._world
        if not delivery.is_last_attempt or not self.is_broken(process, queue) or world.features & {*plan.FAULTS}:
            return

        leases = self._leases[queue.name].values()
        failed_at = {}
        for lease in leases:
            if lease.process is process and lease.verb == "nack" and lease.message.kind == "good":
                failed_at.setdefault(lease.message.number, lease.ended)
        watched_at = [*sorted(failed_at.values()), *[math.inf] * JOBS_MIN][JOBS_MIN - 1] + 1
        lost_at = min((lease.ended for lease in leases if lease.verb == "reject"), default=math.inf)
        proofs = [lease.ended for lease in leases if lease.verb == "ack" and lease.message.number in failed_at]

        earliest = max(watched_at, world.now - RELEASE_SECONDS + 1)
        latest = min(lost_at, world.now) - LOOK_SECONDS
        is_exact = not any(each.may_be_removed or each.kind == "poison" for each in world.plan.messages)
        has_proof = is_exact and any(earliest < at < latest for at in proofs)
        world.check(not has_proof, "last-attempt-in-a-broken-worker", message)


def _streaks(process, queue):
    standing_back = process.worker.counts.standing_back
    queues = standing_back.queues.values() if standing_back else ()
    return [streak for each in queues if each.queue == queue.name for streak in each.streaks.values()]
