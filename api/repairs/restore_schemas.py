"""The request and response bodies of the route that begins a restore."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftq.api.http.request_schemas import MessageId, Schema
from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.requests import Id, Priority

#: Number of copies that one request can look up. Each may need the record of another page.
LOOKUP_COPIES_MAX: Final = 200

_Name = Annotated[str, Meta(max_length=200)]


class CopyQuery(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Names a copy by the fields with which it was enqueued."""

    identity: Annotated[str, Meta(pattern="^[0-9a-f]{48}$", max_length=48)]
    priority: Priority = 0


class CopyCheck(CopyQuery, forbid_unknown_fields=True, gc=False):
    """Names a copy that a restore is about to enqueue, by the fields that it will have."""

    original_id: MessageId | None = None
    original_enqueued_at_ms: Annotated[int, Meta(ge=0)] = 0


class RestoreRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Names the messages that a restore is about to enqueue."""

    #: The start of the request ids of its pages.
    id: Id
    #: Go on although messages of an earlier run may have run before the queue was purged or deleted, or have come
    #: from another backup of the old site.
    again: bool = False
    #: The default is `begin`. `repeat` is like `begin`, but gives the copies new identities unless an
    #: earlier run is unfinished. `end` follows the last copy, and is refused if the queue was emptied meanwhile.
    stage: Literal["begin", "repeat", "end"] | None = None
    #: The id of the backup's cluster, and the uuids of its members' data folders. Two backups are of one cluster if
    #: they share the id and a folder.
    source_cluster: _Name = ""
    source_folders: Annotated[list[_Name], Meta(max_length=100)] = []
    #: true if the client can mark its copies with `repair`. The response then has `takes_repair`.
    sends_repair: bool = False
    #: Whether this run has created the queue. If it is given, the response has `created`.
    created: bool | None = None
    #: Only look up these copies, and change nothing. The response then has `found`.
    find: Annotated[list[CopyQuery], Meta(max_length=LOOKUP_COPIES_MAX)] = []
    #: Like `find`, but ask whether a restore would leave out these copies.
    check: Annotated[list[CopyCheck], Meta(max_length=LOOKUP_COPIES_MAX)] = []


class RestorePartition(ResponseStruct):
    """A queue or a partition that a restore fills."""

    #: The first part of its message ids, and the last part of the next id.
    number: Count
    next_sequence: Count
    #: `number` as a text.
    suffix: str


class RestoreTarget(ResponseStruct):
    """The state of a target queue, which a restore checks to avoid duplicates."""

    #: The partitions, or the queue itself. Empty if the queue does not exist, and in the response to a lookup.
    partitions: list[RestorePartition]
    #: The `suffix` of the first partition, or "".
    suffix: str
    #: true if an earlier run has enqueued messages.
    continues: bool
    warnings: list[str]
    #: If a run begins: "" or a text from which to derive new identities, and this cluster's id.
    salt: str | UnsetType = UNSET
    cluster_id: str | UnsetType = UNSET
    #: With `salt`: the name of the backup's cluster in identities. It is `cluster_id` only for this cluster's backups.
    scope: str | UnsetType = UNSET
    #: With `salt`, if the request has `sends_repair`: always true.
    takes_repair: bool | UnsetType = UNSET
    #: If the request has `created`: whether a run of this restore is known to have created the queue.
    created: bool | UnsetType = UNSET
    #: For each copy in `find`: whether it is still in the queue, neither cancelled nor replaced. For each in `check`:
    #: whether the queue has got it from an earlier repair, or still has its original.
    found: list[bool] | UnsetType = UNSET


class QueueIdentity(ResponseStruct):
    """Tells a queue apart from earlier queues of the same name."""

    #: The log index at which the queue was created. A purge does not change it.
    created_index: Count


RESTORE: Final = Schema(RestoreRequest)
