"""The faults. Each name in `plan.FAULTS` is a method of `Fault`, which returns when the fault is over."""

import asyncio
from contextlib import suppress

from raftq import RaftqError
from raftq.client.errors import NotFound
from tests.worker.simulation import plan, program
from tests.worker.simulation.processes import persist

LONE_ATTEMPT_FAULTS = ("outage", "partition", "kill", "stop", "suspension")
#: In these features, a message may wait for minutes although its own cluster is up.
DELAYS_JOBS = {*plan.LOSES_LEASES, "pause", "delete", "long", "processes", "breaker"} - {"kill"}


class Fault:
    def __init__(self, world, rng):
        self._world, self._rng = world, rng
        self._seconds, self._queue = rng.choice([0.5, 5.0, 45.0, 150.0]), rng.choice(world.plan.queues)
        self._client = world.client_of(self._queue)

    async def strike(self, name):
        """Wait until a worker holds a random message, or begins a lone attempt, and then run the fault."""
        world, target = self._world, self._rng.choice(self._queue.messages)
        if name not in ("lossy", "unanswered"):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(plan.FAULT_SECONDS):
                    await target.was_leased.wait()
            await asyncio.sleep(0.02 * self._rng.random())
        if name in LONE_ATTEMPT_FAULTS and world.features & {"poison", "kill"} and self._rng.random() < 0.4:
            with suppress(TimeoutError):
                async with asyncio.timeout(40):
                    self._queue = await asyncio.shield(world.safety.next_lone_attempt())
            self._client = world.client_of(self._queue)
        await asyncio.sleep(1.2 * self._queue.call_seconds * self._rng.random() ** 2)
        if world.workers():
            self._process = self._rng.choice(world.workers())
            world.trace("FAULT", name, self._process.name, self._queue.name, self._seconds)
            await getattr(self, name.replace("-", "_"))()

    async def _last(self, holder, deadline, seconds):
        setattr(holder, deadline, max(getattr(holder, deadline), self._world.now + seconds))
        await asyncio.sleep(seconds)

    async def lossy(self):
        await self._last(self._world, "lossy_until", plan.FAULT_SECONDS)

    async def unanswered(self):
        await self._last(self._world, "unanswered_until", plan.FAULT_SECONDS)

    async def silent_node(self):
        await self._last(self._world, "silent_until", self._seconds)

    async def proxy(self):
        """A proxy refuses many requests of the workers that have reached a node."""
        await self._last(self._world, "refusing_until", min(self._seconds, 15))

    async def new_cluster(self):
        """Another cluster takes the address. It has the same data, so it would accept each old receipt."""
        self._world.cluster_of(self._queue).node.replica.recent_folders = (self._rng.randbytes(16).hex(),)

    async def partition(self):
        await self._last(self._process, "partitioned_until", self._seconds)

    async def dependency(self):
        if self._world.now > self._world.dependency_down_until:
            self._world.dependency_down_since = self._world.now
        await self._last(self._world, "dependency_down_until", min(self._seconds, 15))

    async def outage(self):
        """The cluster has no leader, so lease time stands still."""
        world, cluster = self._world, self._world.cluster_of(self._queue)
        if world.now > cluster.down_until + 0.1:
            cluster.server.pause()
            cluster.server.clock.drift(1e-9)
            checks = [self._check_other_cluster(queue) for queue in world.plan.queues if self._seconds > 100]
            await asyncio.gather(self._last(cluster, "down_until", self._seconds), *checks)
            cluster.server.clock.drift(1.0)
            cluster.server.resume()

    async def _check_other_cluster(self, queue):
        """A new message of the healthy cluster runs during the outage."""
        world, cluster = self._world, self._world.cluster_of(queue)
        await asyncio.sleep(12)
        if cluster.down_until < world.now and not world.features & DELAYS_JOBS:
            began, message, client = world.now, world.plan.add(queue, "good"), world.client_of(queue)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._seconds - 13):
                    await asyncio.shield(sending := asyncio.create_task(program.enqueue(client, queue, [message])))
                    await asyncio.sleep(self._seconds - 15)
                    world.check(message.started_at or cluster.down_until > began, "cluster-stalls-another", message)
            world.enqueues.append(sending)

    async def suspension(self):
        if not self._process.is_suspended:
            await self._process.suspend(self._seconds)

    async def child_dies(self):
        if children := [child for child in self._process.children if child.is_alive]:
            self._process.call_soon(self._rng.choice(children).die)

    async def failed_start(self):
        """All children die, and for a time no other can start. The worker must not hold messages meanwhile."""
        world, process = self._world, self._process
        if children := [child for child in process.children if child.is_alive]:
            for child in children:
                process.call_soon(child.die)
            await self._last(process, "starts_fail_until", self._seconds)
            may_hold = world.features & {*plan.DELAYS_RESPONSES, "slow-start", "long"} or self._seconds < 45
            held = 0 if process.is_closed() else process.worker.counts.in_hand["a"]
            world.check(may_hold or not held, "holds-messages-without-a-process", held)

    async def kill(self):
        self._world.scheduler.after(0, self._world.restart, self._process)

    async def stop(self):
        world, process = self._world, self._process
        process.call_soon(process.worker.stop)
        until = process.time() + plan.GRACE_SECONDS + 20
        while not process.is_closed() and process.time() < until:
            await asyncio.sleep(0.5)
        world.check(process.is_closed(), "stop-hangs", process.name)

    async def stop_twice(self):
        self._process.call_later(0.1, self._process.worker.stop)
        await self.stop()

    async def pause(self):
        with suppress(NotFound):
            await persist(self._client.pause, self._queue.name)
            await asyncio.sleep(self._seconds)
            await persist(self._client.resume, self._queue.name)

    async def cancel(self):
        for message in self._rng.sample(self._queue.messages, 6):
            if message.id is not None:
                message.may_be_removed = True
                with suppress(RaftqError):
                    await self._client.cancel_message(self._queue.name, message.id)
                    message.cancelled_at = message.cancelled_at or self._world.now

    async def cancel_batch(self):
        if all(message.id for message in self._queue.messages):
            parts = [message for message in self._queue.messages if message.batch]
            for message in parts:
                message.may_be_removed = True
            await persist(self._client.batch(self._queue.batch).cancel)
            for message in parts:
                message.cancelled_at = message.cancelled_at or self._world.now

    async def delete(self):
        """Purge the queue, or delete it and create it again."""
        client, queue = self._client, self._queue
        if all(message.id for message in queue.messages):
            for message in queue.messages:
                message.may_be_removed = True
            new = [self._world.plan.add(queue, "good") for _ in range(10)]
            purges = self._seconds > 45
            with suppress(NotFound):
                await persist(client.purge_queue if purges else client.delete_queue, queue.name)
            await asyncio.sleep(0 if purges else min(self._seconds, 5))
            await persist(client.queue(queue.name).define, **queue.definition)
            await program.enqueue(client, queue, new)
