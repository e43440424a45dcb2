"""Records why work was stuck during the last days, and for how long, so that operators can see what went wrong last
night.

Every node polls the leader for the current causes twice a minute, and saves them in its own file. So each node has the
whole history, whichever node was the leader. Invariants: memory does not grow with the number of queues, and a cause
that keeps recurring is one row.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from raftq.api.diagnosis.cause_types import Cause, Finding
from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Action
from raftq.api.interfaces import Node
from raftq.api.trackers.monitoring_file import MonitoringFile
from raftq.queues.views.view import View
from raftq.replication.replica import ReplicaError

#: Maximum number of entries in the history of causes (reasons why work was stuck).
CAUSES_MAX: Final = 1_000
#: Maximum number of causes of stuck work of one type, such as `no-consumer`, that get their own entry in the history.
#: One more entry summarises the rest.
ROWS_PER_TYPE_MAX: Final = 10
#: If a cause of stuck work recurs within this time after it ended, its earlier history entry is continued, instead of
#: adding a new one.
_RECURRENCE_MS: Final = 600_000
#: A cause that disappears for less than this time, for example during a node's restart, is not counted as a new
#: occurrence.
_GAP_MS: Final = 90_000
_POLL_INTERVAL_MS: Final = 30_000
#: Minimum pause between two polls, as a multiple of the last poll's duration.
_PAUSE_FACTOR: Final = 50
#: The file is saved at least this often, even if no cause began or ended.
_SAVE_INTERVAL_MS: Final = 300_000
ERASED_TEXT: Final = "`raftq archive forget` has erased this text."

SubjectKind = Literal["queue", "topic", "schedule", "batch", "node"]
_SUBJECT_KINDS: Final[tuple[SubjectKind, ...]] = ("queue", "topic", "schedule", "batch", "node")


class PastCause(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One entry of the history: a reason why work was stuck (a cause), with the period in which it applied.

    Nodes store these entries and send them to each other, so later versions may add fields.
    """

    type: str
    stuck: bool
    kind: str
    namespace: str | None
    name: str
    text: str
    since_ms: int
    #: When the cause was last observed.
    until_ms: int
    is_over: bool = False
    #: How often the cause has occurred. Occurrences in quick succession share this one history entry.
    times: int = 1
    #: Number of other causes of the same type, such as in other queues, that this history entry also stands for.
    others: int = 0

    @property
    def identity(self) -> tuple[object, ...]:
        """Return the key that identifies this cause from one poll to the next."""
        return (self.type, True) if self.others else (self.type, self.kind, self.namespace, self.name)


def to_past_cause(finding: Finding, now_ms: int) -> PastCause | None:
    """Convert a current diagnostic finding to an entry of the history.

    Return None for a pause made by an operator, because the log of operator actions already records it.
    """
    cause = finding.cause
    if cause.type == "paused" or (cause.type in ("timed-pause", "paused-group") and cause.worker is None):
        return None
    kind, name = _subject(cause)
    return PastCause(
        type=cause.type,
        stuck=cause.level == "stuck",
        kind=kind,
        namespace=None if finding.key is None else identifiers.split_key(finding.key)[0],
        name=name,
        text=cause.text,
        since_ms=cause.since_ms or now_ms,
        until_ms=now_ms,
    )


def _subject(cause: Cause) -> tuple[SubjectKind, str]:
    for kind in _SUBJECT_KINDS:
        if (name := getattr(cause, kind)) is not None:
            return kind, name
    return "node", "all"  # the finding concerns the whole cluster or a namespace


def condense(causes: Iterable[PastCause]) -> list[PastCause]:
    """Shorten a list of history entries: keep the oldest of each type, and merge the rest into one summary entry.

    The input may already contain summary entries (those with `others`).
    """
    by_type: dict[str, list[PastCause]] = {}
    for cause in sorted(causes, key=lambda cause: (cause.others > 0, cause.since_ms, cause.name)):
        by_type.setdefault(cause.type, []).append(cause)
    rows = []
    for same_type in by_type.values():
        rows += same_type[:ROWS_PER_TYPE_MAX]
        if rest := same_type[ROWS_PER_TYPE_MAX:]:
            rows.append(
                replace(
                    rest[0],
                    others=len(rest) - 1 + sum(cause.others for cause in rest),
                    until_ms=max(cause.until_ms for cause in rest),
                    is_over=all(cause.is_over for cause in rest),
                )
            )
    return rows


def _is_forgotten(view: View, cause: PastCause) -> bool:
    key = f"{cause.namespace}/{cause.name}"
    parent, _, number = key.rpartition(".")
    may_be_deleted_partition = number.isdecimal() and view.settings(key) is None
    records = map(view.forgotten, [key, parent] if may_be_deleted_partition else view.names(key))
    # The first poll after an erasure may still get a cached text.
    return any(record.index and cause.until_ms <= record.wall_ms + _POLL_INTERVAL_MS for record in records)


class SavedCauses(msgspec.Struct):
    causes: list[PastCause]


class CauseHistory:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._file = None if node.folder is None else MonitoringFile(node.folder / "causes.msgpack", SavedCauses)
        saved = None if self._file is None else self._file.read()
        #: `PastCause.identity` (type of problem and affected resource) -> the most recent history entry with it.
        self._latest: dict[tuple[object, ...], PastCause] = {}
        self._causes: list[PastCause] = []
        for cause in [] if saved is None else saved.causes:
            self._add(cause)
        self._saved_ms = 0
        self._task: asyncio.Task[None] | None = None

    def start(self, find: Callable[[], Awaitable[list[PastCause]]]) -> None:
        """Start polling for the current causes of stuck work in the background.

        find: returns the current causes, already shortened by `condense`. It may raise ReplicaError.
        """
        self._task = asyncio.create_task(self._poll(find))

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            await self._save()

    async def _poll(self, find: Callable[[], Awaitable[list[PastCause]]]) -> None:
        elapsed = 0.0
        while True:
            # All nodes poll at the same wall time, so that one search on the leader serves them all.
            next_ms = _POLL_INTERVAL_MS - self._node.replica.wall_ms() % _POLL_INTERVAL_MS
            await asyncio.sleep(max(next_ms / 1000, _PAUSE_FACTOR * elapsed))
            started = monotonic()
            with suppress(ReplicaError):  # for example while a snapshot replaces the tables
                await self.update(await find())
            elapsed = monotonic() - started

    async def update(self, causes: Iterable[PastCause]) -> None:
        """Record the current causes, and save the file if that is due. Raises ReplicaError."""
        has_changed = self.record(causes)
        self._erase_texts()
        if has_changed or self._node.replica.wall_ms() - self._saved_ms >= _SAVE_INTERVAL_MS:
            await self._save()

    def _erase_texts(self) -> None:
        """Erase the texts from before a queue's `raftq archive forget`. They quote errors, group keys and signal names.

        Raises ReplicaError while a snapshot replaces the tables.
        """
        view = self._node.replica.stale()
        for cause in self._causes:
            if cause.kind == "queue" and cause.text != ERASED_TEXT and _is_forgotten(view, cause):
                cause.text = ERASED_TEXT
                self._saved_ms = 0

    def record(self, causes: Iterable[PastCause]) -> bool:
        """Update the history with the current causes. Return whether any cause began or ended."""
        changed = False
        active = set()
        for cause in causes:
            active.add(cause.identity)
            previous = self._latest.get(cause.identity)
            if previous is None or (previous.is_over and cause.until_ms - previous.until_ms > _RECURRENCE_MS):
                self._add(cause)
                changed = True
                continue
            if previous.is_over:
                previous.is_over = False
                previous.times += cause.until_ms - previous.until_ms > _GAP_MS
                changed = True
            previous.text = cause.text
            previous.until_ms = cause.until_ms
            previous.stuck = previous.stuck or cause.stuck
            # The text of a summary may now be about another queue.
            previous.kind = cause.kind
            previous.namespace = cause.namespace
            previous.name = cause.name
            previous.others = max(previous.others, cause.others)
        for identity, cause in self._latest.items():
            if not cause.is_over and identity not in active:
                cause.is_over = changed = True
        return changed

    def _add(self, cause: PastCause) -> None:
        self._causes.append(cause)
        self._latest[cause.identity] = cause
        if len(self._causes) > CAUSES_MAX:
            self._evict()

    def _evict(self) -> None:
        """Evict the oldest history entry of the most frequent type.

        This way, a problem that affects many queues does not push a rare one, such as a full disk, out of the history.
        """
        [(most_frequent, _)] = Counter(cause.type for cause in self._causes).most_common(1)
        oldest = next(cause for cause in self._causes if cause.type == most_frequent)
        self._causes.remove(oldest)
        if self._latest.get(oldest.identity) is oldest:
            del self._latest[oldest.identity]

    def between(self, since_ms: int, until_ms: int, queue: str | None = None) -> list[PastCause]:
        """Return the causes that began or ended in this period, or kept work stuck throughout it.

        With a queue key, return only causes of that queue.
        """
        with suppress(ReplicaError):
            self._erase_texts()

        def is_relevant(cause: PastCause) -> bool:
            if cause.since_ms > until_ms or (cause.is_over and cause.until_ms < since_ms):
                return False
            changed = cause.since_ms >= since_ms or (cause.is_over and cause.until_ms <= until_ms)
            return (cause.stuck or changed) and (queue is None or queue == f"{cause.namespace}/{cause.name}")

        return condense(filter(is_relevant, self._causes))

    async def _save(self) -> None:
        self._saved_ms = self._node.replica.wall_ms()
        if self._file is not None:
            await asyncio.to_thread(self._file.write, SavedCauses([replace(cause) for cause in self._causes]))


def as_action(cause: PastCause) -> Action:
    """Convert a past cause of stuck work to an entry of the log of operator actions, with "-" as the operator."""
    changes: dict[str, Any] = {"text": cause.text, "ended_at_ms": cause.until_ms if cause.is_over else None}
    if cause.times > 1:
        changes["times"] = cause.times
    if cause.others:
        changes["others"] = cause.others
    return Action(cause.since_ms, "-", None, cause.type, cause.kind, cause.namespace, cause.name, changes)
