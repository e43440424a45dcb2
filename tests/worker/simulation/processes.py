"""Simulated processes, and the network between them and the clusters."""

import asyncio
import heapq
import itertools
import math
import random
import sys
from collections import Counter
from contextlib import ExitStack, suppress
from unittest.mock import patch

import msgspec

from raftq import AsyncClient
from raftq.chaos.simulation.event_loop import Clock, NodeLoop
from raftq.client.connection.http.transport import Lost, NotSent, Response
from raftq.client.errors import OutcomeUnknown, Unavailable
from raftq.worker.calls.hanging_jobs import HangWatch
from raftq.worker.processes import pool  # noqa: F401 - imported before its clocks are replaced
from tests.client.memory_node import EPOCH_SECONDS, URL, MemoryConnection
from tests.worker.simulation.child_processes import SimulatedChild
from tests.worker.simulation.executors import abandoned_calls
from tests.worker.simulation.garbage import CollectorOfCurrentProcess, Garbage
from tests.worker.simulation.plan import RELEASES

#: A second address of the node, which stands for the rest of the cluster while `URL` is silent.
OTHER_URL = "http://y"
#: With the feature `bursts`, requests arrive only at multiples of this time.
BURST_SECONDS = 1 / 32


class Process(NodeLoop):
    """Each process has its own event loop, so a killed worker cleans nothing up."""

    def __init__(self, world, name):
        self.clock, self.random = Clock(world.scheduler, monotonic=0, wall=0), world.scheduler.rng_for(name)
        super().__init__(
            world.scheduler, self.clock, self.random, lambda error: world.check(False, "exception", (name, error))
        )
        self.world, self.name, self.worker, self.partitioned_until = world, name, None, 0.0
        #: The release of a worker's program, and that of the worker which replaces it.
        self.release = self.next_release = RELEASES[0]
        #: Queue -> the number of running calls, and its maximum.
        self.running, self.peak = Counter(), Counter()
        #: Queue -> the number of calls that have not returned, including those that only settle their messages.
        self.in_function = Counter()
        #: The calls that jobs have left in executors, and the worker's capacity function if it has one.
        self.executor_calls, self.sensor = {}, None
        #: Queue -> the start of its latest call.
        self.started_at = Counter()
        #: The child processes that were started, and the time until which they fail to start.
        self.children, self.starts_fail_until = [], 0.0
        self.suspended_seconds, self.is_suspended = 0.0, False
        self.garbage = Garbage(self)

    async def suspend(self, seconds):
        """Like a laptop's sleep: nothing runs, and the clock of the event loop stands still."""
        heap = self._scheduler._heap
        for index, (when, sequence, event) in enumerate(heap):
            if event.loop is self:
                heap[index] = when + seconds, sequence, event
        heapq.heapify(heap)
        self.pause()
        self.clock.drift(1e-12)
        self.is_suspended = True
        await asyncio.sleep(seconds - 0.001)
        self.suspended_seconds, self.is_suspended = self.suspended_seconds + seconds, False
        self.clock.drift(1.0)
        self.resume()

    def _reap_tasks(self):
        """Report the exceptions that nobody retrieves. The caller of a task that has just failed still may."""
        for task in self._tasks:
            if task._log_traceback:
                self.call_later(0.01, lambda task=task: task._log_traceback and self._on_error(task.exception()))
        self._tasks = [task for task in self._tasks if not task.done()]

    def client(self, cluster, **options):
        urls = [URL, OTHER_URL] if "silent-node" in self.world.features else URL
        return AsyncClient(urls, transport=Network(self, cluster), **options)


class Cluster:
    """One node, in the process `server`."""

    server = node = None
    down_until = 0.0


class Network:
    """The transport from one process to one cluster."""

    def __init__(self, process, cluster):
        self._process, self._world, self._cluster = process, process.world, cluster
        self._has_reached_node = False

    async def send(self, exchange):
        world, server, connection = self._world, self._cluster.server, MemoryConnection()
        if self._is_down() or self._strikes(world.lossy_until, 0.1):
            await asyncio.sleep(0.001)
            raise NotSent("refused") if self._is_down() else Lost("reset")
        if self._has_reached_node and self._process.worker and self._strikes(world.refusing_until, 0.5):
            await asyncio.sleep(0.001)
            return Response(self._process.random.choice([400, 404, 413]), {}, b"<html>")
        future, arrives_at = self._process.create_future(), world.now + world.latency()
        if "bursts" in world.features:
            arrives_at = math.ceil(arrives_at / BURST_SECONDS) * BURST_SECONDS
        if not self._is_silent(exchange):
            server.deliver(arrives_at, lambda: server.create_task(self._serve(exchange, connection, future)))
        try:
            async with asyncio.timeout(exchange.timeout_seconds):
                response = await future
        except TimeoutError:
            raise Lost("timeout") from None
        finally:
            if not future.done() or future.cancelled():
                server.deliver(max(world.now, arrives_at) + 0.001, connection.close)
        if self._is_down() or self._strikes(world.lossy_until, 0.1):
            world.trace(self._process.name, "loses the response of", exchange.url)
            raise Lost("reset")
        self._has_reached_node |= response.status == 200 and exchange.method == "POST"
        return response

    async def close(self): ...

    async def _serve(self, exchange, connection, future):
        world, process = self._world, self._process
        response = await self._cluster.node.send(exchange, connection)
        world.safety.on_response(process, exchange, response)
        for log in msgspec.msgpack.decode(exchange.body)["logs"] if exchange.url.endswith("/logs") else ():
            world.check(log["log"] == f"{log['id']} {log['delivery']}\n", "foreign-log", log)
        if self._is_silent(exchange) or (process.worker and self._strikes(world.unanswered_until, 0.05)):
            world.trace(process.name, "never gets the response of", exchange.url)
        else:
            process.deliver(world.now + world.latency(), lambda: future.done() or future.set_result(response))

    def _is_down(self):
        return self._world.now < max(self._process.partitioned_until, self._cluster.down_until)

    def _is_silent(self, exchange):
        return self._process.worker and self._world.now < self._world.silent_until and exchange.url.startswith(URL)

    def _strikes(self, until, share):
        return self._world.now < until and self._process.random.random() < share


async def persist(request, *arguments, **options):
    """Repeat an idempotent request until the node responds."""
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            return await request(*arguments, **options)


def _suspended_seconds():
    return getattr(asyncio.get_running_loop(), "suspended_seconds", 0.0)  # other tests have other event loops


async def _checked_hang_report(watch, seconds, report=HangWatch._report):
    world, delivery = asyncio.get_running_loop().world, watch._deliveries[0]
    world.check(seconds >= 60 and not vars(watch).get("has_reported"), "needless-stack", delivery)
    watch.has_reported = True
    await report(watch, seconds)


def deterministic(scheduler):
    """Replace the host's clocks and random numbers, and the hashes by address, which decide the order of sets."""
    stack, numbers = ExitStack(), itertools.count()

    def now():
        return scheduler.now

    def hash_in_order(self):
        if not hasattr(self, "_number"):
            self._number = next(numbers)
        return self._number

    for name, module in list(sys.modules.items()):
        for clock in ("monotonic", "thread_time", "perf_counter") if name.startswith("raftq.") else ():
            if clock in vars(module):
                stack.enter_context(patch.object(module, clock, now))
    for target, value in {
        "time.monotonic": now,
        "time.thread_time": now,
        "time.perf_counter": now,
        "time.time": lambda: EPOCH_SECONDS + scheduler.now,
        # Small steps let leases run while the parts of a cancelled batch are being removed.
        "raftq.api.routes.batch_cancellation.PAGE_PARTS": 2,
        "raftq.api.routes.batch_cancellation.PAGES_MAX": 1,
        "raftq.client.consuming.leases.suspended_seconds": _suspended_seconds,
        "raftq.worker.processes.pool.ChildProcess": SimulatedChild,
        "raftq.worker.processes.pool.WorkerLocation.of": lambda worker: worker,
        "raftq.worker.calls.hanging_jobs.HangWatch._report": _checked_hang_report,
        "raftq.worker.failed_frames.collector": CollectorOfCurrentProcess(),
        "raftq.worker.threads.interrupted_calls.abandoned_calls": abandoned_calls,
        "secrets.token_bytes": random.randbytes,
        # An abandoned task is never freed, and would keep the whole run in memory.
        "raftq.worker.threads.thread_pool._abandon": lambda task, _name: task.cancel(),
        "raftq.worker.bulk.queue_run.Random": lambda: random.Random(random.random()),
        "raftq.client.consuming.lease.Lease.__hash__": lambda self: hash(self.receipt),
        "raftq.client.consuming.consumer.Consumer.__hash__": hash_in_order,
        "asyncio.Timeout.__hash__": hash_in_order,
        "asyncio.Task": type("Task", (asyncio.Task,), {"__hash__": hash_in_order}),
        "asyncio.Future": type("Future", (asyncio.Future,), {"__hash__": hash_in_order}),
    }.items():
        stack.enter_context(patch(target, value))
    random.seed(scheduler.seed)
    return stack
