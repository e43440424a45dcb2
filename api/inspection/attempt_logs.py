"""Reads the logs and tracebacks of a message's attempts from the archive.

After an outage, every file has records of most messages. So a search reads only around the times of the attempts.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raftq.api.archive.job_logs import LOGS_OFF
from raftq.api.archive.reader import ArchiveReader
from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.inspection.jobs.job_reader import JobReader
from raftq.api.request.context import RequestContext
from raftq.queues.archive.queries import Query
from raftq.queues.archive.records import LOGS, TRACEBACKS, Logged
from raftq.queues.features.message_history import ATTEMPTS_MAX

#: A log is filed under the start of its attempt, plus the time that its request took. Most requests are quick, and
#: a worker gives one up after half a minute.
_USUAL_DELAY_MS: Final = 1000
_DELAY_MS_MAX: Final = 60_000
#: The number of incomplete pages after which a search gives up.
_PAGES_MAX: Final = 16

_DENIED: Final = "Logs and tracebacks need a token with the scopes admin and read."
_EXCLUDED: Final = "The archive keeps no bodies of {}, and so no logs and tracebacks."
_GAP: Final = "Logs and tracebacks may be missing: for the time of some attempts, the archive has none."
_TOO_LONG: Final = "Logs and tracebacks may be missing: the search took too long."
_BUSY: Final = "The node is too busy to search for logs and tracebacks."

_decode = msgspec.msgpack.Decoder(Logged).decode


class AttemptLog(ResponseStruct):
    """The log and the traceback of one attempt."""

    #: The queue that the message was in, and its id there.
    queue: str
    id: str
    #: The message's `deliveries` in that attempt.
    delivery: Count
    #: About when the attempt began. Without a log, when it failed.
    at_ms: Milliseconds
    log: str | None = None
    traceback: str | None = None


class Attempt(NamedTuple):
    """An attempt that has ended, as the message's history knows it."""

    queue: str
    id: str
    began_ms: int
    ended_ms: int
    may_have_traceback: bool


async def read_logs(ctx: RequestContext, attempts: Sequence[Attempt]) -> tuple[list[AttemptLog], str | None]:
    """Return the logs of these attempts, and why some may be missing. In both lists, the oldest comes first."""
    if not attempts:
        return [], None
    if ctx.shared.archive is None or not ctx.shared.archive.keeps_logs:
        return [], LOGS_OFF

    ids = list(dict.fromkeys(attempt.id for attempt in attempts))
    search = _Search(ctx)
    try:
        with ctx.shared.scanner.permit(ctx):
            for message_id in reversed(ids):
                await search.add([attempt for attempt in attempts if attempt.id == message_id])
    except Problem:  # too many scans run
        search.notes[_BUSY] = None

    logs = sorted(search.found.values(), key=lambda log: (ids.index(log.id), log.delivery))
    return logs[-ATTEMPTS_MAX:], " ".join(search.notes) or None


class _Search:
    def __init__(self, ctx: RequestContext) -> None:
        self._ctx = ctx
        self._pages_left = _PAGES_MAX
        #: By id and delivery.
        self.found: dict[tuple[str, int], AttemptLog] = {}
        self.notes: dict[str, None] = {}

    async def add(self, attempts: Sequence[Attempt]) -> None:
        """Search for attempts that have the same message id."""
        ctx = self._ctx
        assert ctx.shared.archive is not None
        view = ctx.node.replica.stale()
        first = attempts[0]
        position = identifiers.parse_message_id(first.id)
        key = None if position is None else view.key_of(position[0])
        if key is None:  # the queue was purged or deleted since
            self.notes[_GAP] = None
            return
        rights = JobReader(ctx)
        if not (rights.may("read", key) and rights.may("admin", key)):
            self.notes[_DENIED] = None
            return

        whole, _ = archived_name(view, key)
        if view.archive_mode(whole).mode != "on":
            self.notes[_EXCLUDED.format(identifiers.queue_name(whole))] = None
        reader = ArchiveReader(ctx.node, ctx.shared.archive, view, whole)
        await reader.load_coverage([LOGS])

        tracebacks = Query(whole, (TRACEBACKS,), message=position)
        ends = [(attempt.ended_ms, attempt.ended_ms) for attempt in attempts if attempt.may_have_traceback]
        await self._read(reader, tracebacks, ends, first)

        for delay_ms in (_USUAL_DELAY_MS, _DELAY_MS_MAX):
            times = [(attempt.began_ms - _USUAL_DELAY_MS, attempt.ended_ms + delay_ms) for attempt in attempts]
            await self._read(reader, replace(tracebacks, kinds=(LOGS,)), times, first)
            if sum(log.id == first.id and log.log is not None for log in self.found.values()) >= len(attempts):
                break

        if any(_may_be_missing(reader, attempt) for attempt in attempts):
            self.notes[_GAP] = None

    async def _read(
        self, reader: ArchiveReader, query: Query, times: Iterable[tuple[int, int]], attempt: Attempt
    ) -> None:
        """Add the query's records within these ranges of time. `attempt` has their queue and id."""
        for since_ms, until_ms in reversed(_merged(times)):
            page = replace(query, since_ms=since_ms, until_ms=until_ms)
            while self._pages_left and not self._ctx.disconnected:
                items, cursor = await reader.page(page)
                for item in items:
                    self._add_record(attempt, item.kind, _decode(item.record))
                if cursor is None:
                    break
                self._pages_left -= 1
                page = replace(page, high=cursor)
            else:
                self.notes[_TOO_LONG] = None

    def _add_record(self, attempt: Attempt, kind: int, record: Logged) -> None:
        empty = AttemptLog(attempt.queue, attempt.id, record.delivery, record.at_ms)
        log = self.found.setdefault((attempt.id, record.delivery), empty)
        log.at_ms = min(log.at_ms, record.at_ms)
        if kind == TRACEBACKS:
            log.traceback = record.text
        elif log.log is None:
            log.log = record.text


def _merged(times: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Join the ranges that overlap, and sort them."""
    merged: list[tuple[int, int]] = []
    for since_ms, until_ms in sorted(times):
        if merged and since_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], until_ms)
        else:
            merged.append((since_ms, until_ms))
    return merged


def _may_be_missing(reader: ArchiveReader, attempt: Attempt) -> bool:
    """Return whether the archive was erased since the attempt began, or has a gap where its records would be."""
    if attempt.began_ms <= reader.whole.after_ms:
        return True
    arrival_ms = attempt.ended_ms + _USUAL_DELAY_MS
    return any(gap.after_ms <= arrival_ms and attempt.ended_ms <= gap.last_ms for gap in reader.gaps([LOGS]))
