"""The diagnostic rule for a standstill: messages are ready, and no job has finished for much longer than usual.

The rule measures the queue and not its leases, so a redelivery does not reset it. A job finishes with an ack or a
rejection. A partitioned queue is judged as a whole, because its partitions share their workers.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from raftq.api.diagnosis import past_work
from raftq.api.diagnosis.cause_types import RESTARTED_JOB_HELP, Finding, format_duration, format_time, make_finding
from raftq.api.diagnosis.consumer_activity import QUEUES_PER_REQUEST, ConsumerActivity, query_consumer_activity
from raftq.api.diagnosis.muting import muted_types
from raftq.api.diagnosis.queue_rules import FAILURES_MIN, format_waiting, paused_count
from raftq.api.diagnosis.wait_rules import has_backlog
from raftq.api.diagnosis.worker_rules import LeaseFacts
from raftq.api.history.stats_history import MINUTE_MS, StatsHistory
from raftq.api.http import identifiers
from raftq.api.interfaces import Node
from raftq.api.state.incremental_scans import Scanner
from raftq.api.trackers.consumer_records import ConsumerTracker
from raftq.queues.features.quarantine.quarantines import HOLDING_SUFFIX
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.view import View

#: A standstill is reported after this time, and after `_USUAL_FACTOR` times the usual duration of a job.
_STILL_MS_MIN: Final = 300_000
_USUAL_FACTOR: Final = 3
#: A job that was restarted more often is not excused by its progress, because it may begin from zero each time.
_RESTARTS_MAX: Final = 1
_HANGS: Final = frozenset({"long-lease", "blocked-group", "silent-worker"})
_FAILURES: Final = frozenset({"failing-queue", "failing-group", "crash-loop", "release-loop"})
#: These causes say why nothing finishes, and so take the place of the standstill.
_SPECIFIC: Final = _HANGS | _FAILURES | {"no-consumer", "adoption"}
#: These causes assume that jobs finish, and advise more workers.
_SUPERSEDED: Final = frozenset({"long-wait", "slow-consumers", "starved-priority"})
_RUNNING_HELP: Final = (
    "`raftq jobs running --queue {queue}` shows the jobs and their workers. Check the logs of these workers. If jobs "
    "of this length are normal, let them report their progress, or run `raftq why {queue} --mute long-lease`."
)
_IDLE_HELP: Final = (
    "No job is running now. `raftq queues consumers {queue}` lists the workers: check that they run, and read their "
    "logs. `raftq jobs retrying --queue {queue}` lists the jobs that have failed."
)


class _Standstill(msgspec.Struct, gc=False):
    """A period in which a queue has had ready messages, and no job has finished."""

    #: The internal number of the queue or of its first partition, which a purge changes.
    queue_number: int
    #: The queue's total of finished jobs.
    finished: int
    since_ms: int
    #: When the messages were last meant to wait, as in a pause.
    excused_until_ms: int = 0
    #: True until the history was searched for an earlier start, as after a leader change.
    may_be_older: bool = True
    #: Whether a job was seen running. It matters only if `no-consumer` is muted.
    had_job: bool = False
    #: The usual duration of a job. None until it is needed.
    usual_ms: int | None = None
    #: Whether the queue was reported in the list of all queues, and to a client that queried this queue.
    was_listed: bool = False
    was_shown: bool = False

    def was_reported(self, *, detailed: bool) -> bool:
        return self.was_listed or (detailed and self.was_shown)

    def mark_reported(self, *, detailed: bool) -> None:
        self.was_shown = True
        self.was_listed |= not detailed


class _Suspect(NamedTuple):
    key: str
    standstill: _Standstill
    waiting: int
    oldest_ms: int


class StandstillWatch:
    def __init__(
        self,
        node: Node,
        scanner: Scanner,
        consumers: ConsumerTracker,
        history: StatsHistory,
        read_leases: Callable[[QueueDiagnostics, int], list[LeaseFacts]],
    ) -> None:
        self._node = node
        self._scanner = scanner
        self._consumers = consumers
        self._history = history
        self._read_leases = read_leases
        self._standstills: dict[str, _Standstill] = {}

    async def add_to(
        self, findings: list[Finding], queues: Sequence[QueueDiagnostics], others: Sequence[Finding], *, detailed: bool
    ) -> list[Finding]:
        """Return `findings` with the standstills that neither `findings` nor `others` explain.

        Unless `detailed` is set, `queues` must be all queues that have messages.
        """
        ready = await self._ready_partitions(queues)
        if not detailed:
            self._standstills = {key: found for key, found in self._standstills.items() if key in ready}
        explained = await self._explained([*findings, *others])

        def observe(keys: Sequence[str]) -> list[_Suspect]:
            found = (self._observe(key, ready[key], explained.get(key), detailed=detailed) for key in keys)
            return list(filter(None, found))

        def judge(activity: dict[str, ConsumerActivity], chunk: Sequence[_Suspect]) -> list[Finding]:
            return list(filter(None, (self._judge(item, activity[item.key], detailed=detailed) for item in chunk)))

        suspects = await self._scanner.map_in_steps(list(ready), observe)
        added: list[Finding] = []
        for start in range(0, len(suspects), QUEUES_PER_REQUEST):
            chunk = suspects[start : start + QUEUES_PER_REQUEST]
            activity = await query_consumer_activity(self._node, self._consumers, [item.key for item in chunk])
            added += await self._scanner.map_in_steps(chunk, partial(judge, activity), 1)
        still = {queue.key for finding in added for queue in ready[finding.key or ""]}
        return [found for found in findings if found.key not in still or found.cause.type not in _SUPERSEDED] + added

    async def _ready_partitions(self, queues: Sequence[QueueDiagnostics]) -> dict[str, list[QueueDiagnostics]]:
        """Group the queues that have ready messages by the key of their whole queue."""
        ready: dict[str, list[QueueDiagnostics]] = {}

        def group(chunk: Sequence[QueueDiagnostics]) -> Sequence[None]:
            view = self._node.replica.stale()
            for queue in chunk:
                if queue.ready:
                    ready.setdefault(view.names(queue.key)[-1], []).append(queue)
            return ()

        await self._scanner.map_in_steps(queues, group)
        return ready

    async def _explained(self, findings: Sequence[Finding]) -> dict[str, str]:
        """Map each queue's key to the type of a specific cause. A hanging job takes precedence over other causes."""
        explained: dict[str, str] = {}

        def collect(chunk: Sequence[Finding]) -> Sequence[None]:
            view = self._node.replica.stale()
            for finding in chunk:
                if finding.key and finding.cause.type in _SPECIFIC:
                    key = view.names(finding.key)[-1]
                    if explained.get(key) not in _HANGS:
                        explained[key] = finding.cause.type
            return ()

        await self._scanner.map_in_steps(findings, collect)
        return explained

    def _observe(
        self, key: str, ready: Sequence[QueueDiagnostics], specific_type: str | None, *, detailed: bool
    ) -> _Suspect | None:
        """Update the queue's record, and return the queue if it needs the more expensive checks."""
        if specific_type == "no-consumer":  # there may be very many such queues, and the history has their start
            return None
        view = self._node.replica.stale()
        now_ms = self._node.replica.wall_ms()
        try:
            totals = view.counter_values(key)
        except KeyError:  # the queue was deleted during the search
            return None
        finished = totals["acked"] + totals["rejected"]
        queue_number = view.number_of(f"{key}.0" if view.partitions(key) else key)
        standstill = self._standstills.get(key)
        if standstill is None or (standstill.queue_number, standstill.finished) != (queue_number, finished):
            standstill = self._standstills[key] = _Standstill(queue_number, finished, now_ms)
        backlogs = [queue for queue in ready if has_backlog(queue) and queue.rate is None]
        if not backlogs or key.endswith(HOLDING_SUFFIX):
            standstill.excused_until_ms = now_ms
            return None
        if specific_type in _HANGS:
            standstill.mark_reported(detailed=detailed)
        if specific_type is not None:
            return None
        if standstill.may_be_older:
            latest, _ = view.growth(key, MINUTE_MS, now_ms)  # the history lacks the current minute
            standstill.may_be_older = not (latest["acked"] or latest["rejected"])
        oldest_ms = min(queue.oldest_ready_ms or now_ms for queue in backlogs)
        since_ms = min(standstill.since_ms, oldest_ms) if standstill.may_be_older else standstill.since_ms
        if now_ms - since_ms < _STILL_MS_MIN and not standstill.was_reported(detailed=detailed):
            return None
        return _Suspect(key, standstill, sum(queue.ready - paused_count(queue) for queue in backlogs), oldest_ms)

    def _judge(self, suspect: _Suspect, consumers: ConsumerActivity, *, detailed: bool) -> Finding | None:
        view = self._node.replica.stale()
        now_ms = self._node.replica.wall_ms()
        standstill = suspect.standstill
        partitions = _partitions(view, suspect.key)
        muted = muted_types(view, suspect.key)
        if not partitions or not _HANGS.isdisjoint(muted):
            return None
        if standstill.may_be_older:
            standstill.may_be_older = False
            standstill.since_ms = min(standstill.since_ms, past_work.still_since_ms(self._history, partitions, now_ms))
        leases = [item for queue in partitions if queue.leased for item in self._read_leases(queue, now_ms)]
        if "no-consumer" in muted:  # messages may wait for a worker, but not behind a job that hangs
            if leases and not standstill.had_job:
                working_since_ms = min(item.lease.since_ms for item in leases)
                standstill.excused_until_ms = max(standstill.excused_until_ms, working_since_ms)
            standstill.had_job = standstill.had_job or bool(leases)
            if not leases:
                return None
        was_reported = standstill.was_reported(detailed=detailed)
        if any(_makes_progress(item, now_ms, needs_proof=was_reported) for item in leases):
            return None
        if not was_reported:
            if not leases and _awaits_periodic_worker(consumers, suspect.oldest_ms, now_ms):
                standstill.excused_until_ms = now_ms
            still_ms = now_ms - max(standstill.since_ms, standstill.excused_until_ms)
            if standstill.usual_ms is None:
                running = [item.lease for item in leases]
                standstill.usual_ms = past_work.usual_job_ms(self._history, partitions, running) or 0
            handlers_ms = [item.handler.usual_ms or 0 for item in leases if item.handler]
            standstill.usual_ms = max([standstill.usual_ms, *handlers_ms])
            if still_ms < max(_STILL_MS_MIN, _USUAL_FACTOR * standstill.usual_ms):
                return None
            standstill.mark_reported(detailed=False)
        return _standstill_cause(suspect, leases, now_ms, is_running=any(queue.leased for queue in partitions))


def _partitions(view: View, key: str) -> list[QueueDiagnostics]:
    keys = [f"{key}.{offset}" for offset in range(view.partitions(key) or 0)] or [key]
    return [queue for name in keys if (queue := view.diagnostics(name, FAILURES_MIN)) is not None]


def _makes_progress(item: LeaseFacts, now_ms: int, *, needs_proof: bool) -> bool:
    """Without `needs_proof`, a progress of unknown age counts as new."""
    if item.progress is None or item.restarts > _RESTARTS_MAX:
        return False
    has_changed = item.progress.changed_after_ms is not None
    return now_ms - item.progress.first_seen_ms < _STILL_MS_MIN and (has_changed or not needs_proof)


def _awaits_periodic_worker(consumers: ConsumerActivity, oldest_ms: int, now_ms: int) -> bool:
    last_request_ms = consumers.last_request_ms or 0
    is_absent = now_ms - last_request_ms >= MINUTE_MS
    return is_absent and now_ms - max(oldest_ms, last_request_ms) < 2 * consumers.usual_wait_ms


def _standstill_cause(suspect: _Suspect, leases: Sequence[LeaseFacts], now_ms: int, *, is_running: bool) -> Finding:
    help_template = _RUNNING_HELP if is_running else _IDLE_HELP
    message = next((item.message_id for item in leases if item.restarts), None)
    if message is not None:
        help_template = RESTARTED_JOB_HELP
    since_ms = suspect.standstill.since_ms
    return make_finding(
        "long-wait",
        suspect.key,
        since_ms,
        help_template=help_template,
        queue=identifiers.queue_name(suspect.key),
        message=message,
        waiting=suspect.waiting,
        wait=format_waiting(suspect.waiting),
        age=format_duration(now_ms - suspect.oldest_ms),
        estimate=f"No job has finished at least since {format_time(since_ms, now_ms)}",
        ahead="",
    )
