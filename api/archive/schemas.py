"""The request and response bodies of the archive's routes."""

from typing import Literal

import msgspec

from raftq.api.http.request_schemas import Schema
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct, StoredMessage
from raftq.requests import ArchiveMode, ArchiveOutcome


class ArchiveRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """What the archive keeps of the messages that leave the queue from now on."""

    mode: ArchiveMode


class ForgetRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Whether to wait until the removed messages are erased from the tables too."""

    #: If false, the response comes within about a second, and may have `erasing`.
    wait: bool = True


ARCHIVE = Schema(ArchiveRequest)
FORGET = Schema(ForgetRequest)


class ArchiveSettings(ResponseStruct):
    """What the archive keeps of a queue. All fields but `mode` are settings of the node that responds."""

    mode: ArchiveMode
    #: false if the node's setting `archive_seconds` is 0. Then nothing is kept, whatever the mode.
    enabled: bool
    keep_seconds: float
    #: The purge or deletion of a queue with more bytes than this is not recorded, and cannot be undone. It is
    #: lower while the disk is nearly full, and 0 while the node cannot write its archive.
    purge_bytes_max: Count
    #: The purge or deletion of a queue with more bytes than this may evict earlier purges, which ends their undo.
    spare_purge_bytes: Count = 0
    #: true if the queue may have dead letters from a queue that archives no bodies. An undo cannot bring those back.
    may_withhold_dead_letters: bool = False


class ArchiveGap(ResponseStruct):
    """A period of which the archive may lack messages. Both times are inclusive."""

    #: 0 for the time before the archive begins.
    from_ms: Milliseconds
    to_ms: Milliseconds


class _Completeness(ResponseStruct, kw_only=True):
    #: false if the archive is off on the node that responds.
    enabled: bool
    #: Everything that left its queue from this time on is in the archive. 0: since the cluster was created.
    complete_since_ms: Milliseconds
    #: The gaps that overlap the requested period, the oldest first.
    gaps: list[ArchiveGap]


class ArchivedAttempt(ResponseStruct):
    """A lease of the message that ended without an ack."""

    outcome: Literal["failed", "expired", "released", "rejected"]
    worker: str | None
    began_at_ms: Milliseconds | None
    ended_at_ms: Milliseconds
    reason: str | None


class ArchivedMessage(StoredMessage, kw_only=True):
    """A message that has left its queue."""

    id: str
    #: The message's place in the archive: the index of a log entry, a hyphen, and a number. It is the same on every
    #: node, and can be used as a cursor.
    position: str
    outcome: ArchiveOutcome
    #: Why the message was given up, or `taken without a lease`.
    reason: str | None
    #: false if the queue keeps no bodies. `body` is then null.
    has_body: bool
    partition: Count | None
    #: The worker and the start of the lease with whose end the message left the queue. null if there was none.
    #: A message that was deleted after its last lease had expired has the worker of that lease, without a start.
    worker: str | None
    leased_at_ms: Milliseconds | None
    finished_at_ms: Milliseconds
    #: Time from the enqueue to that lease, including delays and earlier attempts, and the duration of that lease.
    wait_ms: Count | None
    run_ms: Count | None
    #: The last ten attempts that did not succeed. A purged message has none, and 0 deliveries and failures.
    attempts: list[ArchivedAttempt]


class ArchivePage(_Completeness, kw_only=True):
    """One page of archived messages."""

    messages: list[ArchivedMessage]
    #: null after the last page.
    cursor: str | None
    #: The last log entry that was searched. Pass it as `until_index` to exclude messages that finish later.
    index: Count
    mode: ArchiveMode


class ArchivedPurge(ResponseStruct):
    """A purge or deletion of a queue."""

    id: Count
    kind: Literal["purged", "queue-deleted"]
    at_ms: Milliseconds
    #: Number and size of the messages that it removed.
    messages: Count
    bytes: Count
    #: complete: all its messages are in the archive. recording: they are still being archived. incomplete: the archive
    #: has a gap. no-bodies: the queue kept no bodies. too-large: the queue exceeded the budget for purges.
    state: Literal["complete", "recording", "incomplete", "no-bodies", "too-large"]


class ArchivedPurges(_Completeness, kw_only=True):
    """The latest purges and deletions of a queue, the newest first."""

    purges: list[ArchivedPurge]
    mode: ArchiveMode


class ArchivedQueue(ResponseStruct):
    """How much of the archive one queue takes."""

    name: str
    messages: Count
    bytes: Count


class ArchiveOverview(_Completeness, kw_only=True):
    """The size of the archive on the node that responds. The gaps are those that no node can fill."""

    node: str
    keep_seconds: float
    #: Size and budget of the files with finished messages, and of the files with purges.
    bytes: Count
    bytes_max: Count
    purge_bytes: Count
    purge_bytes_max: Count
    #: The queues whose archive the token may read, the largest first. Deleted queues are included.
    queues: list[ArchivedQueue]
    #: Whether the cluster is erasing removed messages from its tables, as after `forget`.
    erasing: bool


class ArchiveForgotten(ResponseStruct):
    """The archive of the queue is erased."""

    forgotten_at_ms: Milliseconds
    #: If true, a new backup can still contain removed messages, until `erasing` of `GET /v1/archive` is false.
    erasing: bool
