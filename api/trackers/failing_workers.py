"""Tracks, for `raftq why`, the workers whose lease requests to this node name handlers that fail only there,
or locks that they keep for timed-out jobs.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

import msgspec

#: The peer request for `FailingWorkers.recent`.
PEER_CALL: Final = "failing-workers"
#: A report counts for this long after the last request that has carried it.
_LINGER_MS: Final = 60_000
#: Maximum number of reports over all queues, of characters in a header, and of items in it.
_REPORTS_MAX: Final = 200
_CHARACTERS_MAX: Final = 2048
_ITEMS_MAX: Final = 4
_DIGITS_MAX: Final = 13


class FailingHandler(NamedTuple):
    name: str
    #: Number of attempts that have failed in a row, and when the first and the last did, by the worker's clock.
    failures: int
    since_ms: int
    last_ms: int
    error: str


class LockReport(NamedTuple):
    """All fields but `locks` describe the oldest lock."""

    name: str
    locks: int
    since_ms: int
    error: str


class FailureReport(msgspec.Struct, gc=False):
    queue: str
    worker: str
    #: Wall time of the lease request, and its header `Rq-Failing`.
    at_ms: int
    header: str

    def handlers(self) -> Iterator[FailingHandler]:
        for name, (failures, since_ms, last_ms), error in self._items("failures", "since", "last"):
            yield FailingHandler(name, failures, min(since_ms, self.at_ms), min(last_ms, self.at_ms), error)

    def locks(self) -> LockReport | None:
        for name, (count, since_ms), error in self._items("locks", "since"):
            return LockReport(name, count, min(since_ms, self.at_ms), error)
        return None

    def _items(self, *names: str) -> Iterator[tuple[str, list[int], str]]:
        """Yield the handler, these numbers and the error of each item that has them."""
        for item in self.header.split(",")[:_ITEMS_MAX]:
            fields = dict(parse_qsl(item.strip()))
            numbers = [fields.get(name, "") for name in names]
            if "handler" in fields and all(text.isdecimal() and len(text) <= _DIGITS_MAX for text in numbers):
                yield fields["handler"], list(map(int, numbers)), fields.get("error", "")


class FailingWorkers:
    def __init__(self) -> None:
        #: (queue key, worker) -> its report. The latest is last.
        self.reports: dict[tuple[str, str], FailureReport] = {}

    def record(self, queue: str, worker: str, wall_ms: int, header: str) -> None:
        """Record a lease request. One without the header withdraws the worker's report."""
        self.reports.pop((queue, worker), None)
        if header and header.isascii():
            self.reports[queue, worker] = FailureReport(queue, worker, wall_ms, header[:_CHARACTERS_MAX])
        if len(self.reports) > _REPORTS_MAX:
            del self.reports[next(iter(self.reports))]

    def recent(self, now_ms: int) -> list[FailureReport]:
        self.reports = {key: report for key, report in self.reports.items() if now_ms - report.at_ms < _LINGER_MS}
        return list(self.reports.values())
