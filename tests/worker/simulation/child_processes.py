"""A model of `ChildProcess`, for the real `ProcessPool`: a process that may die, start slowly or fail to start."""

import asyncio
from contextlib import closing
from contextvars import ContextVar

from raftq.client.consuming.delivery import lease_of
from raftq.worker.processes.messages import (
    JobCrashed,
    JobNotStarted,
    JobResult,
    NotStarted,
)
from raftq.worker.processes.pickling import safe_pickle
from raftq.worker.processes.remote_errors import RemoteError

#: The child in which the current job runs.
current_child = ContextVar("current_child", default=None)
SLOW_START_SECONDS = [0.5, 0.5, 2.0, 8.0, 70.0]


class SimulatedChild:
    """The handler is a coroutine, which runs in a task of the worker's event loop."""

    memory_bytes = 0
    has_broken_connection = False

    def __init__(self, _threads, worker, _keys, _measures_memory, cleanup):
        self._parent, self._worker = asyncio.get_running_loop(), worker
        self._cleanup, self.is_interrupted = cleanup, False
        self._number, self._activity, self._receipts = len(self._parent.children), None, []
        self.is_alive, self.is_usable = True, False
        self._parent.children.append(self)

    def __hash__(self):
        return self._number

    def announce_stop(self): ...

    async def start(self):
        parent, world = self._parent, self._parent.world
        alive = sum(child.is_alive for child in parent.children)
        world.check(alive <= world.plan.queues[0].processes, "limit", "processes")
        # The first processes start quickly, so that the faults find a worker at work.
        is_slow = "slow-start" in world.features and self._number >= world.plan.queues[0].processes
        is_slow = is_slow and not world.is_probing
        try:
            await self._until_death(asyncio.sleep(parent.random.choice(SLOW_START_SECONDS) if is_slow else 0.05))
        except JobCrashed:
            raise NotStarted("it was killed") from None
        if world.now < parent.starts_fail_until:
            self.is_alive = False
            raise NotStarted("the model does not fit into memory")
        self.is_usable = True

    async def run(self, key, delivery, work):
        self._parent.world.check(self.is_usable, "child-has-two-jobs", self._number)
        self._parent.world.check(not self.has_broken_connection, "child-has-broken-connection", self._number)
        self.is_usable = False
        if not self.is_alive:
            raise JobNotStarted
        [handler] = next(binding.handlers for binding in self._worker._bindings if binding.key == key)
        deliveries = delivery if isinstance(delivery, list) else [delivery]
        self._receipts = [lease_of(each).receipt for each in deliveries]
        try:
            return await self._until_death(self._call(handler, delivery, work), deliveries)
        except TimeoutError:
            self.has_broken_connection = "broken-connection" in self._parent.world.features
            raise
        finally:
            self.is_usable, self._receipts = self.is_alive, []

    async def close(self):
        if self.is_alive:
            await asyncio.sleep(0.01)
        self.kill()

    def kill(self):
        self.is_alive = self.is_usable = False
        if self._activity is not None:
            self._activity.cancel()

    def die(self):
        """The pool is not told. It notices the death when it next looks at the process."""
        self._parent.world.safety.on_child_death(self._receipts)
        self.is_alive = False
        if self._activity is not None:
            self._activity.cancel()

    async def _call(self, handler, delivery, work):
        current_child.set(self)
        async with asyncio.timeout(work.timeout_seconds):
            if not isinstance(delivery, list):
                value = await handler.call(delivery)
                handler.check_return(delivery, value)
                return value
            with closing(handler.prepare_call(delivery)) as call:
                value = await call.run()
            return [
                JobResult(safe_pickle(result)) if error is None else JobResult(failure=RemoteError.of(error))
                for result, error in call.outcomes(value)
            ]

    def _interrupt(self):
        self.is_interrupted = True
        self._activity.cancel()

    async def _until_death(self, work, deliveries=()):
        self._activity = activity = asyncio.create_task(work)
        try:
            await asyncio.wait([activity])
        except asyncio.CancelledError:
            try:
                if deliveries:
                    await self._cleanup.before_kill("job", deliveries, activity, self._interrupt)
            finally:
                self.kill()
                await asyncio.wait([activity])
                activity.cancelled() or activity.exception()
            raise
        finally:
            self._activity = None
        if activity.cancelled() or not self.is_alive:
            activity.cancelled() or activity.exception()
            raise JobCrashed("the process of the handler was killed by SIGKILL")
        return activity.result()
