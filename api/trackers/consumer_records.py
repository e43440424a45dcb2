"""Tracks, for monitoring, which workers lease from each queue through this node, and in which periods
they were active.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec import UNSET, UnsetType

from raftq.api.trackers import worker_starts
from raftq.api.trackers.failing_workers import FailingWorkers
from raftq.api.trackers.monitoring_file import MonitoringFile
from raftq.api.trackers.worker_starts import WorkerStart
from raftq.queues.views.view import Delivery

#: The peer request for `ConsumerTracker.handlers`.
HANDLERS_CALL = "queue-handlers"
#: The peer request for `ConsumerTracker.kinds`.
KINDS_CALL = "queue-kinds"
#: Maximum number of consumers tracked over all queues, and of queues restored after a restart.
_TRACKED_MAX = 10_000
#: A consumer that has sent no lease request for this long is no longer listed.
_IDLE_SECONDS_MAX = 600.0
#: If a queue has had no lease request for this long, the next request starts a new `ActivePeriod`.
GAP_SECONDS = 300.0
_PERIODS_MAX = 8
_USER_AGENT_CHARACTERS_MAX = 40
_APPLICATION_CHARACTERS_MAX = 400
#: Room for the longest headers of two versions of a worker.
_KINDS_CHARACTERS_MAX = 2 * (2048 + 1)
#: Number of queues that are read before yielding to the event loop.
_QUEUES_PER_STEP = 500
#: Interval at which the active periods are saved to disk.
_SAVE_SECONDS = 60.0


class Consumer(msgspec.Struct, gc=False):
    worker: str
    #: Wall time in seconds of the consumer's last lease request.
    asked_at: float = 0.0
    #: Number of the consumer's long polls that are waiting now.
    waiting: int = 0
    #: Total number of messages that the consumer has leased.
    leased: int = 0
    #: The start of the `User-Agent` header of the last lease request.
    user_agent: str = ""
    #: The start of the `Rq-Application` header of the last lease request, and its values. Old files lack them.
    application: str | UnsetType = UNSET
    started_at_ms: int | UnsetType | None = UNSET
    app_version: str | UnsetType | None = UNSET


class ActivePeriod(msgspec.Struct, array_like=True, gc=False):
    """A period in which consumers polled a queue, with no gap longer than GAP_SECONDS."""

    began: float
    ended: float
    #: Age in seconds of the first message that was leased in this period, at the time of that lease.
    waited: float | None = None


class _QueueConsumers:
    __slots__ = ("consumers", "handler", "kinds", "periods", "starts")

    def __init__(self, periods: Iterable[ActivePeriod] = (), starts: Sequence[WorkerStart] = ()) -> None:
        #: Worker name -> consumer, in LRU order: the most recently active consumer is last.
        self.consumers: OrderedDict[str, Consumer] = OrderedDict()
        #: The last `_PERIODS_MAX` periods. A deque would take 760 bytes, also for each deleted queue.
        self.periods = list(periods)
        self.starts = starts
        #: The queue's only handler, as the worker that appeared last has named it.
        self.handler: str | None = None
        #: The `Rq-Kinds` headers of the workers, joined with the newest first. They differ during a deployment.
        self.kinds = ""

    def is_crowded(self) -> bool:
        return len(self.consumers) > max(_TRACKED_MAX // 10, 1)


class SavedConsumers(msgspec.Struct):
    """The consumer activity that is saved to disk, so that it survives a restart."""

    since: float
    #: Queue key -> the periods in which its consumers were active.
    visits: dict[str, list[ActivePeriod]]
    #: Queue key -> the starts of its workers that have named a version.
    starts: dict[str, Sequence[WorkerStart]] = {}


class ConsumerTracker:
    """Tracks the consumers of all queues. `wall_ms` returns the cluster's wall time; `folder` holds the saved file."""

    def __init__(self, wall_ms: Callable[[], int], folder: Path | None) -> None:
        self._wall_ms = wall_ms
        self._file = None if folder is None else MonitoringFile(folder / "consumers.msgpack", SavedConsumers)
        self._save_task: asyncio.Task[None] | None = None
        #: Time at which tracking began: all periods of consumer activity since then are known. All times here are wall
        #: time in seconds.
        self.since = 0.0
        #: Queue key -> its consumers, in LRU order: the most recently polled queue is last.
        self._queues: OrderedDict[str, _QueueConsumers] = OrderedDict()
        self._count = 0
        #: The queues with over a tenth of all consumers. Their names must not displace the workers of other queues.
        self._crowded: list[_QueueConsumers] = []
        self.failing = FailingWorkers()

    def start(self) -> None:
        """Load the saved activity and start saving periodically. Called when the node begins to serve requests."""
        self.since = self._wall_ms() / 1000
        if self._file is not None:
            if (saved := self._file.read()) is not None:
                self.since = saved.since
                for queue, periods in list(saved.visits.items())[-_TRACKED_MAX:]:
                    self._queues[queue] = _QueueConsumers(periods, saved.starts.get(queue, ()))
            self._save_task = asyncio.create_task(self._save_periodically(self._file))

    async def _save_periodically(self, file: MonitoringFile[SavedConsumers]) -> None:
        while True:
            await asyncio.sleep(_SAVE_SECONDS)
            await self._write(file)

    async def _write(self, file: MonitoringFile[SavedConsumers]) -> None:
        saved = SavedConsumers(self.since, {queue: self.active_periods(queue) for queue in self._queues}, self.starts())
        await asyncio.to_thread(file.write, saved)

    async def close(self) -> None:
        if self._file is not None and self._save_task is not None:
            self._save_task.cancel()
            await asyncio.gather(self._save_task, return_exceptions=True)
            await self._write(self._file)

    def record_request(
        self,
        queue: str,
        worker: str,
        wall_ms: int,
        user_agent: str = "",
        application: str = "",
        kinds: str = "",
        failing: str = "",
    ) -> Consumer:
        """Record a lease request of this worker at `wall_ms`, and return its consumer record."""
        tracked = self._queues.get(queue)
        if tracked is None:
            tracked = self._queues[queue] = _QueueConsumers()
        else:
            self._queues.move_to_end(queue)
        consumer = tracked.consumers.get(worker)
        if consumer is None:
            consumer = tracked.consumers[worker] = Consumer(worker)
            self._count += 1
            if tracked.is_crowded() and tracked not in self._crowded:
                self._crowded.append(tracked)
            if self._count > _TRACKED_MAX:
                self._evict()
        else:
            tracked.consumers.move_to_end(worker)
        consumer.user_agent = user_agent[:_USER_AGENT_CHARACTERS_MAX] if user_agent.isascii() else ""
        if application and application != consumer.application:
            _record_application(tracked, consumer, application, wall_ms)
        if kinds and kinds not in tracked.kinds and kinds.isascii():
            tracked.kinds = f"{kinds}&{tracked.kinds}"[:_KINDS_CHARACTERS_MAX]
        if failing or self.failing.reports:
            self.failing.record(queue, worker, wall_ms, failing)
        now = consumer.asked_at = wall_ms / 1000
        periods = tracked.periods
        if periods and now - periods[-1].ended <= GAP_SECONDS:
            periods[-1].ended = now
        else:
            periods.append(ActivePeriod(now, now))
            del periods[:-_PERIODS_MAX]
        return consumer

    def _evict(self) -> None:
        """Evict the least recently active consumer of the most crowded queue, or the least recently polled queue."""
        if self._crowded:
            largest = max(self._crowded, key=lambda tracked: len(tracked.consumers))
            largest.consumers.popitem(last=False)
            self._count -= 1
            if not largest.is_crowded():
                self._crowded.remove(largest)
        else:
            self._count -= len(self._queues.popitem(last=False)[1].consumers)

    def record_lease(
        self,
        queue: str,
        worker: str,
        wall_ms: int,
        messages: list[Delivery | None],
        user_agent: str = "",
        application: str = "",
        kinds: str = "",
        failing: str = "",
    ) -> None:
        """Record that the worker has leased these messages at `wall_ms`."""
        self.record_request(queue, worker, wall_ms, user_agent, application, kinds, failing).leased += len(messages)
        period = self._queues[queue].periods[-1]
        if period.waited is None and messages and (first := messages[0]) is not None:
            period.waited = max(wall_ms - first.enqueued_at_ms, 0) / 1000

    def for_queue(self, queue: str) -> list[Consumer]:
        """Return the recently active consumers of a queue, the most recent first."""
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
        """Return the latest periods in which the queue's consumers were active, the oldest first."""
        tracked = self._queues.get(queue)
        if tracked is None:
            return []
        if any(item.waiting for item in tracked.consumers.values()):
            tracked.periods[-1].ended = self._wall_ms() / 1000
        return list(tracked.periods)

    def starts(self, prefix: str = "") -> dict[str, Sequence[WorkerStart]]:
        """Return the starts of workers that have named a version, for each queue whose key has the prefix."""
        return {key: queue.starts for key, queue in self._queues.items() if queue.starts and key.startswith(prefix)}

    def handlers(self, prefix: str) -> dict[str, str]:
        """Return queue key -> the name of its only handler, for each queue whose key has the prefix."""
        return {key: queue.handler for key, queue in self._queues.items() if queue.handler and key.startswith(prefix)}

    def kinds(self, prefix: str) -> dict[str, str]:
        """Return queue key -> its joined `Rq-Kinds` headers, for each queue whose key has the prefix."""
        return {key: queue.kinds for key, queue in self._queues.items() if queue.kinds and key.startswith(prefix)}

    def last_request_times(self, queue: str) -> dict[str, float]:
        """Return worker name -> time of its last lease request for the queue.

        For a waiting long poll, that time is now.
        """
        tracked = self._queues.get(queue)
        now = self._wall_ms() / 1000
        consumers = () if tracked is None else tracked.consumers.values()
        return {item.worker: now if item.waiting else item.asked_at for item in consumers}


def _record_application(tracked: _QueueConsumers, consumer: Consumer, header: str, wall_ms: int) -> None:
    header = header[:_APPLICATION_CHARACTERS_MAX].encode("utf-8", "replace").decode()  # it may not be UTF-8
    if header == consumer.application:
        return
    tracked.handler, started_at_ms, version = worker_starts.parse_header(header, wall_ms)
    consumer.application = header
    consumer.started_at_ms = started_at_ms
    consumer.app_version = version
    if version is not None:
        tracked.starts = worker_starts.compact([*tracked.starts, WorkerStart(started_at_ms or wall_ms, version)])


def usual_wait(periods: Iterable[ActivePeriod], since: float) -> float:
    """Return the longest time in seconds that messages have so far waited for absent consumers to come back.

    For a worker that runs once an hour, this is an hour. `periods` are the active periods from all nodes, which are
    complete from `since` on.
    """
    longest = 0.0
    present = since
    for period in sorted(periods, key=lambda item: item.began):
        if period.began - present > GAP_SECONDS and period.waited is not None:
            longest = max(longest, min(period.began - present, period.waited))
        present = max(present, period.ended)
    return longest
