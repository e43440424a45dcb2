"""The structs of answers: handlers return them, and the OpenAPI document is made of them.

The answers to enqueues and settlements are written as bytes, which is several times as fast. The tests decode every
answer that they get with its struct, so a field that one of them lacks fails. The table of routes (`route_table.py`)
names the struct of each answer.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftq.api.http.request_schemas import AttributeValue, Filter
from raftq.queues.commands import Scope
from raftq.replication import replica
from raftq.requests import DedupUntil, Priority

Count = Annotated[int, Meta(ge=0)]
#: Cluster time in milliseconds since 1970.
Milliseconds = Annotated[int, Meta(ge=0)]


class MediaBody(NamedTuple):
    """A body that is neither JSON nor msgpack."""

    #: Its possible media types.
    types: tuple[str, ...]
    description: str
    #: Name and description of each header of the answer.
    headers: Mapping[str, str] = {}


class ResponseStruct(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Base of all answers in JSON or msgpack."""


class Backoff(ResponseStruct):
    """How long a nack without a delay keeps a message back."""

    initial_seconds: float
    factor: float
    max_seconds: float


class Queue(ResponseStruct):
    """A queue and its settings."""

    name: str
    lease_seconds: float
    delay_seconds: float
    dedup_window_seconds: float
    paused: bool
    #: null means no limit, here and below.
    retention_seconds: float | None
    dead_letter_queue: str | None
    #: The default is 20 with a dead-letter queue, else null.
    max_failures: Count | None
    backoff: Backoff | None
    max_messages: Count | None
    max_bytes: Count | None
    max_leased_per_group: Count | None
    fair: bool
    result_seconds: float | None
    rate_limit: Count | None
    group_rate_limit: Count | None
    rate_seconds: float
    #: Number of queues that share the name. null for an ordinary queue.
    partitions: Count | None


class Totals(ResponseStruct):
    """Number of messages since the queue was created."""

    enqueued: Count
    delivered: Count
    acked: Count
    nacked: Count
    released: Count
    expired: Count
    duplicates: Count
    rejected: Count
    dead_lettered: Count
    discarded: Count
    #: Purged, deleted by id, or replaced.
    removed: Count
    redriven: Count


class Rate(ResponseStruct):
    """Messages a second for each of the totals."""

    #: The measured time: up to 5 seconds longer than named, and shorter soon after the node started.
    seconds: float
    enqueued: float
    delivered: float
    acked: float
    nacked: float
    released: float
    expired: float
    duplicates: float
    rejected: float
    dead_lettered: float
    discarded: float
    removed: float
    redriven: float


class Rates(ResponseStruct):
    """Growth of the totals, measured by the node that answers."""

    last_10_seconds: Rate
    last_60_seconds: Rate


class Counts(ResponseStruct):
    """Number of messages in each state, and their bytes."""

    #: Includes messages that wait for others of their group.
    ready: Count
    leased: Count
    delayed: Count
    bytes: Count
    #: null when no message is ready.
    oldest_ready_seconds: float | None
    totals: Totals
    rates: Rates


class QueueStats(Counts):
    """Counts of one queue."""

    name: str
    paused: bool


class AllStats(Counts):
    """Counts of all queues together."""

    queues: Count


class QueueListItem(Queue):
    """A queue, with its counts when `stats=true`."""

    stats: Counts | UnsetType = UNSET


class QueuePage(ResponseStruct):
    """Queues, ordered by name."""

    queues: list[QueueListItem]
    #: Gets the next page. null on the last page.
    cursor: str | None


class RemoveQueueResponse(ResponseStruct):
    """The queue was removed."""

    #: Number of messages that were removed with it.
    messages: Count


class PurgeResponse(ResponseStruct):
    """The messages were removed."""

    #: Their number.
    messages: Count


class Redrive(ResponseStruct):
    """A redrive: its parameters and its progress."""

    #: failed: the queue `to` was deleted.
    state: Literal["running", "done", "cancelled", "failed"]
    #: null: each dead letter goes back to its own queue.
    to: str | None
    filter: Filter
    messages_per_second: int | None
    max_redrives: int | None
    limit: int | None
    #: Messages moved so far.
    moved: Count
    #: Messages that stay: the filter does not match, they were redriven too often, or their queue does not exist.
    skipped: Count
    #: Estimated number of messages still to check.
    left: Count
    begun_at_ms: Milliseconds
    ended_at_ms: Milliseconds | None


class EnqueueResult(ResponseStruct):
    """One enqueued message."""

    id: str
    #: Its `dedup_id` was enqueued before: `id` names that earlier message, and nothing was added.
    duplicate: bool


class EnqueueResponse(ResponseStruct):
    """The messages in the order of the request. They are durable on a majority of the nodes."""

    messages: list[EnqueueResult]
    #: Index of the log entry.
    index: Count


class Topic(ResponseStruct):
    """A topic."""

    name: str
    #: Number of messages published so far, also of those that no queue took.
    published: Count
    #: Number of partitions of each queue that a subscription creates. null: ordinary queues.
    partitions: int | None


class TopicPage(ResponseStruct):
    """Topics, ordered by name."""

    topics: list[Topic]
    #: Gets the next page. null on the last page.
    cursor: str | None


class RemoveTopicResponse(ResponseStruct):
    """The topic was removed."""

    #: Number of subscriptions that were removed with it.
    subscriptions: Count


class Subscription(ResponseStruct):
    """A queue that gets the messages which its filter matches."""

    queue: str
    #: The filter of the request. An empty filter matches every message.
    filter: Filter


class SubscriptionList(ResponseStruct):
    """The subscriptions of a topic, ordered by queue."""

    subscriptions: list[Subscription]


class PublishResult(ResponseStruct):
    """One published message."""

    #: Number of queues that it was enqueued into.
    queues: Count
    #: Number of queues that had its `dedup_id` already.
    duplicates: Count


class PublishResponse(ResponseStruct):
    """The messages in the order of the request. They are durable on a majority of the nodes, in all their queues."""

    messages: list[PublishResult]
    #: Index of the log entry.
    index: Count


class OperationResult(ResponseStruct):
    """One operation of a transaction."""

    #: Only for an enqueue.
    messages: list[EnqueueResult] | UnsetType = UNSET
    #: Only for the other operations.
    results: list[SettleResult] | UnsetType = UNSET


class TransactionResponse(ResponseStruct):
    """Every operation was done. All are durable on a majority of the nodes."""

    #: In the order of the request.
    operations: list[OperationResult]
    #: Index of the log entry.
    index: Count


class DeadLetter(ResponseStruct):
    """Where a dead-lettered message comes from, and why."""

    queue: str
    #: The message's id in that queue.
    id: str
    #: max_failures, retention, or rejected. A reason that was given follows as `rejected: REASON`.
    reason: str
    #: Counted in that queue.
    failures: Count
    deliveries: Count
    enqueued_at_ms: Milliseconds
    dead_at_ms: Milliseconds
    #: How often it was redriven from a dead-letter queue.
    redriven: Count


# `body` and the fields after it are keyword-only: msgspec writes them after the positional fields, such as `id`.


class MessageContent(ResponseStruct, kw_only=True):
    """The fields of a message that its sender gave."""

    #: Any JSON value. A binary body is base64 text in JSON, and raw bytes in msgpack.
    body: msgspec.Raw
    #: base64: the body is text that encodes bytes. json: the body is JSON text whose value msgpack cannot hold.
    encoding: Literal["base64", "json"] | UnsetType = UNSET
    attributes: dict[str, AttributeValue]
    group: str | None


class ScheduledMessage(MessageContent, kw_only=True):
    """The message of a schedule."""

    priority: Priority
    #: null: the queue's default.
    delay_seconds: float | None
    replace_key: str | None
    #: A tick enqueues nothing while the message of an earlier one is not done, or not leased.
    dedup_until: DedupUntil | None


class StoredMessage(MessageContent, kw_only=True):
    """A stored message."""

    #: null unless it came from another queue as a dead letter.
    dead_letter: DeadLetter | None
    priority: Priority
    #: How often it was leased.
    deliveries: Count
    #: How many of these leases ended with a nack or expired.
    failures: Count
    enqueued_at_ms: Milliseconds


class _LeasedFields(StoredMessage, kw_only=True):
    #: Why the message failed last. Only if its nack gave a reason.
    nack_reason: str | UnsetType = UNSET
    #: How far an earlier attempt was, by its last report. Left out if there is none.
    progress: Any = UNSET
    #: When the lease expires.
    deadline_ms: Milliseconds
    #: The batch that the message is a part of. Left out if there is none.
    batch: str | UnsetType = UNSET
    #: A batch or a following message needs the result of the work: give it with the ack. Left out if it is false.
    needs_result: bool | UnsetType = UNSET


class LeasedMessage(_LeasedFields):
    """A message that is leased to you until its deadline."""

    id: str
    #: Ack, nack, release, extend or reject the message with this.
    receipt: str
    #: Grows with every lease. A store that keeps the highest one can refuse late writers.
    fence: Count


class _PeekedFields(StoredMessage, kw_only=True):
    #: Why the message failed last, in this queue or in the one that it came from. null if its nack gave no reason.
    nack_reason: str | None
    #: When a delayed message becomes ready.
    due_ms: Milliseconds | None
    #: When the lease of a leased message expires.
    deadline_ms: Milliseconds | None
    #: The worker that has leased the message, and since when. null if that is unknown.
    worker: str | None
    leased_at_ms: Milliseconds | None


class PeekedMessage(_PeekedFields):
    """A message in its queue."""

    id: str
    state: Literal["ready", "delayed", "leased"]


class MessageStatus(ResponseStruct, kw_only=True):
    """A message in its queue, or how it has ended. Fields that its state does not have are left out."""

    id: str
    state: Literal["ready", "delayed", "leased", "acked", "dead"]
    #: The return value of the work on an acked message. null if there is none.
    result: Any = UNSET
    #: Why a message is dead: `max_failures`, `retention`, `rejected: ` with the reason of its worker, `cancelled`,
    #: `deleted` or `replaced`. An acked message has one only if its result was too large for an almost full disk.
    reason: str | UnsetType = UNSET
    #: When the message was acked or died.
    ended_at_ms: Milliseconds | UnsetType = UNSET
    #: Why the message failed last. null if its nack gave no reason.
    nack_reason: str | None | UnsetType = UNSET
    #: The last report of its worker, and whether the message was cancelled while it is leased.
    progress: Any = UNSET
    cancelled: bool | UnsetType = UNSET
    #: The batch that the message is a part of.
    batch: str | UnsetType = UNSET
    #: The fields from here on are as in a list of messages. A dead message has the first five while its letter exists.
    body: Any = UNSET
    encoding: Literal["base64", "json"] | UnsetType = UNSET
    attributes: dict[str, AttributeValue] | UnsetType = UNSET
    group: str | None | UnsetType = UNSET
    dead_letter: DeadLetter | None | UnsetType = UNSET
    priority: Priority | UnsetType = UNSET
    deliveries: Count | UnsetType = UNSET
    failures: Count | UnsetType = UNSET
    enqueued_at_ms: Milliseconds | UnsetType = UNSET
    due_ms: Milliseconds | None | UnsetType = UNSET
    deadline_ms: Milliseconds | None | UnsetType = UNSET
    worker: str | None | UnsetType = UNSET
    leased_at_ms: Milliseconds | None | UnsetType = UNSET


class JobState(ResponseStruct, kw_only=True):
    """Where a message is, or how it has ended. Fields that its state does not have are left out."""

    id: str
    #: unknown: there is no such message, or its end is not kept any more.
    state: Literal["ready", "delayed", "leased", "acked", "dead", "unknown"]
    #: These fields are as in `MessageStatus`.
    result: Any = UNSET
    reason: str | UnsetType = UNSET
    ended_at_ms: Milliseconds | UnsetType = UNSET
    nack_reason: str | None | UnsetType = UNSET
    progress: Any = UNSET
    cancelled: bool | UnsetType = UNSET


class JobList(ResponseStruct):
    #: In the order of the ids.
    jobs: list[JobState]


class CancelResponse(ResponseStruct):
    """A message that will not be delivered again."""

    #: dead: it was removed. leased: its worker learns it when it extends the lease, and may still ack the message.
    state: Literal["dead", "leased"]


class LeaseResponse(ResponseStruct):
    """The leased messages. Empty when no message was ready."""

    messages: list[LeasedMessage]
    #: Only if the queue has a rate limit: ask for no more messages than you can begin to work on at once.
    rate_limited: bool | UnsetType = UNSET


class MessagePage(ResponseStruct):
    """Messages in the order of delivery. With `state=any` they are in the order of enqueueing."""

    messages: list[PeekedMessage]
    #: Gets the next page. null on the last page. With `state=any` it is never null, and gets later messages.
    cursor: str | None


class BulkActionResult(ResponseStruct):
    """The result for one message."""

    id: str
    #: gone: there is no such message. stays: it is no dead letter, or its queue does not exist.
    status: Literal["done", "gone", "leased", "stays"]


class BulkActionResponse(ResponseStruct):
    """One result for each id, in the order of the request."""

    results: list[BulkActionResult]


class EndLeasesResponse(ResponseStruct):
    """The messages are ready again, and their old receipts are `gone`."""

    #: Their number.
    messages: Count
    #: The ids of the first 1,000.
    ids: list[str]


class Schedule(ResponseStruct):
    """A schedule, and the results of its ticks."""

    name: str
    #: Either `cron` and `time_zone` are set, or `interval_seconds`.
    cron: str | None
    time_zone: str | None
    interval_seconds: float | None
    #: The message goes to this queue or topic: one of them is null.
    queue: str | None
    topic: str | None
    message: ScheduledMessage
    missed: Literal["skip", "one"]
    paused: bool
    #: When the next tick is due. null while the schedule is paused, and after its end.
    next_at_ms: Milliseconds | None
    #: When the last tick that was not skipped was due.
    last_at_ms: Milliseconds | None
    #: Number of ticks whose message was enqueued or published.
    ticks: Count
    #: Number of ticks that were missed and not made up for, or that sent nothing because of `dedup_until`.
    skipped: Count
    #: Number of ticks whose message was refused: the queue was full, or the topic did not exist.
    failed: Count
    #: Why the last tick failed. null when it succeeded.
    failure: str | None
    #: After how many ticks the schedule ends, and how many of them are left. null: it does not end.
    repeat: int | None = None
    left: Count | None = None


class SchedulePage(ResponseStruct):
    """Schedules, ordered by name."""

    schedules: list[Schedule]
    #: Gets the next page. null on the last page.
    cursor: str | None


class Batch(ResponseStruct):
    """A batch, and how many of its parts have ended."""

    name: str
    #: open: parts may be missing. closed: it waits for its parts. done: what follows was sent. failed: it was not
    #: closed in time, so nothing was sent.
    state: Literal["open", "closed", "done", "failed"]
    #: Parts so far.
    parts: Count
    #: Parts that have not ended.
    left: Count
    #: Those of them that are dead letters.
    dead_letters: Count
    acked: Count
    cancelled: Count
    #: Parts that were deleted, purged, discarded, replaced, or acked as dead letters.
    lost: Count
    created_at_ms: Milliseconds
    #: When it fails unless it is closed. null once it is closed.
    fails_at_ms: Milliseconds | None
    ended_at_ms: Milliseconds | None
    #: Queues with its dead letters, at most 10. Only in answers to GET.
    dead_letter_queues: list[str] | UnsetType = UNSET


class BatchPage(ResponseStruct):
    """Batches, ordered by name."""

    batches: list[Batch]
    #: Gets the next page. null on the last page.
    cursor: str | None


class BatchResults(ResponseStruct):
    """The results of a batch that is done, in the order of its parts. A part without a result has null."""

    results: list[Any]
    #: Gets the next page. null on the last page.
    cursor: str | None


class ScheduleRun(ResponseStruct):
    """The message that was sent. It is durable on a majority of the nodes."""

    #: null if the schedule has a topic: each queue has its own message.
    id: str | None
    #: Number of queues that it was enqueued into.
    queues: Count
    #: Index of the log entry.
    index: Count


class SettleResult(ResponseStruct):
    """The result for one receipt."""

    receipt: str
    #: gone: the lease has expired, or the message was settled in another way.
    status: Literal["done", "gone"]


class SettleResponse(ResponseStruct):
    """One result for each receipt, in the order of the request."""

    results: list[SettleResult]


class ExtendResponse(SettleResponse):
    """One result for each receipt, in the order of the request."""

    #: The new deadline of the messages that are `done`. Left out when there is none.
    deadline_ms: Milliseconds | UnsetType = UNSET
    #: The receipts whose messages were cancelled: stop their work. Left out when there are none.
    cancelled: list[str] | UnsetType = UNSET


class PeerStatus(replica.PeerStatus):
    """A member, as this node or its leader sees it."""

    #: It said that it stops, and has not started again.
    stopping: bool = False


class Cluster(ResponseStruct):
    """The cluster as this node sees it."""

    cluster_id: str
    #: Node id of the leader. null when this node knows of none.
    leader: str | None
    term: Count
    nodes: list[PeerStatus]


class Action(ResponseStruct, forbid_unknown_fields=False):
    """An action of an operator. Nodes keep it in a file and send it to each other, so later versions may add fields."""

    at_ms: Milliseconds
    #: Name of the token, or the address of a client without one.
    by: str
    #: Id of the token.
    token: str | None
    #: Such as `paused`, `changed` or `messages deleted`.
    did: str
    #: queue, topic, schedule, token or node.
    kind: str
    #: null for tokens and nodes.
    namespace: str | None
    name: str
    #: New values of the settings that changed, or how many messages were deleted.
    changes: dict[str, Any]


class TransferResponse(ResponseStruct):
    """Leadership was transferred."""

    #: Node id of the new leader.
    leader: str


class Learner(ResponseStruct):
    """A node that catches up with the log. It becomes a voter when it has done so."""

    id: str
    peer_address: str
    role: Literal["learner"]
    voter: bool
    replaces: str | None


class AddNodeResponse(ResponseStruct):
    """The change was written to the log."""

    index: Count
    node: Learner


class RemoveNodeResponse(ResponseStruct):
    """The change was written to the log."""

    index: Count


class Digests(ResponseStruct):
    """Digests of all tables at one index of the log. Equal digests mean equal tables."""

    index: Count
    #: Node id and digest. null for a node that did not answer.
    nodes: dict[str, str | None]


class GrantInfo(ResponseStruct):
    scope: Scope
    #: A name, or a prefix that ends in `*`.
    names: str


class TokenInfo(ResponseStruct):
    """A token, without its secret."""

    id: str
    #: A name for people.
    name: str
    #: `*` means every namespace.
    namespace: str
    grants: list[GrantInfo]
    created_at_ms: Milliseconds
    #: null: it is valid until it is revoked.
    expires_at_ms: Milliseconds | None


class Rights(ResponseStruct):
    """The rights of the token that the request was sent with."""

    #: null: this node requires no token, and everyone may do everything.
    token: TokenInfo | None


class AwsKeys(ResponseStruct):
    """Keys with which AWS clients sign their requests."""

    #: The id of the token.
    access_key_id: str
    secret_access_key: str


class CreateTokenResponse(TokenInfo, kw_only=True):
    #: The token itself, for the header `Authorization: Bearer TOKEN`. Shown only once: save it now.
    token: str


class TokenPage(ResponseStruct):
    tokens: list[TokenInfo]
    #: Gets the next page. null on the last page.
    cursor: str | None


class ProblemResponse(msgspec.Struct):
    """A problem as RFC 9457 defines it. `detail` says what to do."""

    type: str
    title: str
    status: int
    detail: str
    #: no: the request changed nothing. unknown: it may have. Repeat it with the same request_id or dedup_id.
    applied: Literal["no", "unknown"]
    #: The wrong field, such as `messages[3].priority`.
    field: str | UnsetType = UNSET
    #: The node's setting whose limit was reached.
    limit: str | UnsetType = UNSET


TEXT = "text/plain"
BINARY = "application/octet-stream"

PLAIN = MediaBody((TEXT,), "A line of text.")
HEALTH = MediaBody(
    (TEXT, "application/json", "application/msgpack"),
    'A line of text; with queues=true {"status": "ok", "queues": {name: {"messages", "ready", "leased", "delayed"}}, '
    '"cursor"}.',
)
CURL_PUT = MediaBody((TEXT,), "The message id.")
CURL_TAKE = MediaBody(
    (BINARY, "application/json"),
    "The body of the message.",
    {
        "Raftq-Id": "Id of the message.",
        "Raftq-Deliveries": "How often it was leased.",
        "Raftq-Receipt": "Only with `lease`: ack the message with this.",
        "Raftq-Fence": "Only with `lease`: grows with every lease.",
    },
)
ANY_BODY = MediaBody((BINARY, TEXT, "application/json"), "Any bytes. With the type application/json they must be JSON.")
FORM = MediaBody(("application/x-www-form-urlencoded",), "A form with the field `token`.")
SNAPSHOT = MediaBody(
    (BINARY,), "All tables, in the format that `raftq restore` reads.", {"Raftq-Index": "Index of its last log entry."}
)
METRICS = MediaBody((TEXT,), "Prometheus metrics.")
DOCUMENT = MediaBody(("application/json",), "An OpenAPI 3.1 document.")
PAGE = MediaBody(("text/html",), "A page for people.")
WELCOME = MediaBody((TEXT, "text/html"), "What this is, in a line or two. Browsers get the dashboard.")
ASSET = MediaBody(("text/css", "text/javascript", "text/html", "image/png", "image/svg+xml"), "A file.")
