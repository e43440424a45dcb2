"""The diagnostic rule for a cluster that has too few voters to tolerate a failure."""

from collections.abc import Mapping
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_count, format_time, make_finding
from raftq.api.diagnosis.recovery_rules import replaced_by
from raftq.api.trackers.member_reports import MemberReport
from raftq.replication.replica import Status

#: A cluster that grows from one node to three has two voters for a moment.
_TWO_VOTERS_MS: Final = 30_000
#: The leader searches for causes twice a minute. In a longer gap than this, the voters may have changed unnoticed.
_GAP_MS_MAX: Final = 600_000
_LEARNER_HELP: Final = "`{learner}` votes once it has caught up. `raftq cluster` shows its progress."


class VoterWatch:
    """Measures how long this node has seen two voters, because a membership change stores no time."""

    def __init__(self) -> None:
        self._since_ms: int | None = None
        self._seen_ms = 0

    def find(self, status: Status, reports: Mapping[str, MemberReport], now_ms: int) -> list[Finding]:
        voters = sum(peer.voter for peer in status.peers)
        if voters != 2:
            self._since_ms = None
        elif self._since_ms is None or now_ms - self._seen_ms > _GAP_MS_MAX:
            self._since_ms = now_ms
        self._seen_ms = now_ms
        if voters not in (1, 2) or replaced_by(reports) is not None:
            return []
        recovered = ""
        if recoveries := max((report.recoveries for report in reports.values()), key=len):
            since_ms = recoveries[-1].at_ms
            recovered = f" was recovered at {format_time(since_ms, now_ms)}, and"
        elif self._since_ms is not None and now_ms - self._since_ms >= _TWO_VOTERS_MS:
            since_ms = self._since_ms
        else:
            return []
        learner = next((peer.id for peer in status.peers if peer.reachable and not (peer.voter or peer.standby)), None)
        finding = make_finding(
            "few-voters",
            None,
            since_ms,
            help_template=None if learner is None else _LEARNER_HELP,
            learner=learner,
            voters=format_count(voters, "voter", "voters"),
            recovered=recovered,
        )
        return [finding]
