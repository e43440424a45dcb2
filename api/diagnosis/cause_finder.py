"""Finds out why work is stuck, in all queues or in specific ones, by gathering facts and running the diagnostic rules.

The leader runs the search on demand. The state that the rules need is cached for each non-empty queue, and read from
the tables again only when the queue has changed. Idle queues therefore cost almost nothing.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from msgspec.structs import replace

from raftq.api.diagnosis import (
    backup_rules,
    batch_rules,
    bootstrap_rules,
    certificate_rules,
    declaration_rules,
    discard_rules,
    full_dead_letter_rules,
    node_rules,
    quarantine_rules,
    queue_rules,
    recovery_rules,
    signal_store_rules,
    token_rules,
    unfit_rules,
)
from raftq.api.diagnosis.cause_types import Finding
from raftq.api.diagnosis.consumer_activity import QUEUES_PER_REQUEST, UNKNOWN_ACTIVITY, query_consumer_activity
from raftq.api.diagnosis.dead_letter_reasons import DeadLetterReasons
from raftq.api.diagnosis.incident_rules import describe_late_acks
from raftq.api.diagnosis.job_progress import Progress, ProgressTracker
from raftq.api.diagnosis.outcome_finder import OutcomeFinder
from raftq.api.diagnosis.past_work import usual_job_ms
from raftq.api.diagnosis.producer_rules import ProducerWatch
from raftq.api.diagnosis.queue_rules import FAILURES_MIN, GROWING_MINUTES, MinuteStats, QueueFacts
from raftq.api.diagnosis.standstill_rules import StandstillWatch
from raftq.api.diagnosis.sweep_rules import SweepWatch
from raftq.api.diagnosis.voter_rules import VoterWatch
from raftq.api.diagnosis.wait_rules import WaitWatch, has_backlog
from raftq.api.diagnosis.worker_rules import SLOW_MS_MIN, LeaseFacts, count_restarts, is_cancelled
from raftq.api.history.activity_log import ActivityLog, query_last_pauses
from raftq.api.history.stats_history import MINUTE_MS, StatsHistory
from raftq.api.http import identifiers
from raftq.api.interfaces import Node
from raftq.api.routes.messages.failure_reasons import ReasonCount
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.api.trackers.consumer_records import ConsumerTracker
from raftq.api.trackers.lease_sampler import LeaseSampler
from raftq.api.trackers.member_reports import MemberReports
from raftq.api.trackers.producer_records import ProducerTracker
from raftq.api.trackers.waiting_workers import Wait
from raftq.queues.active_leases import ActiveLease
from raftq.queues.features.batches.part_reads import PendingPart
from raftq.queues.features.quarantine.quarantines import HOLDING_SUFFIX
from raftq.queues.replies import BatchState
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.trackers.incidents import IncidentReads
from raftq.queues.views.view import View
from raftq.replication.replica import NotLeader

#: How long the result of a search over all queues is reused.
_CACHE_SECONDS = 1.0
#: Maximum number of leases that are examined per queue.
_LEASES_MAX = 50
#: Pause before the batches of jobs are scanned again, as a multiple of the last scan's duration. A scan can be
#: expensive, because 10,000 batches may be running, each with a problem to report.
_BATCH_SCAN_PAUSE_FACTOR = 10
#: Limits of the search for the remaining parts of cancelled batches: records in one step, and steps for all batches.
_PART_RECORDS_PER_STEP = 200
_PART_STEPS_MAX = 200
#: Time budget per search for counting dead-letter reasons. The next search continues with the remaining queues.
_REASON_COUNT_SECONDS = 0.3
#: How long the diagnosis of all queues is reused while no queue changes and no job runs. This is acceptable because
#: few problems disappear without a change of their queue.
_IDLE_CACHE_SECONDS = 15.0
#: How long the diagnosis of an idle queue is cached while its inputs stay the same. The short time applies if no
#: problem was found yet, or if the queue has delayed messages, because the text may then say how soon one is due.
_QUEUE_CACHE_MS = 30_000
_QUEUE_CACHE_LONG_MS = 600_000


class CauseFinder:
    def __init__(
        self,
        node: Node,
        scanner: Scanner,
        consumers: ConsumerTracker,
        history: StatsHistory,
        activity: ActivityLog,
        members: MemberReports,
        producers: ProducerTracker,
        lease_sampler: LeaseSampler,
    ) -> None:
        self._node = node
        self._scanner = scanner
        self._history = history
        self._consumers = consumers
        self._activity = activity
        self._members = members
        self._dead_letter_reasons = DeadLetterReasons(scanner, lambda: node.replica.stale())
        self._progress = ProgressTracker()
        self._lease_sampler = lease_sampler
        self._sweeps = SweepWatch()
        self._outcomes = OutcomeFinder(node, scanner, consumers)
        self._waits = WaitWatch(history)
        self._standstills = StandstillWatch(node, scanner, consumers, history, self._old_leases)
        self._voters = VoterWatch()
        self._producers = ProducerWatch(node, scanner, producers)
        #: Queue key -> cached state, for each queue that has messages.
        self._queues: dict[str, QueueDiagnostics] = {}
        #: Queue key -> (inputs of the diagnostic rules, their findings) for each idle queue, that is, a queue without
        #: leases and without a failing message.
        self._idle_cache: dict[str, tuple[QueueFacts, Sequence[Finding]]] = {}
        #: The state machine numbers the changes of queues. This is the number of the last change that was processed:
        #: the changed queue was either reloaded into `_queues` and dropped from `_idle_cache`, or is in `_dirty`.
        self._last_change = 0
        #: Keys of the queues that must be read again, and the cursor of the scan that lists all queues (None: the scan
        #: is done).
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
        """Return the causes of all namespaces. Raises NotLeader while a snapshot replaces the tables.

        If a wrong checksum keeps this node from reading its queues, return only the causes that concern nodes.
        """
        try:
            return await self._find_all()
        except NotLeader:
            if (status := self._node.replica.status()).node_id not in status.verification.corrupt:
                raise
            return self._find_for_nodes()

    async def _find_all(self) -> list[Finding]:
        async with self._lock:
            if monotonic() - self._findings_at >= _CACHE_SECONDS:
                await self._refresh_queues()
                self._dead_letter_reasons.retain(self._queues)
                self._waits.retain(self._queues)
                outcomes = await self._outcomes.find_all()
                has_leases = self._node.replica.stale().sums()["leased"] > 0
                if has_leases or monotonic() - self._queue_findings_at >= _IDLE_CACHE_SECONDS:
                    self._queue_findings = await self._evaluate(list(self._queues.values()), outcomes, detailed=False)
                    self._queue_findings += await self._find_full_dead_letters()
                    self._queue_findings_at = monotonic()
                await self._refresh_batches()
                self._findings = [
                    *self._queue_findings,
                    *outcomes,
                    *await self._producers.find(),
                    *await self._scan_pages(self._schedule_page),
                    *self._batch_findings,
                ]
                self._findings = await self._with_waiting_workers(self._findings, self._members.waiting_workers.all())
                view = self._node.replica.stale()
                now_ms = self._node.replica.wall_ms()
                self._findings += [*self._find_for_nodes(), *self._find_missed_backups()]
                self._findings += [
                    *token_rules.find(view, self._members.all(), now_ms),
                    *discard_rules.find_late(view, now_ms),
                    *signal_store_rules.find(view),
                    *self._sweeps.find(now_ms, is_sweeping=view.is_sweeping()),
                ]
                self._findings_at = monotonic()
            # These are cheap, so never cached. `raftq cluster add` asks right after its change.
            quarantines = quarantine_rules.find_all(self._node.replica.stale())
            bootstraps = bootstrap_rules.find(self._node.replica.status(), self._members.all())
            voters = self._voters.find(self._node.replica.status(), self._members.all(), self._node.replica.wall_ms())
            return [*quarantines, *self._findings, *voters, *bootstraps]

    async def find_for_queues(self, keys: Sequence[str]) -> list[Finding]:
        """Return the causes of these queues, and cluster-wide causes that stop or delay every queue.

        This includes causes that are too recent for `find_all` to report. Raises NotLeader.
        """
        view = self._node.replica.stale()
        states = [state for key in keys if (state := view.diagnostics(key, 1)) is not None]
        names = list(dict.fromkeys(view.names(key)[-1] for key in keys))
        findings = [
            *(finding for finding in self._find_for_nodes() if node_rules.affects_every_queue(finding)),
            *(finding for name in names for finding in quarantine_rules.find_for_queue(view, name)),
            *discard_rules.find_late(view, self._node.replica.wall_ms(), keys),
            *full_dead_letter_rules.find_for_sources(view, names),
            *full_dead_letter_rules.find_for_dead_letter_queues(view, keys),
            *(finding for finding in await self._producers.find() if finding.key in names),
        ]
        outcomes = await self._outcomes.find_for_queues(names)
        findings += [*outcomes, *await self._evaluate(states, outcomes, detailed=True)]
        waits = map(self._members.waiting_workers.of_queue, dict.fromkeys([*keys, *names]))
        return await self._with_waiting_workers(findings, list(filter(None, waits)))

    async def _with_waiting_workers(self, findings: list[Finding], waits: Sequence[Sequence[Wait]]) -> list[Finding]:
        """waits: the waiting workers of each queue that has any."""
        if not waits:
            return findings

        replica = self._node.replica
        waiting = await self._scanner.map_in_steps(
            waits, lambda chunk: [declaration_rules.find(replica.stale(), each, replica.wall_ms()) for each in chunk]
        )
        return declaration_rules.replace_missing_consumers(replica.stale(), findings, waiting)

    async def _find_full_dead_letters(self) -> list[Finding]:
        keys = [key for key in self._queues if full_dead_letter_rules.SUFFIX in key]
        return await self._scanner.map_in_steps(
            keys, lambda chunk: full_dead_letter_rules.find_for_dead_letter_queues(self._node.replica.stale(), chunk)
        )

    def _find_for_nodes(self) -> list[Finding]:
        status = self._node.replica.status()
        now_ms = self._node.replica.wall_ms()
        reports = self._members.all()
        return [
            *recovery_rules.find(status, reports, now_ms),
            *node_rules.find(status, now_ms, self._members.handshake_failures(), recovery_rules.replaced_by(reports)),
            *certificate_rules.find(reports, now_ms),
            *node_rules.find_slow_commits({node: report.slow_commit for node, report in reports.items()}),
            *node_rules.find_dropped_log_lines({node: report.dropped_log_lines for node, report in reports.items()}),
        ]

    def _find_missed_backups(self) -> list[Finding]:
        replica = self._node.replica
        voters = [peer.id for peer in replica.status().peers if peer.voter]
        return list(backup_rules.find(replica.stale().backups(), voters, replica.wall_ms()))

    async def _refresh_queues(self) -> None:
        """Reload the cached state of the queues that have changed.

        If this is cancelled because its client disconnects, the next call resumes the work.
        """
        self._last_change, changed = self._node.replica.stale().changes(self._last_change)
        if changed != []:
            self._queue_findings_at = float("-inf")
        if changed is None:
            self._queues = {}
            self._idle_cache = {}
            self._dirty = {}
            self._cursor = ""
        else:
            self._dirty.update(dict.fromkeys(changed))
        while self._cursor is not None:
            await self._scanner.step(self._list_next_page)
        await self._scanner.map_in_steps(
            list(self._dirty), self._reload_queues, 1
        )  # one queue at a time, because reloading a queue may read 250 records or a large message

    def _list_next_page(self) -> None:
        """List the next page of queues, and mark those with messages or stopped groups as dirty."""
        view = self._node.replica.stale()
        page, self._cursor = view.counters_page(None, "", RECORDS_PER_STEP, self._cursor, oldest=False)
        self._dirty.update({queue.key: None for queue in page if any(queue.values[:3]) or view.has_stops(queue.key)})

    def _reload_queues(self, keys: Sequence[str]) -> Sequence[None]:
        view = self._node.replica.stale()
        for key in keys:
            self._dirty.pop(key, None)
            self._idle_cache.pop(key, None)
            state = view.diagnostics(key, FAILURES_MIN)
            if state is None or not (state.ready or state.leased or state.delayed or state.stopped_groups):
                self._queues.pop(key, None)
            else:
                self._queues[key] = state
                if state.rate is not None:  # a rate limit frees its messages without a change of the queue
                    self._dirty[key] = None
            if state is not None and len(names := view.names(key)) > 1:
                self._share_with_partitions(state, names[-1], view.partitions(names[-1]) or 0)
        return ()

    def _share_with_partitions(self, changed: QueueDiagnostics, name: str, count: int) -> None:
        """Copy the facts that all partitions of `name` share: a change of these is recorded for only one partition."""
        limit = changed.reached_max_leased
        pause = changed.pause
        for offset in range(count):
            cached = self._queues.get(f"{name}.{offset}")
            if cached is not None and (cached.reached_max_leased, cached.pause) != (limit, pause):
                self._queues[cached.key] = cached._replace(reached_max_leased=limit, pause=pause)
                self._idle_cache.pop(cached.key, None)

    async def _evaluate(
        self, queues: Sequence[QueueDiagnostics], outcomes: Sequence[Finding], *, detailed: bool
    ) -> list[Finding]:
        findings: list[Finding] = []
        count_deadline = monotonic() + _REASON_COUNT_SECONDS
        for start in range(0, len(queues), QUEUES_PER_REQUEST):
            findings += await self._evaluate_chunk(
                queues[start : start + QUEUES_PER_REQUEST], count_deadline, detailed=detailed
            )
        findings = await self._scanner.map_in_steps(
            findings, lambda chunk: full_dead_letter_rules.without_harmful_advice(self._node.replica.stale(), chunk)
        )
        outages = {found.cause.type for found in self._find_for_nodes() if found.cause.headline}
        if outages & {"no-majority", "halted"}:
            return findings  # the cause of the cluster says why nothing finishes
        return await self._standstills.add_to(findings, queues, outcomes, detailed=detailed)

    async def _evaluate_chunk(
        self, queues: Sequence[QueueDiagnostics], count_deadline: float, *, detailed: bool
    ) -> list[Finding]:
        now_ms = self._node.replica.wall_ms()
        busy = [queue for queue in queues if queue.leased]
        started_before_ms = now_ms if detailed else now_ms - SLOW_MS_MIN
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

        def evaluate(chunk: Sequence[QueueDiagnostics]) -> list[Finding]:
            view = self._node.replica.stale()
            findings: list[Finding] = []
            for queue in chunk:
                names = view.names(queue.key)
                consumers = activity.get(queue.key, UNKNOWN_ACTIVITY)
                running = [item.lease for item in leases.get(queue.key, ())]
                facts = QueueFacts(
                    queue,
                    now_ms,
                    consumers,
                    leases.get(queue.key, ()),
                    usual_job_ms(self._history, [queue], running) if running else None,
                    pauses[queue.key].at_ms if queue.key in pauses else None,
                    reasons.get(queue.key, ()),
                    self._recent_minutes(queue, now_ms),
                    detailed,
                    view.largest_group(queue.key) if detailed else None,
                    partitioned_queue=identifiers.queue_name(names[-1]) if len(names) > 1 else None,
                    has_short_lease=bool(queue.failing and describe_late_acks(IncidentReads(view).shares(names[-1]))),
                    has_settled_lately=bool(consumers.workers) and _has_settled_lately(view, names[-1], now_ms),
                    dead_letter_of_stop=queue.stopped_groups and view.dead_letter_of(queue.stopped_groups.stop.failed),
                    has_strict_origin=_has_strict_origin(view, queue, reasons.get(queue.key, ())),
                )
                findings += self._apply_rules(facts)
            return findings

        findings = await self._scanner.map_in_steps(queues, evaluate, RECORDS_PER_STEP)
        findings += await self._scanner.map_in_steps([queue for queue in queues if queue.delayed], self._find_unfit, 1)
        return findings + await self._find_waits(queues, detailed=detailed)

    def _find_unfit(self, queues: Sequence[QueueDiagnostics]) -> list[Finding]:
        view = self._node.replica.stale()
        now_ms = self._node.replica.wall_ms()
        return [found for queue in queues if (found := unfit_rules.find(view, queue.key, now_ms))]

    async def _find_waits(self, queues: Sequence[QueueDiagnostics], *, detailed: bool) -> list[Finding]:
        def find(chunk: Sequence[QueueDiagnostics]) -> list[Finding]:
            view = self._node.replica.stale()
            now_ms = self._node.replica.wall_ms()
            existing = [queue for queue in chunk if view.settings(queue.key) is not None]  # the search takes steps
            return [found for queue in existing if (found := self._waits.find(view, queue, now_ms, detailed=detailed))]

        active = [queue for queue in queues if detailed or queue.leased or self._history.changed_recently(queue)]
        return await self._scanner.map_in_steps(list(filter(has_backlog, active)), find, 1)

    def _old_leases_by_queue(
        self, started_before_ms: int, queues: Sequence[QueueDiagnostics]
    ) -> list[tuple[str, list[LeaseFacts]]]:
        return [(queue.key, leases) for queue in queues if (leases := self._old_leases(queue, started_before_ms))]

    def _old_leases(self, queue: QueueDiagnostics, started_before_ms: int) -> list[LeaseFacts]:
        """Return the oldest leases of a queue, or nothing if no lease started by `started_before_ms`."""
        view = self._node.replica.stale()
        key = queue.key
        oldest = view.active_leases(key, 1)
        if not oldest or oldest[0].since_ms > started_before_ms:
            return []
        leases = view.active_leases(key, _LEASES_MAX)
        return [
            LeaseFacts(
                lease,
                view.ready_of_group(key, lease.group) if lease.group and queue.blocked else 0,
                self._progress_of(lease),
                pace,
                count_restarts(view, lease),
                is_cancelled(view, lease),
            )
            for lease, pace in zip(leases, self._lease_sampler.paces(leases), strict=True)
        ]

    def _progress_of(self, lease: ActiveLease) -> Progress | None:
        replica = self._node.replica
        job = replica.stale().job((lease.queue_number, lease.priority, lease.number))
        return self._progress.observe(lease, job.progress, replica.wall_ms()) if job and job.progress else None

    def _apply_rules(self, facts: QueueFacts) -> Sequence[Finding]:
        """Run the diagnostic rules on a queue, and return their findings.

        The findings for idle queues are cached, because evaluating 3,000 such queues would take 50 ms each time.
        """
        queue = facts.queue
        if queue.key.endswith(HOLDING_SUFFIX):  # a holding queue is meant to have no consumers
            return quarantine_rules.find_for_holding_queue(self._node.replica.stale(), queue.key)
        has_timed_pause = queue.pause is not None and queue.pause.until_ms is not None
        # Bypass the cache: in these cases, the findings and their texts depend on the current time.
        if facts.detailed or queue.leased or queue.failing is not None or has_timed_pause:
            return list(queue_rules.find(facts))
        cached, findings = self._idle_cache.get(queue.key, (None, ()))
        ttl_ms = _QUEUE_CACHE_LONG_MS if findings and not queue.delayed else _QUEUE_CACHE_MS
        is_recent = cached is not None and facts.now_ms - cached.now_ms < ttl_ms
        # A change of the queue itself removes its entry from the cache.
        if cached is None or not is_recent or facts != replace(cached, queue=queue, now_ms=facts.now_ms):
            findings = tuple(queue_rules.find(facts))
            self._idle_cache[queue.key] = facts, findings
        return findings

    def _recent_minutes(self, queue: QueueDiagnostics, now_ms: int) -> Sequence[MinuteStats]:
        """Return the queue's statistics for the last minutes.

        A queue without leases is included too, because its consumers may lease and ack at once.
        """
        cached, _ = self._idle_cache.get(queue.key, (None, ()))
        if cached is not None:  # the queue has not changed since it was cached
            return cached.minutes if now_ms - cached.now_ms < _QUEUE_CACHE_MS else ()
        if not self._history.changed_recently(queue):
            return ()
        values = self._history.queue_samples(queue, (GROWING_MINUTES + 2) * MINUTE_MS).values
        if not all(values["acked"][-GROWING_MINUTES - 1 : -1]):
            # The slow-consumer rule needs acks in every minute. Build no unused statistics, because garbage-collecting
            # them for 100,000 queues would be slow.
            return ()
        rows = zip(values["enqueued"][:-1], values["acked"][:-1], values["ready"][:-1], strict=True)
        return [
            MinuteStats(enqueued or 0, acked or 0, ready or 0)
            for enqueued, acked, ready in rows
            if enqueued is not None
        ]

    async def _scan_pages(self, find: Callable[[str | None], tuple[list[Finding], str | None]]) -> list[Finding]:
        """Call `find` for one page of records after another, yielding to the event loop between pages. Return all
        findings.

        find: takes a cursor, and returns the findings of the next page and the next cursor, or None after the last
        page.
        """
        findings, cursor = await self._scanner.step(partial(find, None))
        while cursor is not None:
            page, cursor = await self._scanner.step(partial(find, cursor))
            findings += page
        return findings

    async def _refresh_batches(self) -> None:
        started = monotonic()
        if started >= self._next_batch_scan_at:
            cancelled: list[BatchState] = []
            findings = await self._scan_pages(partial(self._batch_page, cancelled))
            self._batch_findings = findings + await self._find_remaining_parts(cancelled)
            self._next_batch_scan_at = monotonic() + _BATCH_SCAN_PAUSE_FACTOR * (monotonic() - started)

    def _schedule_page(self, cursor: str | None) -> tuple[list[Finding], str | None]:
        page, cursor = self._node.replica.stale().schedules(None, "", RECORDS_PER_STEP, cursor)
        return [cause for schedule in page if (cause := queue_rules.find_for_schedule(schedule)) is not None], cursor

    async def _find_remaining_parts(self, cancelled: list[BatchState]) -> list[Finding]:
        """Return a cause for each of these batches that has a part which its cancellation has not reached, or
        that waits for a dead earlier step.
        """
        findings = []
        scans = deque[tuple[BatchState, bytes | None]]((batch, None) for batch in cancelled)

        def read(batch: int, cursor: bytes | None) -> tuple[list[PendingPart], bytes | None]:
            return self._node.replica.stale().parts_to_cancel(batch, _PART_RECORDS_PER_STEP, cursor)

        for _ in range(_PART_STEPS_MAX):
            if not scans:
                break
            batch, cursor = scans.popleft()
            parts, cursor = await self._scanner.step(partial(read, batch.number, cursor))
            if parts:
                findings.append(batch_rules.cancelled_cause(batch))
            elif cursor is not None:
                scans.append((batch, cursor))
            elif batch.dead and self._node.replica.stale().dead_letter_queues_of_batch(batch.number):
                findings.append(batch_rules.waiting_cause(batch))  # a cancellation removes no earlier step
        return findings

    def _batch_page(self, cancelled: list[BatchState], cursor: str | None) -> tuple[list[Finding], str | None]:
        """Return the findings of a page of batches. Its cancelled batches are appended to `cancelled` instead."""
        view = self._node.replica.stale()
        now_ms = self._node.replica.wall_ms()
        page, cursor = view.batches(None, "", RECORDS_PER_STEP, cursor, unfinished=True)
        findings: list[Finding] = []
        for batch in page:
            if view.batch_cancelled_by(batch.key) is not None:
                cancelled.append(batch)
            else:
                dead_letter_queues = view.dead_letter_queues_of_batch(batch.number) if batch.dead else ()
                findings += batch_rules.find(batch, now_ms, has_dead_letters=bool(dead_letter_queues))
        return findings, cursor


def _has_strict_origin(view: View, queue: QueueDiagnostics, reasons: Sequence[ReasonCount]) -> bool:
    """The name of `QUEUE.dead` reveals an origin even before its reasons are counted."""
    if not queue.holds_dead_letters:
        return False

    namespace, name = identifiers.split_key(queue.key)
    origins = {name.removesuffix(".dead"), *(origin for reason in reasons for origin in reason.origins)}
    return any("strict_order" in view.options(f"{namespace}/{origin}") for origin in origins)


def _has_settled_lately(view: View, key: str, now_ms: int) -> bool:
    try:
        growth, _ = view.growth(key, MINUTE_MS, now_ms)
    except KeyError:  # the queue was deleted during the search
        return False
    return growth["acked"] + growth["released"] > 0
