"""Caches a summary of why work is stuck for Prometheus metrics: the type, level and queue of each cause.

All scrapes within a few seconds get the same summary. A scrape does not wait for a slow search, which continues in the
background.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

from raftq.api.diagnosis.cause_types import CauseType, EarlyFinding, Finding, Level
from raftq.replication.replica import ReplicaError

#: How long a summary is reused before it is refreshed.
_CACHE_SECONDS = 10.0
#: If refreshes keep failing, a summary older than this is no longer reported.
_AGE_SECONDS_MAX = 120.0


class CauseLabels(NamedTuple):
    """The Prometheus labels of one cause of stuck work. Unlike `Cause`, they include no texts or details."""

    #: Key of the queue. None for causes that are not about a queue.
    queue: str | None
    type: CauseType
    level: Level


def to_labels(findings: Iterable[Finding]) -> list[CauseLabels]:
    return [
        CauseLabels(None if finding.cause.queue is None else finding.key, finding.cause.type, level)
        for finding in findings
        if (level := finding.metric_level if isinstance(finding, EarlyFinding) else finding.cause.level) is not None
    ]


class CauseSummary:
    def __init__(self) -> None:
        self._labels: list[CauseLabels] = []
        self._refreshed_at = float("-inf")
        self._refresh_task: asyncio.Task[None] | None = None

    async def get(
        self, find: Callable[[], Awaitable[list[CauseLabels]]], wait_seconds: float
    ) -> list[CauseLabels] | None:
        """Refresh the summary with `find` if it is stale, waiting at most `wait_seconds`.

        Return None if there is no recent summary.
        """
        if self._refresh_task is None and monotonic() - self._refreshed_at >= _CACHE_SECONDS:
            self._refresh_task = asyncio.create_task(self._refresh(find))
        if self._refresh_task is not None:
            await asyncio.wait([self._refresh_task], timeout=wait_seconds)
        return self._labels if monotonic() - self._refreshed_at < _AGE_SECONDS_MAX else None

    async def close(self) -> None:
        if self._refresh_task is not None:
            self._refresh_task.cancel()
            await asyncio.gather(self._refresh_task, return_exceptions=True)

    async def _refresh(self, find: Callable[[], Awaitable[list[CauseLabels]]]) -> None:
        try:
            with suppress(ReplicaError):  # for example while a snapshot replaces the tables
                self._labels = await find()
                self._refreshed_at = monotonic()
        finally:
            self._refresh_task = None
