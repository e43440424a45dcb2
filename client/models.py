"""Messages and answers of the API as typed values.

Fields that a newer node adds are ignored. Fields that an older node does not send have defaults.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

import msgspec

from raftq.client.validation import batch_name, check_eta, check_seconds, check_when
from raftq.requests import MessageFields, When

Attribute = str | int | float | bool

if TYPE_CHECKING:

    class _Named(Protocol):
        @property
        def name(self) -> str: ...

    #: The name of a batch, or the `Batch` itself.
    BatchName = str | _Named
else:  # msgspec decodes names
    BatchName = str


_DURATIONS = [name for name in MessageFields.__struct_fields__ if name.endswith("_seconds")]


class NewMessage(MessageFields, omit_defaults=True, repr_omit_defaults=True, kw_only=True):
    """A message to enqueue. The body is bytes or any JSON value."""

    # It has no default, since msgspec would not send a body that is equal to the default.
    body: Any
    attributes: dict[str, Attribute] = msgspec.field(default_factory=dict)
    #: "json": the body is JSON text, and is stored unchanged.
    encoding: Literal["json"] | None = None
    #: When it is ready, instead of `delay_seconds`: a datetime with a time zone. A time that has passed means at once.
    eta: datetime | None = None
    #: The batch that the message is a part of.
    batch: BatchName | None = None
    #: Sent when the message has succeeded, or as their `when` says.
    then: Then = ()

    def __post_init__(self) -> None:
        check_seconds(**{name: getattr(self, name) for name in _DURATIONS})
        if self.eta is not None:
            check_eta(self.eta, self.delay_seconds)
        if self.batch is not None:
            self.batch = batch_name(self.batch)
        self.then = following(self.then) if self.then else ()  # msgspec omits only this default


class NextMessage(NewMessage, kw_only=True):
    """A message that is sent when another one, or a batch, is done. A handler makes it: `handler.message(body)`. In
    `then`, it has no eta, dedup id and replace key."""

    queue: str
    body: Any = msgspec.UNSET
    #: The body is the result of the message before it.
    takes_result: bool = False
    #: The outcome after which it is sent. None: "succeeded" after a message, and "always" after a batch.
    when: When | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.when is not None:
            check_when(self.when)


#: One message, or a list.
Then = NextMessage | Sequence[NextMessage]


def following(then: Any) -> list[NextMessage]:
    """Return the messages as a list. Raises TypeError for anything else."""
    messages = list(then) if isinstance(then, Sequence) and not isinstance(then, str) else [then]
    for message in messages:
        if not isinstance(message, NextMessage):
            raise TypeError(f"then takes messages: write then=[handler.message(body)], not {str(message)[:60]!r}")
        if message.eta is not None:
            raise ValueError("a message in `then` cannot have an eta: its delay_seconds count from the step before it")
    return messages


class Model(msgspec.Struct):
    """Base of all answers. `dict(answer)` works, so that a FastAPI route can return an answer."""

    def keys(self) -> tuple[str, ...]:
        return self.__struct_fields__

    def __getitem__(self, name: str) -> Any:
        return getattr(self, name)


class EnqueuedMessage(Model, kw_only=True):
    id: str
    #: The dedup id was known: `id` is that of the earlier message.
    duplicate: bool = False


class Enqueued(Model, kw_only=True):
    #: In the order of the request.
    messages: list[EnqueuedMessage]
    index: int


class DeadLetter(Model, kw_only=True):
    """Origin of a dead-lettered message."""

    queue: str
    #: Id that the message had in that queue.
    id: str
    #: max_failures, rejected (with ": " and the reason of the reject), or retention.
    reason: str
    failures: int = 0
    deliveries: int = 0
    enqueued_at_ms: int = 0
    dead_at_ms: int = 0
    #: Number of times that it was redriven from a dead-letter queue.
    redriven: int = 0


class Message(Model, kw_only=True):
    """A message without a lease, from `peek` and `message`."""

    id: str
    body: Any = None
    attributes: dict[str, Attribute] = {}
    group: str | None = None
    priority: int = 0
    deliveries: int = 0
    failures: int = 0
    enqueued_at_ms: int = 0
    state: str | None = None
    #: Wall time at which a delayed message is ready.
    due_ms: int | None = None
    #: Worker that has leased the message, and wall time at which it did. None if they are unknown.
    worker: str | None = None
    leased_at_ms: int | None = None
    #: Only for a message that came from another queue as a dead letter.
    dead_letter: DeadLetter | None = None
    #: Why it failed last, if that nack gave a reason.
    nack_reason: str | None = None
    #: "json": the body is JSON text with a number that Python cannot read. Otherwise None.
    encoding: str | None = None

    def __post_init__(self) -> None:
        if self.encoding == "json":  # msgpack has no integers of more than 64 bits
            with suppress(ValueError):
                self.body, self.encoding = json.loads(self.body), None


class LeasedMessage(Message, kw_only=True):
    receipt: str
    #: Grows with every lease: a store that remembers the highest one can refuse late workers.
    fence: int
    #: Estimated wall time at which the lease expires.
    deadline_ms: int = 0
    #: How far an earlier attempt was, by its last report. None: there was none.
    progress: Any = None
    #: The queue has a rate limit: lease no more messages than you can begin to work on at once.
    rate_limited: bool = False
    #: The batch that the message is a part of.
    batch: str | None = None
    #: A batch or a following message needs the result of the work: give it with the ack.
    needs_result: bool = False


class Leased(Model, kw_only=True):
    messages: list[LeasedMessage]
    rate_limited: bool = False

    def __post_init__(self) -> None:
        for message in self.messages if self.rate_limited else ():
            message.rate_limited = True


class Settled(Model, kw_only=True):
    """Result of an ack, nack, release, reject or extend for one receipt."""

    receipt: str
    #: `gone`: the lease has expired, or the message was settled in another way.
    status: Literal["done", "gone"] | str
    detail: str | None = None
    #: The message was cancelled: stop its work. Only after an extension.
    cancelled: bool = False


class Results(Model, kw_only=True):
    results: list[Settled]
    #: Receipts of cancelled messages.
    cancelled: list[str] = []

    def __post_init__(self) -> None:
        for result in self.results if self.cancelled else ():
            result.cancelled = result.receipt in self.cancelled


class Job(Message, kw_only=True):
    """Where a message is, or how it has ended. A queue keeps ends for its `result_seconds`."""

    #: None for a message that has ended, unless it is still a dead letter.
    body: Any = None
    #: acked: its work is done; dead: it failed or was removed. The others are those of a message in its queue. Only
    #: from `jobs`, unknown: there is no such message, or its end is not kept any more.
    state: Literal["ready", "delayed", "leased", "acked", "dead"] | str
    #: The return value of the work.
    result: Any = None
    #: Why the message is dead: max_failures, retention, "rejected: why", cancelled, deleted or replaced.
    reason: str | None = None
    #: The last report of its worker.
    progress: Any = None
    #: It is leased, and its worker has to stop.
    cancelled: bool = False
    #: The batch that it is a part of, until it has ended.
    batch: str | None = None
    ended_at_ms: int | None = None

    @property
    def has_ended(self) -> bool:
        return self.state in ("acked", "dead")


class StoryEvent(Model, kw_only=True):
    """Something that has happened to a message."""

    #: For `expires` and `delayed`, when its lease expires, or it becomes ready.
    at_ms: int
    #: enqueued, failed, expired, released, rejected, acked, dead-lettered, redriven, cancelled, leased, expires,
    #: delayed or removed.
    did: str
    #: The same in words.
    text: str
    #: The queue that it was in, and its id there.
    queue: str
    id: str
    #: The worker of an attempt, or the token that has enqueued or cancelled the message.
    by: str | None = None
    #: When an attempt began, and why it failed.
    began_at_ms: int | None = None
    reason: str | None = None


class MessageStory(Model, kw_only=True):
    """Story of a message."""

    id: str
    state: Literal["ready", "delayed", "leased", "acked", "dead"] | str
    #: How it is now, in words.
    text: str
    #: The queue that it is in, or ended in, and its id there.
    queue: str
    now_id: str
    #: Attempts that are no longer known.
    earlier_attempts: int = 0
    #: The oldest first.
    events: list[StoryEvent]


class Jobs(Model, kw_only=True):
    #: In the order of the ids. The last ones may be missing.
    jobs: list[Job]


class BatchState(Model, kw_only=True):
    """A batch, and how many of its parts have ended."""

    name: str
    #: open: parts may be missing. closed: it waits for its parts. done: what follows was sent. failed: it was not
    #: closed in time, so nothing was sent.
    state: Literal["open", "closed", "done", "failed"] | str
    #: All parts so far, those that have not ended, and how many of these are dead letters.
    parts: int = 0
    left: int = 0
    dead_letters: int = 0
    acked: int = 0
    cancelled: int = 0
    #: Parts that were deleted, purged, discarded, replaced, or acked as dead letters.
    lost: int = 0
    created_at_ms: int = 0
    #: When it fails unless it is closed. None once it is closed.
    fails_at_ms: int | None = None
    ended_at_ms: int | None = None
    #: Queues with its dead letters, at most 10. Only from `wait` and `batches`.
    dead_letter_queues: list[str] = []

    @property
    def has_ended(self) -> bool:
        return self.ended_at_ms is not None


class Parts(NamedTuple):
    """How the parts of a batch have ended, or the one message that another one follows."""

    #: None for a single message.
    batch: str | None
    acked: int
    cancelled: int
    #: Parts that were deleted, purged, discarded, replaced, or acked as dead letters.
    lost: int


class PendingPart(Model, kw_only=True):
    """A part that a batch waits for."""

    queue: str
    id: str
    state: Literal["ready", "delayed", "leased"] | str
    #: The message is a dead letter: the batch waits until it is redriven or removed.
    dead_letter: bool = False
    #: Number of failed attempts in this queue.
    failures: int = 0
    #: The worker that has leased the message, and since when.
    worker: str | None = None
    leased_at_ms: int | None = None
    #: When a delayed message becomes ready.
    due_ms: int | None = None


class PendingParts(Model, kw_only=True):
    """Up to 10 parts that have not ended: leased ones first, then dead letters."""

    parts: list[PendingPart]
    #: False: there may be more. If True, the other parts that are `left` follow other messages, and were not sent yet.
    complete: bool = False


class BatchResults(Model, kw_only=True):
    results: list[Any]
    cursor: str | None = None


class Cancelled(Model, kw_only=True):
    state: str


class QueueConsumer(Model, kw_only=True):
    """A worker that leases messages of a queue."""

    #: The host and process of a Python client, or what another client calls itself.
    worker: str
    #: It waits for a message now.
    waiting: bool = False
    #: Messages that it has leased from this leader.
    leased: int = 0
    asked_at_ms: int = 0
    #: Messages that it holds now, and since when it holds the oldest one.
    holds: int = 0
    holds_since_ms: int | None = None


class QueueConsumers(Model, kw_only=True):
    consumers: list[QueueConsumer]


class Cause(Model, kw_only=True):
    """Why work is stuck, or deserves a look. A fact that the cause does not have is None."""

    #: Stable name, such as `no-consumer`. docs/problems.md lists them.
    type: str
    #: stuck: work waits until a person acts. look: it may be as you want it.
    level: Literal["stuck", "look"] | str
    text: str
    #: Advice, with the commands that help.
    help: str = ""
    #: When it began. None if that is unknown.
    since_ms: int | None = None
    #: One line that says what fails in all queues. None for other causes.
    headline: str | None = None
    queue: str | None = None
    schedule: str | None = None
    batch: str | None = None
    node: str | None = None
    worker: str | None = None
    #: Id of the message, its group key, and why it failed last. Only with the scope `read`.
    message: str | None = None
    group: str | None = None
    reason: str | None = None
    #: Number of messages that wait for it.
    waiting: int | None = None


class Restart(Model, kw_only=True):
    """Whether a node can be restarted now, without a pause of the cluster."""

    node: str
    safe: bool
    #: Why not. Empty if it is safe.
    reason: str = ""


class Restarts(Model, kw_only=True):
    nodes: list[Restart]


class Producer(Model, kw_only=True):
    """A program that enqueued into a queue in the last hour."""

    queue: str
    worker: str
    token: str | None = None
    messages: int


class Producers(Model, kw_only=True):
    #: The most busy one first.
    producers: list[Producer]
    #: Nodes that did not answer. What was sent through them is missing.
    silent_nodes: list[str] = []


class Causes(Model, kw_only=True):
    #: The worst first.
    causes: list[Cause]
    #: Types that are muted for the queue. Empty for all queues together.
    muted: list[str] = []


class Muted(Model, kw_only=True):
    muted: list[str]


class LeasesEnded(Model, kw_only=True):
    """Messages that were taken from their workers. They are ready again."""

    #: Their number.
    messages: int
    #: The ids of the first 1,000.
    ids: list[str]


class Managed(Model, kw_only=True):
    """Result of an action on one chosen message."""

    id: str
    #: `gone`: there is no such message. `leased`: it was not changed. `stays`: it has no queue to go to.
    status: Literal["done", "gone", "leased", "stays"] | str


class AllManaged(Model, kw_only=True):
    results: list[Managed]


class PublishedMessage(Model, kw_only=True):
    #: Number of queues into which the message was enqueued.
    queues: int
    #: Number of queues that already had its dedup id.
    duplicates: int = 0


class Published(Model, kw_only=True):
    #: In the order of the request.
    messages: list[PublishedMessage]
    index: int


class ScheduleRun(Model, kw_only=True):
    """The message that a schedule sent outside of its times."""

    #: None if the schedule has a topic: each queue has its own message.
    id: str | None = None
    #: Number of queues into which it was enqueued.
    queues: int
    index: int


class OperationDone(Model, kw_only=True):
    """Result of one operation of a transaction: `messages` of an Enqueue, `results` of all others."""

    messages: list[EnqueuedMessage] = []
    results: list[Settled] = []


class Transacted(Model, kw_only=True):
    #: In the order of the request.
    operations: list[OperationDone]
    index: int


class Page(Model, kw_only=True):
    """One page of messages. The last one has no `cursor`."""

    messages: list[Message]
    cursor: str | None = None


class Reason(Model, kw_only=True):
    """A reason for which messages have failed."""

    #: Text of one message.
    reason: str
    #: Number of messages.
    count: int
    #: When the first and the last of them came into the queue.
    first_at_ms: int = 0
    last_at_ms: int = 0
    #: The texts of the others differ, in numbers and ids.
    varies: bool = False


class Reasons(Model, kw_only=True):
    #: The most frequent first.
    reasons: list[Reason]
    #: Number of messages that were looked at.
    messages: int = 0
    #: The queue has more messages.
    more: bool = False


class GroupState(Model, kw_only=True):
    """The messages of one group key."""

    group: str
    #: All ready messages, and those of them that cannot be leased before others of the group are done.
    ready: int
    blocked: int = 0
    leased: int = 0
    #: Messages that came back with a delay, and wait for their next attempt.
    delayed: int = 0
    #: When its next ready message was enqueued. None if none is ready, or the node is older than this field.
    oldest_ready_ms: int | None = None
    #: Id of the leased message that was leased first, its worker, since when, and when the lease expires. None if none
    #: is leased, or the worker is unknown.
    message: str | None = None
    worker: str | None = None
    leased_at_ms: int | None = None
    deadline_ms: int | None = None


class Purged(Model, kw_only=True):
    messages: int


class Redrive(Model, kw_only=True):
    """Options and state of a redrive."""

    #: running, done, cancelled, or failed: the queue `to` was deleted.
    state: str
    to: str | None = None
    filter: dict[str, list[Any] | dict[str, Any]] = {}
    messages_per_second: int | None = None
    max_redrives: int | None = None
    limit: int | None = None
    #: Number of messages that were moved, were checked but not moved, and are left (estimated).
    moved: int = 0
    skipped: int = 0
    left: int = 0
    begun_at_ms: int = 0
    ended_at_ms: int | None = None


class ClusterNode(Model, kw_only=True):
    id: str
    api_url: str
    peer_address: str = ""
    #: leader, follower, candidate, learner (catching up, without a vote), or unknown.
    role: str = "unknown"
    voter: bool = True
    reachable: bool = False
    match_index: int | None = None
    applied_index: int | None = None
    version: str | None = None
    #: For how long it has not answered. None: it answers.
    silent_seconds: float | None = None
    #: It said that it stops, and has not started again. None: a node of 0.4.0 says this about older nodes.
    stopping: bool | None = False
    #: How often a node has started on its data folder.
    starts: int | None = None


class Cluster(Model, kw_only=True):
    cluster_id: str
    #: Node id, or None if there is no leader.
    leader: str | None = None
    term: int = 0
    nodes: list[ClusterNode] = []


class Action(Model, kw_only=True):
    """An action of an operator."""

    at_ms: int
    #: Name of the token, or the address of a client without one.
    by: str
    #: Id of the token.
    token: str | None = None
    #: Such as `paused`, `changed` or `messages deleted`.
    did: str
    #: queue, topic, schedule, token or node.
    kind: str
    #: None for tokens and nodes.
    namespace: str | None = None
    name: str
    #: New values of the settings that changed, or how many messages were deleted.
    changes: dict[str, Any] = {}


class Activity(Model, kw_only=True):
    #: The newest first.
    actions: list[Action]
    #: Nodes that did not answer. Their actions are missing.
    silent_nodes: list[str] = []


class Changed(Model, kw_only=True):
    """Result of a change of the members."""

    #: Log entry of the change.
    index: int


class Led(Model, kw_only=True):
    leader: str


class BackedUp(Model, kw_only=True):
    """A saved backup."""

    #: Last log entry that it contains.
    index: int
    bytes: int
    #: URL of the node that made it.
    url: str


class Grant(msgspec.Struct, kw_only=True, frozen=True):
    """Allows a scope on names: on one queue, topic or schedule, or on all with a prefix, such as `orders.*`."""

    scope: Literal["produce", "consume", "read", "admin"] | str
    names: str


class Token(Model, kw_only=True):
    """A token without its text."""

    id: str
    name: str
    #: `*`: all namespaces.
    namespace: str
    grants: list[Grant]
    created_at_ms: int = 0
    #: None: it does not expire.
    expires_at_ms: int | None = None


class MadeToken(Token, kw_only=True):
    """A new token with its text, which no other answer contains. The repr does not show it."""

    token: str

    def __repr__(self) -> str:
        return f"MadeToken(id={self.id!r}, name={self.name!r})"


class TokenPage(Model, kw_only=True):
    tokens: list[Token]
    cursor: str | None = None
