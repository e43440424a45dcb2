"""The diagnostic rule for tokens: report each token that is in use, and expires soon."""

from collections.abc import Iterator, Mapping

from raftq.api.diagnosis.cause_types import Finding, format_duration, format_time, make_finding
from raftq.api.trackers.member_reports import MemberReport
from raftq.queues.views.view import View


def find(view: View, reports: Mapping[str, MemberReport], now_ms: int) -> Iterator[Finding]:
    """The text has no token's name, because clients of all namespaces see it."""
    for token_id in sorted({token_id for report in reports.values() for token_id in report.expiring_tokens}):
        if (token := view.token(token_id)) is None or token.expires_ms is None:
            continue
        when = format_time(token.expires_ms, now_ms)
        if token.expires_ms > now_ms:
            state = f"expires in {format_duration(token.expires_ms - now_ms)}, at {when}"
            yield make_finding("expiring-token", None, None, token=token_id, state=state)
        else:
            state = f"has expired, at {when}"
            yield make_finding("expiring-token", None, token.expires_ms, level="stuck", token=token_id, state=state)
