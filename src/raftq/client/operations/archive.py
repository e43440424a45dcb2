"""The client's methods for the archive, which keeps the messages that have left a queue, and their results."""

import asyncio
from collections.abc import Sequence
from datetime import datetime
from typing import Literal

from raftq.client.errors import OutcomeUnknown, RaftqError
from raftq.client.models import Message, Model
from raftq.client.operations.base import BaseOperations, Consistency
from raftq.client.validation import queue_name
from raftq.requests import ArchiveMode, ArchiveOutcome

_ERASURE_POLL_SECONDS = 1.0


class ArchiveGap(Model, kw_only=True):
    """A period of which the archive may lack messages. Both times are inclusive."""

    #: 0 for the time before the archive begins.
    from_ms: int
    to_ms: int


class ArchiveCompleteness(Model, kw_only=True):
    #: False if the archive is off on the node that responded.
    enabled: bool
    #: Everything that left its queue from this time on is in the archive. 0: since the cluster was created.
    complete_since_ms: int
    #: The gaps that overlap the requested period, the oldest first.
    gaps: list[ArchiveGap]


class ArchivedAttempt(Model, kw_only=True):
    """A lease of a message that ended without an ack."""

    #: failed, expired, released or rejected.
    outcome: str
    worker: str | None = None
    began_at_ms: int | None = None
    ended_at_ms: int
    reason: str | None = None


class ArchivedMessage(Message, kw_only=True):
    """A message that has left its queue. `worker` and `leased_at_ms` describe the lease with whose end it left."""

    #: The message's place in the archive, which is the same on every node. It can be used as a cursor.
    position: str
    outcome: str
    reason: str | None = None
    #: False if the queue keeps no bodies. `body` is then None.
    has_body: bool = True
    partition: int | None = None
    finished_at_ms: int
    #: Time from the enqueue to the last lease, and the duration of that lease. None if there was none.
    wait_ms: int | None = None
    run_ms: int | None = None
    attempts: list[ArchivedAttempt]


class ArchivePage(ArchiveCompleteness, kw_only=True):
    """One page of archived messages. `cursor` is None on the last page."""

    messages: list[ArchivedMessage]
    cursor: str | None = None
    #: The last log entry that was searched. Pass it as `until_index` to exclude messages that finish later.
    index: int
    mode: str


class ArchivedPurge(Model, kw_only=True):
    """A purge or deletion of a queue, as the archive has recorded it."""

    id: int
    #: purged or queue-deleted.
    kind: str
    at_ms: int
    messages: int
    bytes: int
    #: `complete` if all its messages are in the archive. Otherwise recording, incomplete, no-bodies or too-large.
    state: str


class ArchivedPurges(ArchiveCompleteness, kw_only=True):
    """The result of `archived_purges`."""

    #: The newest first.
    purges: list[ArchivedPurge]
    mode: str


class ArchivedQueue(Model, kw_only=True):
    """The share of one queue in the archive."""

    name: str
    messages: int
    bytes: int


class ArchiveOverview(ArchiveCompleteness, kw_only=True):
    """The size of the archive on one node."""

    node: str
    keep_seconds: float
    #: Size and budget of the files with finished messages, and of the files with purges.
    bytes: int
    bytes_max: int
    purge_bytes: int
    purge_bytes_max: int
    #: The largest first.
    queues: list[ArchivedQueue]
    #: Whether the cluster is erasing removed messages from its tables, as after `forget_archive`.
    erasing: bool = False


class ArchiveSettings(Model, kw_only=True):
    """What the archive keeps of a queue."""

    mode: str
    #: False if the archive is off on the node that responded. Then nothing is kept, whatever the mode.
    enabled: bool
    keep_seconds: float
    #: The purge or deletion of a queue with more bytes than this is not recorded.
    purge_bytes_max: int
    #: A larger purge may evict earlier purges, which ends their undo.
    spare_purge_bytes: int | None = None
    #: True if the queue may have dead letters from a queue that archives no bodies. An undo cannot bring those back.
    may_withhold_dead_letters: bool = False


class ArchiveForgotten(Model, kw_only=True):
    """The result of `forget_archive`."""

    forgotten_at_ms: int
    #: Always false in the result, because `forget_archive` waits for the end.
    erasing: bool = False


class ArchiveOperations(BaseOperations):
    async def archived(
        self,
        queue: str,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        outcomes: Sequence[ArchiveOutcome] = (),
        worker: str | None = None,
        text: str | None = None,
        message_id: str | None = None,
        order: Literal["newest", "oldest"] = "newest",
        limit: int = 100,
        cursor: str | None = None,
        until_index: int | None = None,
        consistency: Consistency = "linearizable",
    ) -> ArchivePage:
        """Return a page of the messages that have left a queue. It needs the scopes `admin` and `read`.

        A page may be empty although more pages follow: pass `ArchivePage.cursor` until it is None.

        Args:
            since, until: When the messages left the queue.
            outcomes: Only messages that left the queue in one of these ways, such as "acked" or "dead".
            worker: Only messages of this worker.
            text: Only messages with this text in their body, attributes, group key or failure reasons.
            message_id: Only the message with this id.
            order: Whether the newest or the oldest messages come first.
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            until_index: Exclude messages that left the queue after this log index.
        """
        query = {
            "since_ms": to_ms(since),
            "until_ms": to_ms(until),
            "outcome": outcomes if isinstance(outcomes, str) else ",".join(outcomes),
            "worker": worker,
            "text": text,
            "id": message_id,
            "order": order,
            "limit": limit,
            "cursor": cursor,
            "until_index": until_index,
        }
        return await self._get(archive_path(queue, "/messages"), ArchivePage, consistency, **query)

    async def archived_purges(self, queue: str, *, limit: int = 50) -> ArchivedPurges:
        """Return the latest purges and deletions of a queue, at most `limit`. It needs the scopes `admin` and
        `read`.
        """
        return await self._get(archive_path(queue, "/purges"), ArchivedPurges, limit=limit)

    async def archive_overview(self) -> ArchiveOverview:
        """Return the size of the archive, how far back it is complete, and which queues take most of it."""
        return await self._get("/v1/archive", ArchiveOverview)

    async def archive_settings(self, queue: str) -> ArchiveSettings:
        """Return what the archive keeps of a queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._get(archive_path(queue), ArchiveSettings)

    async def set_archive_mode(self, queue: str, mode: ArchiveMode) -> ArchiveSettings:
        """Choose what the archive keeps of a queue from now on. `define_queue` never resets it.

        Args:
            mode: "on" keeps everything, "no-bodies" keeps everything except the bodies, and "off" keeps nothing.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._put(archive_path(queue), {"mode": mode}, ArchiveSettings)

    async def forget_archive(self, queue: str) -> ArchiveForgotten:
        """Erase everything that is archived of a queue, on every node. The queue need not exist any more.

        This returns when no new backup can contain a message that has left the queue, which can take minutes with a
        large backlog.
        """
        path = archive_path(queue, "/forget")
        erasure = await self._post(path, {"wait": False}, ArchiveForgotten)
        try:
            while erasure.erasing and (await self._get("/v1/archive", ArchiveOverview)).erasing:
                await asyncio.sleep(_ERASURE_POLL_SECONDS)
        except RaftqError as error:
            raise OutcomeUnknown(f"the archive is erased, but the tables may not be yet: {error}") from error
        return ArchiveForgotten(forgotten_at_ms=erasure.forgotten_at_ms)


def archive_path(queue: str, rest: str = "") -> str:
    return f"/v1/queues/{queue_name(queue)}/archive{rest}"


def to_ms(timestamp: datetime | None) -> int | None:
    return None if timestamp is None else max(round(timestamp.timestamp() * 1000), 0)
