"""The starts of workers that name their application's version, and the deployments that follow from these starts.

A *deployment* is a start whose version differs from that of the queue's previous start. So a rolling update is one
deployment, a rollback is another, and a restart is none.
"""

import re
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import unquote

#: Maximum length of a version, and of a handler's name.
_CHARACTERS_MAX: Final = 64
#: Maximum number of starts that are kept for a queue.
_STARTS_MAX: Final = 20
_HEADER: Final = re.compile(r"(?:handler=([^;]*)(?:; *|$))?(?:started=([0-9]{1,13})(?:; *|$))?(?:version=(.*))?")


class WorkerStart(NamedTuple):
    at_ms: int
    version: str


class Application(NamedTuple):
    """The values of an `Rq-Application` header. A missing or invalid part is None."""

    handler: str | None
    started_at_ms: int | None
    version: str | None


def parse_header(text: str, now_ms: int) -> Application:
    found = _HEADER.match(text)
    assert found is not None  # both parts are optional
    handler, started, version = found.groups("")
    return Application(
        unquote(handler)[:_CHARACTERS_MAX] or None,
        min(int(started), now_ms) if started else None,
        version[:_CHARACTERS_MAX] or None,
    )


def compact(starts: Iterable[WorkerStart]) -> list[WorkerStart]:
    """Return the latest starts in order. Of consecutive starts with one version, keep only the first and the last.

    The last shows a rollback if only another node has seen the version in between.
    """
    runs = [list(run) for _, run in groupby(sorted(set(starts)), attrgetter("version"))]
    return [start for run in runs for start in dict.fromkeys((run[0], run[-1]))][-_STARTS_MAX:]


def deployments(starts: Iterable[WorkerStart]) -> list[WorkerStart]:
    """Return the deployments among the starts of one queue's workers, the oldest first."""
    return [next(run) for _, run in groupby(sorted(starts), attrgetter("version"))]
