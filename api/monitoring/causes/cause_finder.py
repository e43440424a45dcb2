"""Finds the causes of all queues, or of one. The leader does it, when it is asked.

What a rule needs from the tables is kept for each queue with messages, and read again only when the queue has changed.
So queues that only wait cost next to nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from msgspec.structs import astuple

from raftq.api.interfaces import Node
from raftq.api.monitoring.activity_log import ActivityLog, query_last_pauses
from raftq.api.monitoring.causes import batch_rules, node_rules, queue_rules
from raftq.api.monitoring.causes.cause_types import Finding
from raftq.api.monitoring.causes.consumer_activity import UNKNOWN_ACTIVITY, query_consumer_activity
from raftq.api.monitoring.causes.dead_letter_reasons import DeadLetterReasons
from raftq.api.monitoring.causes.queue_rules import FAILURES_MIN, GROWING_MINUTES, MinuteStats, QueueFacts
from raftq.api.monitoring.causes.worker_rules import SILENT_MS, LeaseFacts
from raftq.api.monitoring.stats_history import MINUTE_MS, StatsHistory
from raftq.api.monitoring.time_series import HOUR_MS
from raftq.api.state.consumer_records import ConsumerTracker
from raftq.api.state.scans import RECORDS_PER_STEP, Scanner
from raftq.queues.views.diagnostics import QueueDiagnostics

#: For this time, the causes of all queues are not looked for again.
_CACHE_SECONDS = 1.0
#: Queues about which one question to the other nodes asks.
_QUEUES_PER_REQUEST = 250
#: Leases of one queue that are looked at.
_LEASES_MAX = 50
#: Pause before all batches are read again, in times of the last search's duration: 10,000 may run, and all have causes.
_BATCH_SCAN_PAUSE_FACTOR = 10
#: Counting the dead letters of all queues ends after this time. The next search goes on.
_REASON_COUNT_SECONDS = 0.3
#: For this time, the causes of all queues stay as they are while no queue changes. Few causes end without a change.
_IDLE_CACHE_SECONDS = 15.0
#: For this time, the causes of a queue that only waits are kept while all facts stay the same: if it has none yet, or
#: if they say when a message is due; and otherwise.
_QUEUE_CACHE_MS, _QUEUE_CACHE_LONG_MS = 30_000, 600_000


class CauseFinder:
    def __init__(
        self, node: Node, scanner: Scanner, consumers: ConsumerTracker, history: StatsHistory, activity: ActivityLog
    ) -> None:
        self._node, self._scanner, self._history = node, scanner, history
        self._consumers, self._activity = consumers, activity
        self._dead_letter_reasons = DeadLetterReasons(scanner, lambda: node.replica.stale())
        #: Queue key -> what was read, for queues that have messages.
        self._queues: dict[str, QueueDiagnostics] = {}
        #: Queue key -> the facts of a queue that only waits, and its causes.
        self._idle_cache: dict[str, tuple[QueueFacts, Sequence[Finding]]] = {}
        #: Changes up to this number are in both, or their queues in `_unread`.
        self._last_change = 0
        #: Keys of queues to read, and of the last queue of the list of all. None: it is complete.
        self._dirty: dict[str, None] = {}
        self._cursor: str | None = None
        self._queue_findings: list[Finding] = []
        self._queue_findings_at = float("-inf")
        self._batch_findings: list[Finding] = []
        self._next_batch_scan_at = float("-inf")
        self._findings: list[Finding] = []
        self._findings_at = float("-inf")
        self._lock = asyncio.Lock()

    async def find_all(self) -> list[Finding]:
        """Return the causes of all namespaces. Raises NotLeader while a snapshot replaces the tables."""
        async with self._lock:
            if monotonic() - self._findings_at >= _CACHE_SECONDS:
                await self._refresh_queues()
                self._dead_letter_reasons.retain(self._queues)
                if monotonic() - self._queue_findings_at >= _IDLE_CACHE_SECONDS:
                    self._queue_findings = await self._evaluate(list(self._queues.values()), detailed=False)
                    self._queue_findings_at = monotonic()
                await self._refresh_batches()
                self._findings = [
                    *self._queue_findings,
                    *await self._scan_pages(self._schedule_page),
                    *self._batch_findings,
                ]
                self._findings += node_rules.find(self._node.replica.status(), self._node.replica.wall_ms())
                self._findings_at = monotonic()
            return self._findings

    def invalidate(self) -> None:
        """Look again at the next request."""
        self._queue_findings_at = self._next_batch_scan_at = self._findings_at = float("-inf")

    async def find_for_queues(self, keys: Sequence[str]) -> list[Finding]:
        """Return the causes of these queues, also those that are too young for `all`, and what stops every queue.

        Raises NotLeader."""
        view = self._node.replica.stale()
        states = [state for key in keys if (state := view.diagnostics(key, 1)) is not None]
        node_findings = node_rules.find(self._node.replica.status(), self._node.replica.wall_ms())
        return [finding for finding in node_findings if finding.cause.headline] + await self._evaluate(
            states, detailed=True
        )

    async def _refresh_queues(self) -> None:
        """Read what has changed. When the clients leave before the end, the next search goes on from there."""
        self._last_change, changed = self._node.replica.stale().changes(self._last_change)
        if changed != []:
            self._queue_findings_at = float("-inf")
        if changed is None:
            self._queues, self._idle_cache, self._dirty, self._cursor = {}, {}, {}, ""
        else:
            self._dirty.update(dict.fromkeys(changed))
        while self._cursor is not None:
            await self._scanner.step(self._list_next_page)
        await self._scanner.map_in_steps(
            list(self._dirty), self._reload_queues, 1
        )  # up to 250 records, or a large message

    def _list_next_page(self) -> None:
        """Add queues that have messages to those to read."""
        page, self._cursor = self._node.replica.stale().counters_page(
            None, "", RECORDS_PER_STEP, self._cursor, oldest=False
        )
        self._dirty.update({counters.key: None for counters in page if any(counters.values[:3])})

    def _reload_queues(self, keys: Sequence[str]) -> Sequence[None]:
        view = self._node.replica.stale()
        for key in keys:
            self._dirty.pop(key, None)
            self._idle_cache.pop(key, None)
            state = view.diagnostics(key, FAILURES_MIN)
            if state is None or not (state.ready or state.leased or state.delayed):
                self._queues.pop(key, None)
            else:
                self._queues[key] = state
        return ()

    async def _evaluate(self, queues: Sequence[QueueDiagnostics], *, detailed: bool) -> list[Finding]:
        findings: list[Finding] = []
        count_deadline = monotonic() + _REASON_COUNT_SECONDS
        for start in range(0, len(queues), _QUEUES_PER_REQUEST):
            findings += await self._evaluate_chunk(
                queues[start : start + _QUEUES_PER_REQUEST], count_deadline, detailed=detailed
            )
        return findings

    async def _evaluate_chunk(
        self, queues: Sequence[QueueDiagnostics], count_deadline: float, *, detailed: bool
    ) -> list[Finding]:
        now_ms = self._node.replica.wall_ms()
        busy = [queue for queue in queues if queue.leased]
        started_before_ms = now_ms if detailed else now_ms - SILENT_MS
        leases = dict(await self._scanner.map_in_steps(busy, partial(self._old_leases_by_queue, started_before_ms), 1))
        suspects = [
            queue for queue in queues if detailed or queue.key in leases or queue_rules.has_old_backlog(queue, now_ms)
        ]
        activity = (
            await query_consumer_activity(self._node, self._consumers, [queue.key for queue in suspects])
            if suspects
            else {}
        )
        paused = [queue.key for queue in queues if queue.settings.paused]
        pauses = await query_last_pauses(self._node, self._activity, paused) if paused else {}
        reasons = await self._dead_letter_reasons.reasons(
            [queue for queue in queues if queue.holds_dead_letters], count_deadline
        )

        def look(chunk: Sequence[QueueDiagnostics]) -> list[Finding]:
            findings: list[Finding] = []
            for queue in chunk:
                facts = QueueFacts(
                    queue,
                    now_ms,
                    activity.get(queue.key, UNKNOWN_ACTIVITY),
                    leases.get(queue.key, ()),
                    self._average_lease_ms(queue, leases[queue.key]) if queue.key in leases else None,
                    pauses[queue.key].at_ms if queue.key in pauses else None,
                    reasons.get(queue.key, ()),
                    self._recent_minutes(queue, now_ms),
                    detailed,
                    self._node.replica.stale().largest_group(queue.key) if detailed else None,
                )
                findings += self._apply_rules(facts)
            return findings

        return await self._scanner.map_in_steps(queues, look, RECORDS_PER_STEP)

    def _old_leases_by_queue(
        self, started_before_ms: int, queues: Sequence[QueueDiagnostics]
    ) -> list[tuple[str, list[LeaseFacts]]]:
        return [(queue.key, leases) for queue in queues if (leases := self._old_leases(queue, started_before_ms))]

    def _old_leases(self, queue: QueueDiagnostics, started_before_ms: int) -> list[LeaseFacts]:
        """Return the oldest leases of a queue, if one has begun by then."""
        view, key = self._node.replica.stale(), queue.key
        oldest = view.active_leases(key, 1)
        if not oldest or oldest[0].since_ms > started_before_ms:
            return []
        leases = view.active_leases(key, _LEASES_MAX)
        return [
            LeaseFacts(lease, view.ready_of_group(key, lease.group) if lease.group and queue.blocked else 0)
            for lease in leases
        ]

    def _average_lease_ms(self, queue: QueueDiagnostics, leases: Sequence[LeaseFacts]) -> int | None:
        """Return for how long messages were leased on average, in the hour before the oldest lease or else since then:
        by Little's law, that is the number of leased ones, divided by the rate of those that were acked."""
        now_ms, since_ms = self._node.replica.wall_ms(), leases[0].lease.since_ms
        if now_ms - since_ms < HOUR_MS // 2:
            samples = self._history.queue_samples(queue, HOUR_MS, MINUTE_MS)
        else:
            samples = self._history.queue_samples(queue, now_ms - since_ms + HOUR_MS)
        leased, acked = samples.values["leased"], samples.values["acked"]
        split = max(len(acked) - samples.until_ms // samples.step_ms + since_ms // samples.step_ms - 1, 0)
        old = sum(item.lease.messages for item in leases if now_ms - item.lease.since_ms >= MINUTE_MS)
        for period, hanging in ((slice(split), 0), (slice(split, None), old)):
            if count := sum(item or 0 for item in acked[period]):
                return sum(max((item or 0) - hanging, 0) for item in leased[period]) * samples.step_ms // count
        return None

    def _apply_rules(self, facts: QueueFacts) -> Sequence[Finding]:
        """Return the causes of a queue. Those of 3,000 queues that only wait would take 50 ms each time."""
        queue = facts.queue
        if facts.named or queue.leased or queue.failing is not None:  # its texts and rules depend on the time
            return list(queue_rules.find(facts))
        cached, findings = self._idle_cache.get(queue.key, (None, ()))
        ttl_ms = _QUEUE_CACHE_LONG_MS if findings and not queue.delayed else _QUEUE_CACHE_MS
        if cached is None or facts.now_ms - cached.now_ms >= ttl_ms or astuple(facts)[2:] != astuple(cached)[2:]:
            findings = tuple(queue_rules.find(facts))
            self._idle_cache[queue.key] = facts, findings
        return findings

    def _recent_minutes(self, queue: QueueDiagnostics, now_ms: int) -> Sequence[MinuteStats]:
        """Return the last minutes of a queue. It need not be busy: its consumers may lease and ack at once."""
        cached, _ = self._idle_cache.get(queue.key, (None, ()))
        if cached is not None:  # it has not changed since
            return cached.minutes if now_ms - cached.now_ms < _QUEUE_CACHE_MS else ()
        if not self._history.changed_recently(queue):
            return ()
        values = self._history.queue_samples(queue, (GROWING_MINUTES + 2) * MINUTE_MS).values
        if not all(values["acked"][-GROWING_MINUTES - 1 : -1]):
            return ()  # no rule needs them, and those of 100,000 queues would take long to collect as garbage
        rows = zip(values["enqueued"][:-1], values["acked"][:-1], values["ready"][:-1], strict=True)
        return [
            MinuteStats(enqueued or 0, acked or 0, ready or 0)
            for enqueued, acked, ready in rows
            if enqueued is not None
        ]

    async def _scan_pages(self, find: Callable[[str | None], tuple[list[Finding], str | None]]) -> list[Finding]:
        """find: returns the causes on the page after a cursor, and the next cursor."""
        findings, cursor = await self._scanner.step(partial(find, None))
        while cursor is not None:
            page, cursor = await self._scanner.step(partial(find, cursor))
            findings += page
        return findings

    async def _refresh_batches(self) -> None:
        started = monotonic()
        if started >= self._next_batch_scan_at:
            self._batch_findings = await self._scan_pages(self._batch_page)
            self._next_batch_scan_at = monotonic() + _BATCH_SCAN_PAUSE_FACTOR * (monotonic() - started)

    def _schedule_page(self, cursor: str | None) -> tuple[list[Finding], str | None]:
        page, cursor = self._node.replica.stale().schedules(None, "", RECORDS_PER_STEP, cursor)
        return [cause for schedule in page if (cause := queue_rules.find_for_schedule(schedule)) is not None], cursor

    def _batch_page(self, cursor: str | None) -> tuple[list[Finding], str | None]:
        view, now_ms = self._node.replica.stale(), self._node.replica.wall_ms()
        page, cursor = view.batches(None, "", RECORDS_PER_STEP, cursor, unfinished=True)
        findings = [
            batch_rules.find(batch, view.dead_letter_queues_of_batch(batch.number) if batch.dead else (), now_ms)
            for batch in page
        ]
        return [cause for batch_findings in findings for cause in batch_findings], cursor
