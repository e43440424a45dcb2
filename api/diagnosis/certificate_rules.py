"""The diagnostic rule for certificates: report each member whose chain of certificates expires soon."""

from collections.abc import Iterator, Mapping
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_duration, format_time, make_finding
from raftq.api.trackers.member_reports import MemberReport

WARNING_MS: Final = 30 * 86_400_000


def find(reports: Mapping[str, MemberReport], now_ms: int) -> Iterator[Finding]:
    for node, report in sorted(reports.items()):
        if report.certificate is None or (left_ms := report.certificate.expires_ms - now_ms) > WARNING_MS:
            continue
        expires_ms = report.certificate.expires_ms
        what = report.certificate.description
        when = format_time(expires_ms, now_ms)
        if left_ms > 0:
            state = f"expires in {format_duration(left_ms)}, at {when}"
            yield make_finding("certificate", None, None, node=node, certificate=what, state=state)
        else:
            state = f"has expired, at {when}. Only the connections that are already open still work"
            yield make_finding("certificate", None, expires_ms, level="stuck", node=node, certificate=what, state=state)
