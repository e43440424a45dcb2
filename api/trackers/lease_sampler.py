"""Samples the leased messages every few seconds, as a profiler samples stacks.

A handler's share of the samples is its share of the workers' time. Sampled jobs are also followed to their end, which
shows how long a handler's jobs usually take. Each node samples its own tables, so a new leader knows about as much as
the old leader. Nothing is stored, and no lease or ack runs this code.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random
from statistics import median_high
from time import thread_time
from typing import Any, Final, NamedTuple

import msgspec

from raftq.api.interfaces import Node
from raftq.api.state.incremental_scans import Scanner
from raftq.queues.active_leases import ActiveLease
from raftq.queues.records import MessagePosition
from raftq.queues.views.handler_samples import HandlerReads, LeasedSample
from raftq.replication.replica import ReplicaError

#: The shares cover the current minute and this many minutes before it.
WINDOW_MINUTES: Final = 5
_MINUTE_MS: Final = 60_000
_INTERVAL_SECONDS: Final = 2.0
#: The pause after a round is at least this multiple of the round's CPU time.
_PAUSE_FACTOR: Final = 300
#: Messages that one round samples in each queue, and jobs that are followed in each queue.
_SAMPLES: Final = 8
_FOLLOWED_MAX: Final = 16
#: Limits of memory. The queue or handler that was sampled least recently is evicted.
_QUEUES_MAX: Final = 500
_HANDLERS_MAX: Final = 50
_RUN_TIMES_MAX: Final = 7


class HandlerPace(NamedTuple):
    """How long the jobs of one handler take."""

    #: A lower bound of the run time of the handler's longer jobs. None if no job was seen to complete.
    usual_ms: int | None


class _HandlerUsage(msgspec.Struct, gc=False):
    #: Minute of wall time -> the sum of the samples' weights.
    weights: dict[int, float] = {}
    run_times_ms: list[int] = []


class _QueueUsage(msgspec.Struct, gc=False):
    #: The handler that was sampled most recently is last.
    handlers: dict[str | None, _HandlerUsage] = {}
    #: Minute of wall time -> (number of samples, sum of their weights). This includes evicted handlers.
    totals: dict[int, tuple[int, float]] = {}
    followed: dict[MessagePosition, LeasedSample] = {}
    #: When the followed jobs were last seen to run.
    seen_ms: int = 0
    unacked_deliveries: int = 0


class LeaseSampler:
    def __init__(self, node: Node, scanner: Scanner) -> None:
        self._node = node
        self._scanner = scanner
        #: By queue number, so that a queue which is purged, or created again, starts without samples.
        self._queues: OrderedDict[int, _QueueUsage] = OrderedDict()
        self._random = Random()  # noqa: S311 - a sample needs no secrecy
        self._cpu_seconds = 0.0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._sample_periodically())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _sample_periodically(self) -> None:
        while True:
            # The jitter keeps the rounds from falling in step with a schedule.
            pause = max(_INTERVAL_SECONDS, _PAUSE_FACTOR * self._cpu_seconds)
            await asyncio.sleep(pause * self._random.uniform(0.75, 1.25))
            with suppress(ReplicaError):  # for example while a snapshot replaces the tables
                await self.sample()

    async def sample(self) -> None:
        """Run one round over the queues that have leases. Raises ReplicaError."""
        self._cpu_seconds = 0.0
        number: int | None = 0
        for _ in range(_QUEUES_MAX):
            if number is None:
                break
            number = await self._scanner.step(partial(self._sample_next_queue, number))

    def _sample_next_queue(self, after: int) -> int | None:
        started = thread_time()
        view = self._node.replica.stale()
        reads = HandlerReads(view)
        number = reads.next_leased_queue(after)
        if number is not None and (key := view.key_of(number)) is not None and not view.queue_quarantine(key):
            queue = self._queues[number] = self._queues.pop(number, _QueueUsage())
            if len(self._queues) > _QUEUES_MAX:
                self._queues.popitem(last=False)
            _record_completions(queue, reads, reads.unacked_deliveries(key))
            _record_samples(queue, reads.leased_sample(key, _SAMPLES, self._random), self._node.replica.wall_ms())
        self._cpu_seconds += thread_time() - started
        return number

    def shares(self, numbers: Sequence[int]) -> tuple[dict[str | None, float], int]:
        """Return handler -> its share of the recent leased time of these queues, and the number of samples."""
        first = self._node.replica.wall_ms() // _MINUTE_MS - WINDOW_MINUTES
        queues = [self._queues[number] for number in numbers if number in self._queues]
        totals = [total for queue in queues for minute, total in queue.totals.items() if minute >= first]
        total_weight = sum(weight for _, weight in totals)
        shares: dict[str | None, float] = {}
        for queue in queues:
            for name, usage in queue.handlers.items():
                if weight := sum(weight for minute, weight in usage.weights.items() if minute >= first):
                    shares[name] = shares.get(name, 0) + weight / total_weight
        return shares, sum(count for count, _ in totals)

    def paces(self, leases: Sequence[ActiveLease]) -> list[HandlerPace | None]:
        """Return the pace of the handler of each lease's first message, or None if that message names no handler."""
        positions = [(lease.queue_number, lease.priority, lease.number) for lease in leases]
        names = HandlerReads(self._node.replica.stale()).handlers_at(positions)
        return [self._pace(lease.queue_number, name) for lease, name in zip(leases, names, strict=True)]

    def _pace(self, number: int, name: str | None) -> HandlerPace | None:
        if name is None:
            return None
        usage = self._queues[number].handlers.get(name) if number in self._queues else None
        return HandlerPace(median_high(usage.run_times_ms) if usage and usage.run_times_ms else None)


def _record_completions(queue: _QueueUsage, reads: HandlerReads, unacked_deliveries: int) -> None:
    """Record the run times of the followed jobs that were acked.

    The tables do not say how a job ended, and a job that hung must not make its run time normal. So nothing is recorded
    if any delivery has ended without an ack since the last round.
    """
    were_acked = unacked_deliveries == queue.unacked_deliveries
    queue.unacked_deliveries = unacked_deliveries
    for sample in [sample for sample in queue.followed.values() if not reads.is_held(sample)]:
        del queue.followed[sample.position]
        if (usage := queue.handlers.get(sample.handler)) is not None and were_acked:
            usage.run_times_ms = [*usage.run_times_ms, max(queue.seen_ms - sample.since_ms, 0)][-_RUN_TIMES_MAX:]


def _record_samples(queue: _QueueUsage, samples: Sequence[LeasedSample], now_ms: int) -> None:
    minute = now_ms // _MINUTE_MS
    queue.seen_ms = now_ms
    count, weight = queue.totals.get(minute, (0, 0.0))
    queue.totals[minute] = count + len(samples), weight + sum(sample.weight for sample in samples)
    _trim(queue.totals, WINDOW_MINUTES + 1)
    for sample in samples:
        usage = queue.handlers[sample.handler] = queue.handlers.pop(sample.handler, _HandlerUsage())
        usage.weights[minute] = usage.weights.get(minute, 0) + sample.weight
        _trim(usage.weights, WINDOW_MINUTES + 1)
        _trim(queue.handlers, _HANDLERS_MAX)
        if sample.handler is not None and len(queue.followed) < _FOLLOWED_MAX:
            queue.followed[sample.position] = sample


def _trim(items: dict[Any, Any], size: int) -> None:
    if len(items) > size:
        del items[next(iter(items))]
