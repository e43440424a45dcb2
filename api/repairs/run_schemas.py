"""The request and response bodies of a replay and of an undo."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from raftq.api.archive.schemas import ArchivedPurge
from raftq.api.http.request_schemas import NUMBER_MAX, MessageId, Schema
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.request.search_text import TEXT_CHARACTERS_MAX
from raftq.requests import RETENTION_SECONDS_MAX, ArchiveOutcome, Name

_Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
_Ago = Annotated[float, Meta(ge=0, le=RETENTION_SECONDS_MAX)]
_Token = Annotated[str, Meta(pattern=r"^[0-9]{1,18}-[0-9]{1,16}$")]


class RunRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False, kw_only=True):
    #: Only report what is left to do, and change nothing.
    dry_run: bool = False
    #: Go on although the archive lacks some of the messages, or the queue cannot get an old setting back.
    partial: bool = False
    messages_per_second: Annotated[float, Meta(ge=0.01, le=1_000_000)] | None = None
    #: To enqueue the messages again after a run is done, give its number plus 1.
    run: Annotated[int, Meta(ge=1, le=1_000_000_000)] = 1


class ReplayRequest(RunRequest, kw_only=True):
    """The archived messages to enqueue again. Requests with the same selection belong to the same replay."""

    #: When the messages left the queue: as wall times, or as durations before the start of the replay.
    since_ms: _Number | None = None
    until_ms: _Number | None = None
    since_seconds_ago: _Ago | None = None
    until_seconds_ago: _Ago | None = None
    #: The default is only `acked`.
    outcomes: Annotated[list[ArchiveOutcome], Meta(max_length=20)] = []
    worker: Annotated[str, Meta(max_length=128)] | None = None
    text: Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)] | None = None
    id: MessageId | None = None
    #: What to do with jobs that a repair has already returned, or whose dead letter exists or was redriven. `skip`
    #: leaves them out, and also the acked copies of earlier replays. `send` enqueues them. By default, the first run
    #: leaves out only those jobs, a later run enqueues them, and an interrupted run keeps its choice.
    repeated: Literal["skip", "send"] | None = None
    #: The `as_of` of a dry run, so that the replay takes exactly the messages that were counted.
    as_of: _Token | None = None
    #: Continues the count of a dry run.
    cursor: _Token | None = None


class UndoRequest(RunRequest, kw_only=True):
    """The purge or deletion to undo. The default is the latest."""

    #: Its id. Give it in all requests after the first, so that a newer purge is not taken for it.
    purge: _Number | None = None
    #: Or its wall time: a whole minute stands for that minute, and any other time for one second.
    at_ms: _Number | None = None
    #: Also enqueue parts of batches, chains that lead to one, and steps whose failure message was sent, outside their
    #: batches.
    with_parts: bool = False
    #: Restore into this queue instead. It gets the old settings where it has none. Needs `admin` and `produce` on it.
    to: Name | None = None


REPLAY = Schema(ReplayRequest)
UNDO = Schema(UndoRequest)


class LeftOut(ResponseStruct):
    """Messages that were skipped, or something that the new messages or their queue do not have."""

    text: str
    count: Count
    details: list[str]


class _Progress(ResponseStruct, kw_only=True):
    run: Count
    #: If false, repeat the request after `wait_seconds`.
    done: bool
    wait_seconds: float
    #: Numbers of messages since the run began, whoever sent its requests.
    enqueued: Count
    skipped: Count
    left_out: dict[str, LeftOut]
    #: Only in a dry run: what the operator should know before the run, as sentences.
    warnings: list[str]


class ReplayProgress(_Progress, kw_only=True):
    """How far a replay is. A dry run adds the skipped messages that it finds to `skipped` and `left_out`."""

    #: The range of the replay, which its first step fixes.
    since_ms: Milliseconds
    until_ms: Milliseconds
    as_of: str
    #: Only in a dry run: the messages to enqueue that this request found. Continue with `cursor` until it is null.
    left: Count
    cursor: str | None
    #: Only in the dry run of a new run: the jobs that this request found, and that `left` lacks because they could run
    #: twice. `left_out` has them as `repeated`, `dead_letter` and `forgotten`.
    repeated: Count = 0


class UndoProgress(_Progress, kw_only=True):
    """How far an undo is. A dry run with `returning` adds the messages to skip to `skipped` and `left_out`."""

    purge: ArchivedPurge
    #: Number of the purge's messages that are not enqueued or skipped yet.
    left: Count
    #: Only in a dry run: at most this many of those messages return. null if they were not counted, because the purge
    #: has over 20,000 messages or 32 MiB, or is not completely archived.
    returning: Count | None = None
    #: true if the undo gives the queue its old settings.
    defines_queue: bool
    #: Number of stored signals that were copied.
    signals: Count
    #: The topics to which the queue was subscribed again.
    subscribed: list[str]
    #: The queue that gets the messages, if it is another one, and what to do when the undo is done.
    to: str | None
    next_steps: list[str]
