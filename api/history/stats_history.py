"""Records the last day of message counts and rates, per queue and for the whole cluster, with marks for events such as
leader changes.

This node samples the cluster totals every 5 seconds, and the changed queues every minute. So memory and work depend on
how many queues are in use. A file preserves the history across restarts.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple, Protocol

import msgspec
from msgspec import UNSET, UnsetType

from raftq.api.history.time_series import FIELDS, HOUR_MS, Resolution, Series, Values, constant_series, empty_series
from raftq.api.http.response_schemas import Milliseconds, ResponseStruct
from raftq.api.interfaces import Node
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.api.trackers.monitoring_file import MonitoringFile
from raftq.queues.counters import COUNTS, TOTALS
from raftq.replication.replica import NotLeader

MINUTE_MS = 60_000
QUEUE_RESOLUTION = Resolution(MINUTE_MS, 15 * MINUTE_MS)
CLUSTER_RESOLUTION = Resolution(5_000, 5 * MINUTE_MS)
#: Take each sample this long after its sampling interval begins. Otherwise a timer that fires early would take a second
#: sample in the previous interval.
_SAMPLE_OFFSET_MS = 500
#: Interval for polling whether the node has caught up with the leader.
_CATCH_UP_POLL_SECONDS = 0.2
#: Maximum number of queues with a history, at about 2 KB each. The least recently changed queues are evicted.
_QUEUES_MAX = 8_000
_MARKS_MAX = 500
_RUNS_MAX = 100
#: Throttles saving: the file is written at most once a minute, and on average at most at this rate.
_WRITE_BYTES_PER_SECOND = 50_000

_COUNTER_INDEX = {name: offset for offset, name in enumerate(COUNTS + TOTALS)}
_STATE_FIELDS = 3


class HistoryMark(ResponseStruct):
    """An event that may explain a change in the history's values."""

    at_ms: Milliseconds
    #: A node became the leader, a node restarted, the queue was paused or resumed, or a worker started with another
    #: version of its application.
    kind: Literal["leader", "restart", "pause", "resume", "version"]
    #: The new leader, or the node that started.
    node: str | None = None
    #: The previous leader.
    before: str | None = None
    #: Name of the token that paused or resumed the queue, or the address of the client.
    by: str | None = None
    #: Only for the kind `version`: the application's version.
    version: str | UnsetType = UNSET


class SavedHistory(msgspec.Struct):
    """Contents of the history file."""

    #: (start, end) in milliseconds of each period in which the node was running with this data directory.
    runs: list[tuple[int, int]]
    #: Index of the last log entry whose effects the saved samples include.
    index: int
    leader: str | None
    #: Node id -> number of times that the node has started.
    starts: dict[str, int]
    marks: list[HistoryMark]
    sums: Series
    queues: dict[str, Series]


class Samples(NamedTuple):
    until_ms: int
    step_ms: int
    #: Field name -> one value for each interval of `step_ms`, up to `until_ms`. None means unknown.
    values: dict[str, list[int | None]]


class QueueCounts(Protocol):
    """A queue's identity and current message counts."""

    @property
    def key(self) -> str: ...
    @property
    def created_index(self) -> int: ...
    @property
    def ready(self) -> int: ...
    @property
    def leased(self) -> int: ...
    @property
    def delayed(self) -> int: ...


class StatsHistory:
    def __init__(self, node: Node, scanner: Scanner) -> None:
        self._node = node
        self._scanner = scanner
        self._file = None if node.folder is None else MonitoringFile(node.folder / "history.msgpack", SavedHistory)
        saved = self._file.read() if self._file is not None else None
        #: Queue key -> time series. The most recently changed queue is last.
        self._series: OrderedDict[str, Series] = OrderedDict(saved.queues if saved else ())
        self._cluster_series = saved.sums if saved else None
        #: The state machine numbers the changes of queues. This is the number of the last change that was sampled, or 0
        #: before the first sample.
        self._last_change = 0
        #: Applied log index at the last sample of the queues.
        self._sampled_index = saved.index if saved else 0
        #: (start, end) of each earlier period in which the node was running, and the times of the first and the last
        #: sample since this start.
        self._runs = saved.runs if saved else []
        self._since_ms: int | None = None
        self._until_ms = 0
        self._leader = saved.leader if saved else None
        self._starts = saved.starts if saved else {}
        self.marks = deque(saved.marks if saved else (), maxlen=_MARKS_MAX)
        #: Commit index when this node found a leader for the first time.
        self._first_index: int | None = None
        #: The minute (since 1970) in which `start` last sampled the queues.
        self._sampled_minute: int | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._sample_task: asyncio.Task[None] | None = None
        self._save_task: asyncio.Task[None] | None = None
        self._next_save_ms = 0

    def start(self) -> None:
        """Sample the cluster totals now and then every 5 seconds, and the queues at the beginning of each minute.

        These intervals follow the cluster's shared clock, which runs at half speed while it is ahead of the nodes'
        clocks. Sampling begins only when the node has caught up with the leader after its start.
        """
        if not self._has_caught_up():
            self._timer = asyncio.get_running_loop().call_later(_CATCH_UP_POLL_SECONDS, self.start)
            return
        with suppress(NotLeader):  # A snapshot is replacing the tables.
            self.sample_cluster()
        now_ms = self._node.replica.wall_ms()
        if now_ms // MINUTE_MS != self._sampled_minute:
            self._sampled_minute = now_ms // MINUTE_MS
            self._sample_task = asyncio.create_task(self._sample_and_save())
        seconds = (CLUSTER_RESOLUTION.small_ms - now_ms % CLUSTER_RESOLUTION.small_ms + _SAMPLE_OFFSET_MS) / 1000
        self._timer = asyncio.get_running_loop().call_later(seconds, self.start)

    def _has_caught_up(self) -> bool:
        """Return whether the tables have all entries that were committed when this node found the leader."""
        status = self._node.replica.status()
        if self._first_index is None and status.ready:
            self._first_index = status.commit_index
        return self._first_index is not None and status.applied_index >= self._first_index

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._sample_task is not None:
            self._sample_task.cancel()
            await asyncio.gather(self._sample_task, return_exceptions=True)
        if self._save_task is not None:
            await self._save_task
        if self._since_ms is not None:
            await self.save()

    async def _sample_and_save(self) -> None:
        with suppress(NotLeader):
            await self.sample_queues()
        if self._until_ms >= self._next_save_ms and (self._save_task is None or self._save_task.done()):
            self._save_task = asyncio.create_task(self.save())

    async def save(self) -> None:
        if self._file is None or self._cluster_series is None:
            return
        runs = [*self._runs, (self._since_ms or 0, self._until_ms)][-_RUNS_MAX:]
        marks = list(self.marks)
        queues = dict(self._series)
        saved = SavedHistory(
            runs, self._sampled_index, self._leader, self._starts.copy(), marks, self._cluster_series, queues
        )
        size = await asyncio.to_thread(self._file.write, saved)
        self._next_save_ms = self._until_ms + max(MINUTE_MS, size * 1000 // _WRITE_BYTES_PER_SECOND)

    async def sample_queues(self) -> None:
        """Add a sample to the time series of each queue that changed since the last call. Raises NotLeader."""
        minute = self._node.replica.wall_ms() // MINUTE_MS
        view = self._node.replica.stale()
        index = view.index
        newest, keys = view.changes(self._last_change)
        if keys is None:
            cursor: str | None = None
            while True:
                cursor = await self._scanner.step(partial(self._sample_page, minute, cursor))
                if cursor is None:
                    break
        oldest_first = (keys or [])[::-1]
        for offset in range(0, len(oldest_first), RECORDS_PER_STEP):
            await self._scanner.step(
                partial(self._sample_keys, minute, oldest_first[offset : offset + RECORDS_PER_STEP])
            )
        self._last_change = newest
        self._sampled_index = index

    def sample_cluster(self) -> None:
        """Add a sample to the time series of the cluster totals, and record an event for each node that has restarted.

        Raises NotLeader.
        """
        now_ms = self._node.replica.wall_ms()
        sums = self._node.replica.stale().sums()
        values = [sums[name] for name in _COUNTER_INDEX]
        series = self._cluster_series or empty_series(0, _series_totals(values))
        step = now_ms // CLUSTER_RESOLUTION.small_ms
        rejected_before = sums["rejected"] if self._since_ms is None else 0
        self._cluster_series = _with_sample(series, CLUSTER_RESOLUTION, step, values, rejected_before)
        if self._since_ms is None:
            self._since_ms = now_ms
        self._until_ms = max(self._until_ms, now_ms)
        for peer in self._node.replica.status().peers:
            if peer.starts is not None and peer.starts != self._starts.get(peer.id):
                if peer.id in self._starts:
                    self._add_mark("restart", peer.id)
                self._starts[peer.id] = peer.starts

    def on_leader_change(self, leader: str | None) -> None:
        if leader is not None and leader != self._leader:
            if self._leader is not None:
                self._add_mark("leader", leader, self._leader)
            self._leader = leader

    def _add_mark(self, kind: Literal["leader", "restart"], node: str, before: str | None = None) -> None:
        self.marks.append(HistoryMark(self._node.replica.wall_ms(), kind, node, before))

    def _sample_page(self, minute: int, cursor: str | None) -> str | None:
        page, cursor = self._node.replica.stale().counters_page(None, "", RECORDS_PER_STEP, cursor, oldest=False)
        for counters in page:
            self._add_row(counters.key, counters.created_index, minute, counters.values)
        return cursor

    def _sample_keys(self, minute: int, keys: list[str]) -> None:
        view = self._node.replica.stale()
        for key in keys:
            counters = view.queue_counters(key)
            if counters is None:  # The queue was deleted.
                self._series.pop(key, None)
            else:
                self._add_row(key, counters.created_index, minute, counters.values)

    def _add_row(self, key: str, created_index: int, minute: int, values: Sequence[int]) -> None:
        series = self._series.get(key)
        rejected = values[_COUNTER_INDEX["rejected"]]
        rejected_before = 0 if self._last_change else rejected
        if series is None or series.created_index != created_index:
            replica = self._node.replica
            growth = dict[str, int]()
            # For a new series, count the events of the last minute. Skip this in the first sampling after the node's
            # start (`_last_change` is 0), which only sets the baseline.
            if self._last_change:
                growth, _ = replica.stale().growth(key, MINUTE_MS, replica.wall_ms())
            series = empty_series(
                created_index,
                _series_totals([values[offset] - growth.get(name, 0) for name, offset in _COUNTER_INDEX.items()]),
            )
            rejected_before = rejected - growth.get("rejected", 0)
        self._series[key] = _with_sample(series, QUEUE_RESOLUTION, minute, values, rejected_before)
        self._series.move_to_end(key)
        if len(self._series) > _QUEUES_MAX:
            self._series.popitem(last=False)

    def cluster_samples(self, range_ms: int, step_ms: int = 0) -> Samples:
        """Return the history of all queues together.

        With `step_ms` 0, use the finest resolution that the range allows.
        """
        step_ms = step_ms or _finest_step_ms(CLUSTER_RESOLUTION, range_ms)
        return self._resample(self._cluster_series, CLUSTER_RESOLUTION, range_ms, step_ms)

    def queue_samples(self, queue: QueueCounts, range_ms: int, step_ms: int = 0) -> Samples:
        """Return the history of one queue. Values from before the queue was created are None."""
        series = self._series.get(queue.key)
        if series is None or series.created_index != queue.created_index:
            is_new = queue.created_index > self._sampled_index
            series = None if is_new else constant_series((queue.ready, queue.leased, queue.delayed))
        return self._resample(
            series, QUEUE_RESOLUTION, range_ms, step_ms or _finest_step_ms(QUEUE_RESOLUTION, range_ms)
        )

    def changed_recently(self, queue: QueueCounts) -> bool:
        """Return whether the queue changed in this or the previous minute. This is faster than `queue_samples`."""
        series = self._series.get(queue.key)
        return series is not None and series.last_step >= self._node.replica.wall_ms() // MINUTE_MS - 1

    def _resample(self, series: Series | None, resolution: Resolution, range_ms: int, step_ms: int) -> Samples:
        until = self._node.replica.wall_ms() // step_ms
        count = -(-range_ms // step_ms)
        stride = step_ms // resolution.small_ms
        rows: list[Values] = [[None] * len(FIELDS)] * count
        periods = stride, until * stride, count, partial(self._steps_down, resolution.small_ms)
        if series is not None:
            rows = series.resample(*periods)
        values = {name: [row[offset] for row in rows] for offset, name in enumerate(FIELDS)}
        rejected: Values = [0] * count
        if series is not None and series.rejections is not None:
            rejected = [row[_STATE_FIELDS] or 0 for row in series.rejections.resample(*periods)]
        values["rejected"] = [
            None if failed is None else n for failed, n in zip(values["failed"], rejected, strict=True)
        ]
        return Samples(until * step_ms, step_ms, values)

    def _steps_down(self, small_ms: int, step: int) -> int:
        """Return for how many consecutive sampling intervals, up to the interval number `step`, the node was down.

        Intervals are `small_ms` long, and are numbered from 1970. Return 0 if the node was running during `step`.
        """
        last_up = 0
        for since_ms, until_ms in self._runs:
            if since_ms // small_ms <= step <= until_ms // small_ms:
                return 0
            if until_ms // small_ms < step:
                last_up = until_ms // small_ms
        return 0 if self._since_ms is not None and self._since_ms // small_ms <= step else step - last_up


def _finest_step_ms(resolution: Resolution, range_ms: int) -> int:
    return resolution.small_ms if range_ms <= HOUR_MS else resolution.large_ms


def _with_sample(
    series: Series, resolution: Resolution, step: int, values: Sequence[int], rejected_before: int
) -> Series:
    """Return the series with a sample of the raw counters (COUNTS + TOTALS).

    `rejected_before` is the total from which rejections count if the series has recorded none so far.
    """
    rejections = series.rejections
    rejected = values[_COUNTER_INDEX["rejected"]]
    if rejected:
        rejections = rejections or empty_series(series.created_index, (rejected_before, 0, 0, 0))
        rejections = rejections.with_row(resolution, step, (0, 0, 0), (rejected, 0, 0, 0))
    sampled = series.with_row(resolution, step, values[:_STATE_FIELDS], _series_totals(values))
    return msgspec.structs.replace(sampled, rejections=rejections)


def _series_totals(values: Sequence[int]) -> tuple[int, ...]:
    """Convert a queue's raw counters (COUNTS + TOTALS) to the series' totals: enqueued, acked, failed,
    dead-lettered.
    """
    failed = values[_COUNTER_INDEX["nacked"]] + values[_COUNTER_INDEX["expired"]]
    return (
        values[_COUNTER_INDEX["enqueued"]],
        values[_COUNTER_INDEX["acked"]],
        failed,
        values[_COUNTER_INDEX["dead_lettered"]],
    )
