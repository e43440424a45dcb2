"""The feature `executors`: a job that hangs or stalls waits for an executor call, which runs on after its timeout.

The simulation has no threads, so such a call is a future that a timer completes.
"""

import asyncio
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

from raftq.client.consuming.delivery import lease_of
from raftq.worker.threads.executor_threads import ExecutorCall
from tests.worker.simulation import plan

#: From the manual: how long a lock waits for a thread.
LOCK_SECONDS = 600


class _Holder(NamedTuple):
    process: Any
    lease: Any
    call: Future
    since: float


def abandoned_calls():
    """Stands for the function of this name, which reads the stacks of threads."""
    calls = asyncio.get_running_loop().executor_calls
    return {future: call for future, call in calls.items() if not future.done()}


def _locks(queue, message):
    has_group_lock = message.group is not None and queue.settings.get("max_leased_per_group") == 1
    return [message.group] * has_group_lock + [queue.name] * (queue.settings.get("max_leased") == 1)


class Locks:
    def __init__(self, world):
        self._world = world
        #: The name of a group or a queue -> the last thread that has outlived a job with its lock.
        self._holders = {}

    def leave_thread(self, process, queue, jobs):
        """Called in a job that is being interrupted."""
        world, call = self._world, Future()
        seconds = max(message.thread_seconds for message, _ in jobs)
        world.trace(process.name, "leaves a thread for", seconds)
        process.executor_calls[call] = ExecutorCall(0, partial(copy_context().run, int))
        process.call_later(seconds, call.set_result, None)

        for message, delivery in jobs:
            for lock in _locks(queue, message):
                self._holders[lock] = _Holder(process, lease_of(delivery), call, world.now)
            if len(jobs) > 1:  # a list that keeps a lock fails as a whole
                world.safety.verdicts[delivery.receipt] = "unknown"

    def check_start(self, queue, message):
        """No two jobs share a lock within its ten minutes, unless its worker stops or cannot extend the lease."""
        world = self._world
        if world.features & {"delete", "suspension"} or world.is_probing:
            return

        may_lose_lease = world.features & {*plan.DELAYS_RESPONSES}
        for holder in filter(None, map(self._holders.get, _locks(queue, message))):
            has_ended = holder.call.done() or holder.process.is_closed() or holder.process.worker.is_stopping
            is_over = world.now >= holder.since + LOCK_SECONDS - plan.TIMEOUT_SECONDS  # a cancellation comes earlier
            world.check(has_ended or is_over or (may_lose_lease and holder.lease.is_lost), "lock-shared", message)
