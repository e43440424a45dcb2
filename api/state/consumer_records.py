"""Remembers who leases messages from each queue through this node, and when consumers came."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from raftq.api.state.monitoring_file import MonitoringFile
from raftq.queues.views.view import Delivery

#: Consumers remembered of all queues, and queues remembered through a restart.
_TRACKED_MAX = 10_000
#: A consumer that asked for nothing in this time is not shown.
_IDLE_SECONDS_MAX = 600.0
#: Without a consumer for this time, the next one begins a new visit.
GAP_SECONDS = 300.0
_PERIODS_MAX = 8
#: Queues that are read before the event loop runs other tasks.
_QUEUES_PER_STEP = 500
#: How often the visits are written to disk.
_SAVE_SECONDS = 60.0


class Consumer(msgspec.Struct, gc=False):
    worker: str
    #: Time of its last request.
    asked_at: float = 0.0
    #: Requests that wait for a message now.
    waiting: int = 0
    #: Messages that it has leased.
    leased: int = 0


class ActivePeriod(msgspec.Struct, array_like=True, gc=False):
    """A time in which consumers asked for messages of a queue, without a gap."""

    began: float
    ended: float
    #: Age of its first message in seconds, when that was leased.
    waited: float | None = None


class _QueueConsumers:
    __slots__ = ("consumers", "periods")

    def __init__(self, periods: Iterable[ActivePeriod] = ()) -> None:
        #: Name of the worker -> consumer, the last one to ask at the end.
        self.consumers: OrderedDict[str, Consumer] = OrderedDict()
        self.periods = deque(periods, maxlen=_PERIODS_MAX)


class SavedConsumers(msgspec.Struct):
    """The part that a node still knows after a restart."""

    since: float
    #: Queue key -> visits of consumers.
    visits: dict[str, list[ActivePeriod]]


class ConsumerTracker:
    """wall_ms: returns the cluster's wall time. folder: has the file that keeps the visits."""

    def __init__(self, wall_ms: Callable[[], int], folder: Path | None) -> None:
        self._wall_ms = wall_ms
        self._file = None if folder is None else MonitoringFile(folder / "consumers.msgpack", SavedConsumers)
        self._save_task: asyncio.Task[None] | None = None
        #: Time from which on all visits are known. All times are wall time in seconds.
        self.since = 0.0
        #: Queue key -> its consumers, the queue that was asked last at the end.
        self._queues: OrderedDict[str, _QueueConsumers] = OrderedDict()
        self._count = 0

    def start(self) -> None:
        """The node begins to take requests."""
        self.since = self._wall_ms() / 1000
        if self._file is not None:
            if (saved := self._file.read()) is not None:
                self.since = saved.since
                for queue, periods in list(saved.visits.items())[-_TRACKED_MAX:]:
                    self._queues[queue] = _QueueConsumers(periods)
            self._save_task = asyncio.create_task(self._save_periodically(self._file))

    async def _save_periodically(self, file: MonitoringFile[SavedConsumers]) -> None:
        while True:
            await asyncio.sleep(_SAVE_SECONDS)
            await self._write(file)

    async def _write(self, file: MonitoringFile[SavedConsumers]) -> None:
        saved = SavedConsumers(self.since, {queue: self.active_periods(queue) for queue in self._queues})
        await asyncio.to_thread(file.write, saved)

    async def close(self) -> None:
        if self._file is not None and self._save_task is not None:
            self._save_task.cancel()
            await asyncio.gather(self._save_task, return_exceptions=True)
            await self._write(self._file)

    def record_request(self, queue: str, worker: str, wall_ms: int) -> Consumer:
        """Return the consumer that asks at `wall_ms`."""
        tracked = self._queues.get(queue)
        if tracked is None:
            tracked = self._queues[queue] = _QueueConsumers()
        else:
            self._queues.move_to_end(queue)
        consumer = tracked.consumers.get(worker)
        if consumer is None:
            consumer = tracked.consumers[worker] = Consumer(worker)
            self._count += 1
            if self._count > _TRACKED_MAX:
                self._evict()
        else:
            tracked.consumers.move_to_end(worker)
        now = consumer.asked_at = wall_ms / 1000
        periods = tracked.periods
        if periods and now - periods[-1].ended <= GAP_SECONDS:
            periods[-1].ended = now
        else:
            periods.append(ActivePeriod(now, now))
        return consumer

    def _evict(self) -> None:
        """Forget the queue that was asked least recently, or the first consumer of the only one."""
        queue, oldest = next(iter(self._queues.items()))
        if len(self._queues) == 1:
            oldest.consumers.popitem(last=False)
            self._count -= 1
        else:
            del self._queues[queue]
            self._count -= len(oldest.consumers)

    def record_lease(self, queue: str, worker: str, wall_ms: int, messages: list[Delivery | None]) -> None:
        """A consumer has leased these messages at `wall_ms`."""
        self.record_request(queue, worker, wall_ms).leased += len(messages)
        period = self._queues[queue].periods[-1]
        if period.waited is None and messages and (first := messages[0]) is not None:
            period.waited = max(wall_ms - first.enqueued_at_ms, 0) / 1000

    def for_queue(self, queue: str) -> list[Consumer]:
        """Return the consumers of a queue, the last one to ask first."""
        tracked = self._queues.get(queue)
        if tracked is None:
            return []
        since = self._wall_ms() / 1000 - _IDLE_SECONDS_MAX
        return [item for item in reversed(tracked.consumers.values()) if item.waiting or item.asked_at > since]

    async def for_namespace(self, namespace: str) -> dict[str, list[Consumer]]:
        """Return the consumers of each queue in the namespace."""
        tracked: dict[str, list[Consumer]] = {}
        keys = [key for key in self._queues if key.startswith(f"{namespace}/")]
        for start in range(0, len(keys), _QUEUES_PER_STEP):
            tracked |= {
                key: consumers for key in keys[start : start + _QUEUES_PER_STEP] if (consumers := self.for_queue(key))
            }
            await asyncio.sleep(0)
        return tracked

    def active_periods(self, queue: str) -> list[ActivePeriod]:
        """Return the last visits of consumers to a queue, the oldest first."""
        tracked = self._queues.get(queue)
        if tracked is None:
            return []
        if any(item.waiting for item in tracked.consumers.values()):
            tracked.periods[-1].ended = self._wall_ms() / 1000
        return list(tracked.periods)

    def last_request_times(self, queue: str) -> dict[str, float]:
        """Return when each worker asked last for messages of a queue."""
        tracked = self._queues.get(queue)
        now = self._wall_ms() / 1000
        consumers = () if tracked is None else tracked.consumers.values()
        return {item.worker: now if item.waiting else item.asked_at for item in consumers}


def usual_wait(periods: Iterable[ActivePeriod], since: float) -> float:
    """Return for how many seconds messages have waited at most, so far, until consumers came back.

    visits: of all nodes, which are known from `since` on. For a worker that runs once an hour, it is an hour."""
    longest, present = 0.0, since
    for period in sorted(periods, key=lambda item: item.began):
        if period.began - present > GAP_SECONDS and period.waited is not None:
            longest = max(longest, min(period.began - present, period.waited))
        present = max(present, period.ended)
    return longest
