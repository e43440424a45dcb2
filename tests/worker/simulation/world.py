"""`World`: one run of the simulation, with nodes, workers, and a director that produces, injects faults and checks."""

import asyncio
from functools import partial
from types import SimpleNamespace

from raftq import Batching
from raftq.chaos.simulation.event_loop import Scheduler
from tests.client.memory_node import MemoryNode
from tests.worker.simulation import deployments, program, progress
from tests.worker.simulation.broken_workers import BrokenWorkers
from tests.worker.simulation.executors import Locks
from tests.worker.simulation.faults import Fault
from tests.worker.simulation.plan import FAULTS, RELEASES, Plan
from tests.worker.simulation.processes import Cluster, Process, deterministic
from tests.worker.simulation.safety import Safety

STEPS_MAX, SECONDS_MAX = 1_000_000, 50_000


class World:
    def __init__(self, seed, features, is_traced=False):
        self.scheduler, self.features, self.is_traced = Scheduler(seed), features, is_traced
        self.plan, self.safety = Plan(seed, features), Safety(self)
        self.locks, self.broken_workers = Locks(self), BrokenWorkers(self)
        #: Rule -> its violation. The run ends at the first.
        self.violations = {}
        self._processes = []
        self.clusters = [Cluster() for _ in range(1 + ("two-clusters" in features))]
        #: Cluster -> the director's client.
        self._clients = {}
        #: The tasks in which faults enqueue further messages.
        self.enqueues = []
        #: True during the last check, of free slots.
        self.is_probing = False
        self.lossy_until = self.unanswered_until = self.silent_until = self.refusing_until = 0.0
        self.dependency_down_since = self.dependency_down_until = 0.0
        rng = self.scheduler.rng_for("network")
        self.latency = partial(rng.uniform, 0.0005, rng.choice([0.002, 0.02]))

    @property
    def now(self):
        return self.scheduler.now

    def trace(self, *parts):
        if self.is_traced:
            print(f"{self.now:9.3f}", *parts)

    def check(self, holds, rule, detail):
        if not holds and not self.scheduler.stopped:
            self.trace("VIOLATION", rule, detail)
            self.violations.setdefault(rule, f"at {self.now:.1f} s: {detail!r}")
            self.scheduler.stopped = True

    def cluster_of(self, queue):
        return self.clusters[-1 if queue.name == "b" else 0]

    def client_of(self, queue):
        return self._clients[self.cluster_of(queue)]

    def workers(self):
        return [process for process in self._processes if process.worker and not process.is_closed()]

    def restart(self, process):
        """Kill a worker, and start another one a second later."""
        if not process.is_closed():
            self.trace(process.name, "ends")
            process.close()
            self.scheduler.after(1.0, self._spawn, "worker", program.work, process.next_release)

    def run(self):
        scheduler = self.scheduler
        self.trace(sorted(self.features), self.plan.total_concurrency, self.plan.queues)
        with deterministic(scheduler):
            for cluster in self.clusters:
                cluster.server = self._spawn("node", partial(self._serve, cluster))
            while not scheduler.stopped and scheduler.steps < STEPS_MAX and self.now < SECONDS_MAX:
                scheduler.run(self.now + 5)
            self.check(scheduler.stopped, "does-not-end", scheduler.steps)
            scheduler.stopped = True
            for process in self._processes:
                process.close()
        return self

    def _spawn(self, name, main, release=RELEASES[0]):
        self._processes.append(process := Process(self, f"{name}{len(self._processes)}"))
        process.release = process.next_release = release
        process.create_task(main(process))
        return process

    async def _serve(self, cluster, _process):
        cluster.node = MemoryNode()
        cluster.node.sends_identity = "new-cluster" in self.features
        cluster.node.api.shared.archive = SimpleNamespace(enabled=False, keeps_logs=True)  # accepts and drops logs
        if all(each.node for each in self.clusters):
            self._spawn("director", self._direct)

    async def _direct(self, process):
        self._clients = {each: process.client(each, batching=Batching(messages_max=50)) for each in self.clusters}
        try:
            await self._run_scenario()
        except Exception as error:
            self.check(False, "director", error)
        for each in self._processes:
            each._reap_tasks()
        await asyncio.sleep(0.02)
        self.scheduler.stopped = True

    async def _run_scenario(self):
        for index, client in enumerate(self._clients.values()):
            for name in ["out", *(f"unused{number}" for number in range(8 * index))]:  # the clusters' receipts differ
                await client.queue(name).define()
        for _ in range(1 + ("two-workers" in self.features)):
            self._spawn("worker", program.work)
        for queue in self.plan.queues:
            asyncio.get_running_loop().create_task(progress.watch_starts(self, queue))
            asyncio.get_running_loop().create_task(self.broken_workers.watch_proofs(queue))
            if queue.declared.get("strict_order"):
                asyncio.get_running_loop().create_task(program.skip_failed_jobs(self, queue))
        if self.plan.deploys:
            asyncio.get_running_loop().create_task(deployments.deploy_and_roll_back(self))
        faults = [
            Fault(self, self.scheduler.rng_for(f"{name}{count}")).strike(name)
            for name in FAULTS
            if name in self.features
            for count in range(2)
        ]
        await asyncio.gather(
            *(program.produce(self, self.client_of(queue), queue) for queue in self.plan.queues), *faults
        )
        await asyncio.gather(*self.enqueues)
        self.trace("the faults have ended")
        if await progress.check_drain(self):
            await asyncio.sleep(0.1)  # the node sends follow-up messages
            await self.safety.check_ends()
            for queue in self.plan.queues:
                await progress.check_slots(self, self.client_of(queue), queue)
            for worker in self.workers():
                self.check(worker.garbage.failed_job is None, "garbage-stays", worker.garbage.failed_job)
