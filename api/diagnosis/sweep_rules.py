"""The diagnostic rule for erasure: report a sweep that does not end."""

from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_duration, make_finding

_OVERDUE_MS: Final = 3_600_000
#: The leader searches for causes twice a minute. After a longer gap than this, it may be seeing another sweep.
_GAP_MS_MAX: Final = 600_000


class SweepWatch:
    """Measures how long this node has seen a sweep, whose start is not in the tables."""

    def __init__(self) -> None:
        self._since_ms: int | None = None
        self._seen_ms = 0

    def find(self, now_ms: int, *, is_sweeping: bool) -> list[Finding]:
        if not is_sweeping:
            self._since_ms = None
            return []
        if self._since_ms is None or now_ms - self._seen_ms > _GAP_MS_MAX:
            self._since_ms = now_ms
        self._seen_ms = now_ms
        if now_ms - self._since_ms < _OVERDUE_MS:
            return []
        return [make_finding("overdue-sweep", None, self._since_ms, length=format_duration(now_ms - self._since_ms))]
