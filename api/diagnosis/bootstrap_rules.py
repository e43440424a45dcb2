"""The diagnostic rule for a member that would create its cluster a second time on an empty data folder."""

from collections.abc import Iterator, Mapping

from raftq.api.diagnosis.cause_types import Finding, make_finding
from raftq.api.trackers.member_reports import MemberReport
from raftq.replication.replica import Status


def find(status: Status, reports: Mapping[str, MemberReport]) -> Iterator[Finding]:
    if len(status.peers) > 1:
        for node in sorted(node for node, report in reports.items() if report.bootstraps_alone):
            yield make_finding("unguarded-bootstrap", None, None, node=node)
