"""The faults. Each name in `plan.FAULTS` is a method of `Fault`, which returns when the fault is over."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftq import RaftqError
from raftq.client.errors import NotFound
from tests.client.worker.simulation import plan, program
from tests.client.worker.simulation.processes import persist


class Fault:
    def __init__(self, world, client, rng):
        self._world, self._client, self._rng = world, client, rng
        self._seconds, self._queue = rng.choice([0.5, 5.0, 45.0, 150.0]), rng.choice(world.plan.queues)

    async def strike(self, name):
        """Wait until a worker holds a random message, and then run the fault."""
        world, target = self._world, self._rng.choice(self._queue.messages)
        if name not in ("lossy", "unanswered"):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(plan.FAULT_SECONDS):
                    await target.was_leased.wait()
            await asyncio.sleep(0.02 * self._rng.random())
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

    async def partition(self):
        await self._last(self._process, "partitioned_until", self._seconds)

    async def dependency(self):
        await self._last(self._world, "dependency_down_until", min(self._seconds, 15))

    async def outage(self):
        """The cluster has no leader, so lease time stands still."""
        world = self._world
        if world.now > world.down_until + 0.1:
            world.server.pause()
            world.server.clock.drift(1e-9)
            await self._last(world, "down_until", self._seconds)
            world.server.clock.drift(1.0)
            world.server.resume()

    async def kill(self):
        self._world.scheduler.after(0, self._world.restart, self._process)

    async def stop(self):
        world, process = self._world, self._process
        process.call_soon(process.worker.stop)
        until = world.now + plan.GRACE_SECONDS + 20
        while not process.is_closed() and world.now < until:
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
            await persist(client.queue(queue.name).define, **queue.settings)
            await program.enqueue(client, queue, new)
