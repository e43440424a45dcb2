"""Gathers the facts on how jobs end, and runs the rules for failures and discards on them."""

from collections.abc import Mapping, Sequence
from functools import partial

from raftq.api.diagnosis import (
    discard_rules,
    failure_rules,
    incident_rules,
)
from raftq.api.diagnosis.applications import Application, query_applications
from raftq.api.diagnosis.cause_types import Finding
from raftq.api.diagnosis.failure_rules import FailureFacts
from raftq.api.diagnosis.incident_rules import IncidentFacts
from raftq.api.diagnosis.peer_discards import query_discards
from raftq.api.diagnosis.worker_reports import AllReports, query_worker_reports
from raftq.api.interfaces import Node
from raftq.api.state.incremental_scans import Scanner
from raftq.api.trackers.consumer_records import ConsumerTracker
from raftq.queues.views.celery_queues import is_consumer_register
from raftq.queues.views.trackers.failure_streaks import FailureReads
from raftq.queues.views.trackers.incidents import IncidentReads

#: Number of queues whose runs of consecutive failed jobs are examined before yielding to the event loop. The number is
#: small because each queue may have such a run for each of 200 workers.
_STREAKS_PER_STEP = 10


class OutcomeFinder:
    def __init__(self, node: Node, scanner: Scanner, consumers: ConsumerTracker) -> None:
        self._node = node
        self._scanner = scanner
        self._consumers = consumers

    async def find_all(self) -> list[Finding]:
        return await self._find_discards(None, detailed=False) + await self._find_failures(None)

    async def find_for_queues(self, keys: Sequence[str]) -> list[Finding]:
        return await self._find_discards(keys, detailed=True) + await self._find_failures(keys)

    async def _find_discards(self, keys: Sequence[str] | None, *, detailed: bool) -> list[Finding]:
        replica = self._node.replica
        records = await query_discards(self._node, keys)
        return await self._scanner.map_in_steps(
            list(records.items()),
            lambda chunk: list(discard_rules.find(replica.stale(), replica.wall_ms(), chunk, detailed=detailed)),
        )

    async def _find_failures(self, keys: Sequence[str] | None) -> list[Finding]:
        """Return the causes about how jobs end. These also apply to queues that are empty, because every message has
        become a dead letter. A partitioned queue is judged as a whole. None stands for all queues.
        """
        reports = await query_worker_reports(self._node, self._consumers.failing)
        if keys is None:
            keys = list(dict.fromkeys([*self._suspect_queues(), *reports.failing, *reports.locks]))
        keys = [key for key in keys if not is_consumer_register(key)]
        findings = await self._scanner.map_in_steps(keys, partial(self._judge_jobs, reports, {}), _STREAKS_PER_STEP)
        if not findings:
            return []
        # Only now query the other nodes for handlers and versions, and describe the affected queues again.
        keys = list(dict.fromkeys(finding.key for finding in findings if finding.key))
        applications = await query_applications(self._node, self._consumers, keys)
        judge = partial(self._judge_jobs, reports, applications)
        return await self._scanner.map_in_steps(keys, judge, _STREAKS_PER_STEP)

    def _judge_jobs(
        self, all_reports: AllReports, applications: Mapping[str, Application], keys: Sequence[str]
    ) -> list[Finding]:
        view = FailureReads(self._node.replica.stale())
        now_ms = self._node.replica.wall_ms()
        incidents = IncidentReads(view)
        findings: list[Finding] = []
        for key in keys:
            application = applications.get(key, Application())
            reports = failure_rules.credible_reports(all_reports.failing.get(key, {}), incidents.shares(key))
            outages: list[Finding] = []
            if (streaks := view.failure_streaks().get(key)) is not None:
                reason = partial(view.failure_reason, key)
                handlers = incidents.failed_handlers(key)
                late = incident_rules.describe_late_acks(incidents.shares(key))
                facts = FailureFacts(streaks, now_ms, view.waiting_count(key), reason, application, handlers, late)
                outages = failure_rules.find(facts, reports)
            findings += failure_rules.add_reports(key, outages, reports, now_ms)
            # A worker that has stopped cannot withdraw its report.
            if key in all_reports.locks and self._has_leases(key):
                findings += failure_rules.find_kept_locks(key, all_reports.locks[key], now_ms)
            findings += incident_rules.find(incidents, IncidentFacts(key, now_ms, application, outages, reports))
        return findings

    def _has_leases(self, key: str) -> bool:
        info = self._node.replica.stale().queue(key)
        return info is not None and info.leased > 0

    def _suspect_queues(self) -> list[str]:
        view = self._node.replica.stale()
        return [*FailureReads(view).failure_streaks(), *IncidentReads(view).suspect_queues()]
