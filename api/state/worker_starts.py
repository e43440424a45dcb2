"""The starts of workers that name their application's version, and the deployments that follow from these starts.

A *deployment* is a start whose version differs from that of the queue's previous start. So a rolling update is one
deployment, a rollback is another, and a restart is none.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

_VERSION_CHARACTERS_MAX: Final = 64
#: Maximum number of starts that are kept for a queue.
_STARTS_MAX: Final = 20
_HEADER: Final = re.compile(r"(?:started=([0-9]{1,13})(?:; *|$))?(?:version=(.*))?")


class WorkerStart(NamedTuple):
    at_ms: int
    version: str


def parse_header(text: str, now_ms: int) -> tuple[int | None, str | None]:
    """Return the start time and the version in an `Rq-Application` header. A missing or invalid part is None."""
    found = _HEADER.match(text)
    assert found is not None  # both parts are optional
    version = (found[2] or "")[:_VERSION_CHARACTERS_MAX]
    return min(int(found[1]), now_ms) if found[1] else None, version or None


def compact(starts: Iterable[WorkerStart]) -> list[WorkerStart]:
    """Return the latest starts in order. Of consecutive starts with one version, keep only the first and the last.

    The last shows a rollback if only another node has seen the version in between.
    """
    runs = [list(run) for _, run in groupby(sorted(set(starts)), attrgetter("version"))]
    return [start for run in runs for start in dict.fromkeys((run[0], run[-1]))][-_STARTS_MAX:]


def deployments(starts: Iterable[WorkerStart]) -> list[WorkerStart]:
    """Return the deployments among the starts of one queue's workers, the oldest first."""
    return [next(run) for _, run in groupby(sorted(starts), attrgetter("version"))]
