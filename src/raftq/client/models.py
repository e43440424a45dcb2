"""Typed models of the messages that the client sends and of the API's responses.

Fields that a newer node adds are ignored. Fields that an older node does not send have defaults.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

import msgspec

from raftq.client.log import Log
from raftq.client.validation import batch_name, check_eta, check_seconds, check_when, early_expiry
from raftq.client.values.hand_over import copy_of_body
from raftq.client.values.writing import DumpingOnce, EncodedSignal
from raftq.common.url_secrets import printable_urls
from raftq.requests import MessageFields, When

Attribute = str | int | float | bool
#: Marks a progress value that contains job checkpoints. See `client/consuming/progress_record.py`.
CHECKPOINTS_KEY = "raftq_checkpoints"

JobStatus = Literal["running", "ready", "retrying", "waiting", "scheduled", "dead", "finished"]

# Type checkers reject a misspelt state, while the decoder accepts any state that a newer node may send.
if TYPE_CHECKING:
    _JobState = Literal["ready", "delayed", "leased", "acked", "dead", "unknown"]
    _ListedState = JobStatus
else:
    _JobState = _ListedState = str

if TYPE_CHECKING:

    class _Named(Protocol):
        @property
        def name(self) -> str: ...

    #: The name of a batch, or the `Batch` itself.
    BatchName = str | _Named
else:  # at run time only `str`, since msgspec must be able to decode the field
    BatchName = str


_log = Log("raftq.client")


class _CopiedDict(dict[Any, Any]):
    __slots__ = ()


class _CopiedList(list[Any]):
    __slots__ = ()


_COPIED_TYPES: dict[type, type] = {dict: _CopiedDict, list: _CopiedList}
_PLAIN_TYPES = {copied: plain for plain, copied in _COPIED_TYPES.items()}


MESSAGE_AS_BODY = (
    "a NewMessage, or a list of them, cannot be a body, since its options would have no effect: pass the body and the "
    "options to enqueue, or call enqueue_many([NewMessage(...)]) of a queue"
)


def as_copied(body: Any) -> Any:
    """Mark a body that raftq has copied already, or encodes at once, so that a `NewMessage` does not traverse it again.

    The result equals the body, since a program's mock of `Queue.enqueue` may see it.
    """
    copied_type = _COPIED_TYPES.get(type(body))
    return body if copied_type is None else copied_type(body)


class NewMessage(MessageFields, omit_defaults=True, repr_omit_defaults=True, kw_only=True):
    """A message to enqueue. The body is bytes or any JSON value. `Queue.enqueue` describes the other fields.

    A dict or a list is copied when the message is created, so you may reuse it.

    Example::

        NewMessage(body={"order": 7}, dedup_id="order-7", priority=5)
    """

    # `body` has no default, since msgspec would omit a body that equals the default.
    body: Any
    #: Named strings, numbers and booleans that travel with the body.
    attributes: dict[str, Attribute] = msgspec.field(default_factory=dict)
    #: "json": the body is JSON text, and is stored unchanged.
    encoding: Literal["json"] | None = None
    #: When the message becomes ready, instead of `delay_seconds`: a datetime with a time zone. A time in the past means
    #: at once.
    eta: datetime | None = None
    #: The batch that the message is a part of.
    batch: BatchName | None = None
    #: Follow-up messages, sent when this message has succeeded, or as their `when` says.
    then: Then = ()

    def __post_init__(self) -> None:
        if isinstance(self.body, NextMessage):  # it would be stored as a JSON object, without its handler's codec
            raise ValueError(
                "a handler's message cannot be the body of another message: call handler.enqueue(body) or "
                "outbox.enqueue(connection, handler, body), or pass the message itself in `then`"
            )
        is_list = type(self.body) in (list, tuple, _CopiedList)
        if isinstance(self.body[0] if is_list and self.body else self.body, NewMessage):
            raise TypeError(MESSAGE_AS_BODY)
        if self.delay_seconds is not None or self.expires_seconds is not None:
            check_seconds(delay_seconds=self.delay_seconds, expires_seconds=self.expires_seconds)
        if self.eta is not None:
            check_eta(self.eta, self.delay_seconds)
        if self.expires_seconds is not None and self.wait_for is None:
            problem = early_expiry(self.expires_seconds, self.delay_seconds, self.eta)
            if problem is not None:
                _log.warning_once(problem, key="early expiry")
        if self.wait_for is not None and self.delay_seconds is None and self.eta is None:
            raise ValueError("wait_for needs a timeout: pass delay_seconds or eta")
        if self.batch is not None:
            self.batch = batch_name(self.batch)
        # Normalize an empty `then` to `()`, because msgspec omits the field from the request only if it is that
        # default.
        self.then = following(self.then) if self.then else ()
        if isinstance(self.body, (dict, list)):
            self.body = _copy_of(self.body)


def with_fields[M: NewMessage](message: M, **fields: Any) -> M:
    """Like `structs.replace`, but neither validate the options nor copy the body again."""
    changed = copy(message)
    for name, value in fields.items():
        setattr(changed, name, value)
    return changed


def _copy_of(body: Any) -> Any:
    """Like `copy_of_body`, but plain data skips the preparations for models."""
    if type(body) in _PLAIN_TYPES:
        return _PLAIN_TYPES[type(body)](body)

    try:
        return msgspec.to_builtins(body, builtin_types=(bytes,))
    except TypeError, RecursionError:
        pass

    with DumpingOnce():
        return copy_of_body(body)


class NextMessage(NewMessage, kw_only=True):
    """A follow-up message, which is sent when another message or a batch is done.

    Create it with `task.message(...)` or `handler.message(body)`. Inside `then`, it cannot have an eta, a dedup id or
    a replace key.
    """

    #: The queue that receives the message.
    queue: str
    body: Any = msgspec.UNSET
    #: If true, the body will be the result of the preceding job.
    takes_result: bool = False
    #: Which outcome of the preceding message or batch triggers this message. None: "succeeded" after a message, and
    #: "always" after a batch, unless it was cancelled or not closed in time.
    when: When | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.when is not None:
            check_when(self.when)


#: The type of `then`: one follow-up message, or a list of them.
Then = NextMessage | Sequence[NextMessage]


def following(then: Any) -> list[NextMessage]:
    """Normalize a `then` argument to a list of follow-up messages. Raises TypeError for any other value."""
    messages = list(then) if isinstance(then, Sequence) and not isinstance(then, str) else [then]
    for message in messages:
        if not isinstance(message, NextMessage):
            raise TypeError(f"then takes messages: write then=[task.message(...)], not {str(message)[:60]!r}")
        if message.eta is not None:
            raise ValueError("a message in `then` cannot have an eta: its delay_seconds count from the step before it")
    return messages


class Model(msgspec.Struct):
    """Base class of all response models. `dict(response)` works, so that a FastAPI route can return one."""

    def keys(self) -> tuple[str, ...]:
        return self.__struct_fields__

    def __getitem__(self, name: str) -> Any:
        return getattr(self, name)


class EnqueuedMessage(Model, kw_only=True):
    """The result of enqueuing one message."""

    #: The id of the message.
    id: str
    #: True if the message was dropped as a duplicate. `id` is then the id of the earlier message with the same dedup
    #: id.
    duplicate: bool = False


class Enqueued(Model, kw_only=True):
    """The result of enqueuing several messages in one request."""

    #: One entry per message, in the order of the request.
    messages: list[EnqueuedMessage]
    #: Index of the request in the Raft log.
    index: int


class DeadLetter(Model, kw_only=True):
    """Where a dead-lettered message came from, and why."""

    #: The source queue.
    queue: str
    #: Id that the message had in its source queue.
    id: str
    #: Why it was dead-lettered: max_failures, rejected (followed by ": " and the worker's reason), or retention.
    reason: str
    #: Number of failures in the source queue.
    failures: int = 0
    #: Number of deliveries in the source queue.
    deliveries: int = 0
    enqueued_at_ms: int = 0
    #: When the message was dead-lettered.
    dead_at_ms: int = 0
    #: Number of times that the message was redriven from a dead-letter queue.
    redriven: int = 0
    #: Where the job failed: up to three lines with file, line number and function, the innermost last. None if the job
    #: did not end with an exception, as after a crash.
    traceback: str | None = None


class Message(Model, kw_only=True):
    """A message that was read without a lease, as `peek` and `message` return it."""

    id: str
    #: Any JSON value, or bytes.
    body: Any = None
    #: Named values that the producer sent with the body.
    attributes: dict[str, Attribute] = {}
    #: The group key, or None.
    group: str | None = None
    #: From 0 to 9. Messages with a higher priority are delivered first.
    priority: int = 0
    #: Number of times that the message was leased.
    deliveries: int = 0
    #: Number of deliveries that were nacked or whose lease expired.
    failures: int = 0
    #: When the message was enqueued, in milliseconds since the Unix epoch.
    enqueued_at_ms: int = 0
    #: ready, delayed or leased.
    state: str | None = None
    #: Wall time at which a delayed message becomes ready.
    due_ms: int | None = None
    #: When the message expires, in milliseconds since the Unix epoch: the earlier of its `expires_seconds` and its
    #: queue's retention. None if it never does. A leased or delayed message expires only when it would become ready.
    expires_at_ms: int | None = None
    #: The worker that has leased the message. None if unknown.
    worker: str | None = None
    #: When the lease began. None if unknown.
    leased_at_ms: int | None = None
    #: Set only if the message is a dead letter from another queue.
    dead_letter: DeadLetter | None = None
    #: The reason of the last nack, if it gave one.
    nack_reason: str | None = None
    #: True if the message is delayed by a release that came after that nack.
    released: bool = False
    #: The name of the signal for which the message waits, or has waited, and whether it still waits.
    wait_for: str | None = None
    waiting: bool = False
    #: The value of that signal. None while the message waits, and after a timeout. A value that the codec cannot decode
    #: stays encoded, and testing its truth raises ValueError.
    signal: Any = None
    #: "json" if the body is still JSON text, because it has a number that Python cannot parse. Otherwise None.
    encoding: str | None = None

    def __post_init__(self) -> None:
        if self.signal is not None:
            self.signal = EncodedSignal.mark(self.signal)
        # Nodes send a body as JSON text if it is large, or has an integer beyond msgpack's 64 bits.
        if self.encoding == "json":
            try:
                self.body = msgspec.json.decode(self.body)
                self.encoding = None
            except msgspec.DecodeError:  # for example, a number beyond the range of a float
                with suppress(ValueError):
                    self.body = json.loads(self.body)
                    self.encoding = None


class LeasedMessage(Message, kw_only=True):
    """A message with its lease, as `lease` returns it. Pass its `receipt` to `ack`, `nack`, `release`, `reject` or
    `extend`.
    """

    #: Proof of this lease, with which the message is settled.
    receipt: str
    #: Fencing token. It increases with every lease, so a store that remembers the highest value can refuse stale
    #: workers.
    fence: int
    #: Estimated wall time at which the lease expires.
    deadline_ms: int = 0
    #: The last progress that an earlier attempt reported, or None. If the job has checkpoints, this is
    #: `{"raftq_checkpoints": ..., "progress": ...}`, and an `extend` with another progress erases them.
    progress: Any = None
    #: True if the queue has a rate limit or `max_leased`: do not lease more messages than you can start at once.
    rate_limited: bool = False
    #: The batch that the message is a part of.
    batch: str | None = None
    #: True if a batch or a follow-up message needs the job's result: pass it with the ack.
    needs_result: bool = False
    #: True if follow-up messages wait for this message. For a part of a batch, only those count that get its result.
    has_next_steps: bool = False
    #: The queue's `max_leased`, if it has one.
    max_leased: int | None = None


class StoredSignal(Model, kw_only=True):
    """A signal that a queue stores for messages that begin to wait later."""

    name: str
    value: Any
    #: When the queue deletes the signal, in milliseconds since the Unix epoch.
    expires_at_ms: int
    #: Whether a message has received the signal. None: unknown, because an older release stored it.
    delivered: bool | None = None

    def __post_init__(self) -> None:
        self.value = EncodedSignal.mark(self.value)


class Settled(Model, kw_only=True):
    """Result of an ack, nack, release, reject or extend for one receipt."""

    receipt: str
    #: `gone`: the lease has expired, or the message was settled in another way.
    status: Literal["done", "gone"] | str
    detail: str | None = None
    #: True if the message was cancelled, so the job should stop. Set only in the response to an extend.
    cancelled: bool = False


class Leased(Model, kw_only=True):
    messages: list[LeasedMessage]
    rate_limited: bool = False
    max_leased: int | None = None
    acked: list[Settled] = []

    def __post_init__(self) -> None:
        for message in self.messages if self.rate_limited else ():
            message.rate_limited = True
            message.max_leased = self.max_leased


class LeasedMessages(list[LeasedMessage]):
    """The list of messages that `lease` returns. Its attribute `acked` has one `Settled` for each receipt in `ack`."""

    acked: Sequence[Settled] = ()


class Results(Model, kw_only=True):
    results: list[Settled]
    #: Receipts of cancelled messages.
    cancelled: list[str] = []
    #: Why a release has delayed its messages instead of pausing their group.
    group_not_paused: str | None = None

    def __post_init__(self) -> None:
        for result in self.results if self.cancelled else ():
            result.cancelled = result.receipt in self.cancelled


class Job(Message, kw_only=True):
    """The current state of a message, or its final outcome. A queue stores outcomes for its `result_seconds`."""

    #: None for a message that has completed, unless it still exists as a dead letter.
    body: Any = None
    #: `acked`: the job succeeded. `dead`: it failed or was removed. `ready`, `delayed`, `leased`: the message is still
    #: in its queue. `jobs` also returns `unknown`: there is no such message, or its outcome is no longer stored.
    state: _JobState
    #: With `chain=True`: the queue of the step that this object describes.
    queue: str | None = None
    #: The job's return value.
    result: Any = None
    #: Why the message is dead: max_failures, retention, "rejected: why", cancelled, deleted or replaced.
    reason: str | None = None
    #: The last progress that the worker reported.
    progress: Any = None
    #: The names of the checkpoints that the job has passed, in the order in which they were saved.
    checkpoints: list[str] = []
    #: True if the message was cancelled: it is told to stop, has stopped, or was acked before it could stop.
    cancelled: bool = False
    #: The batch that the message is a part of. None if there is none, or once the message has completed.
    batch: str | None = None
    ended_at_ms: int | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the message has completed: it is acked or dead."""
        return self.state in ("acked", "dead")


def split_progress(stored: Any) -> tuple[dict[str, Any], Any]:
    """Return the job checkpoints and the reported progress in a message's stored progress value."""
    if isinstance(stored, dict) and isinstance(checkpoints := stored.get(CHECKPOINTS_KEY), dict):
        return checkpoints, stored.get("progress")
    return {}, stored


def with_checkpoints(job: Job) -> Job:
    """Return the job of a decoded response, with the job checkpoints moved out of its `progress`."""
    checkpoints, progress = split_progress(job.progress)
    if progress is job.progress:
        return job
    return msgspec.structs.replace(job, checkpoints=list(checkpoints), progress=progress)


class StoryEvent(Model, kw_only=True):
    """One event in the history of a message."""

    #: Time of the event. For `expires` and `delayed`, the future time at which the lease expires or the message becomes
    #: ready.
    at_ms: int
    #: Type of the event: enqueued, failed, expired, released, rejected, acked, dead-lettered, redriven, cancelled,
    #: leased, expires, delayed or removed.
    did: str
    #: Human-readable description of the event.
    text: str
    #: The queue that the message was in at the time, and its id in that queue.
    queue: str
    id: str
    #: The worker that made the attempt, or the token that enqueued or cancelled the message.
    by: str | None = None
    #: When an attempt began, and why it failed.
    began_at_ms: int | None = None
    reason: str | None = None


class MessageHold(Model, kw_only=True):
    """A reason why a lease would not deliver a message now."""

    #: quarantine, paused, paused-group, delay, signal, group-rate-limit, group-limit, rate-limit or lease-limit.
    type: str
    #: The reason in words.
    text: str
    #: When a delay, a wait or a timed pause ends.
    until_ms: int | None = None


class NextStep(Model, kw_only=True):
    """A follow-up message (`then`) that has not been sent yet."""

    #: None if the token has no scope on the queue.
    queue: str | None = None
    when: Literal["succeeded", "failed", "always"] | str
    #: 0 if the step follows the message or its batch. Otherwise it follows the last listed step of a lower depth.
    depth: int = 0
    #: The step in words.
    text: str


class ChainStep(Model, kw_only=True):
    """A later step or an error callback of a message's chain."""

    #: None if the step is unsent or unknown.
    id: str | None = None
    queue: str | None = None
    #: 0 if the step follows the message. Otherwise it follows the last listed step of a lower depth.
    depth: int = 0
    #: The task and its arguments, as far as they are stored. None if the step is unknown.
    call: str | None = None
    #: `dead` if the chain has failed at this step, unless the step was cancelled and has succeeded anyway. `unknown`
    #: also if the token may not read its queue.
    state: Literal["unsent", "ready", "delayed", "leased", "acked", "dead", "unknown"] | str
    #: The state in words.
    text: str
    #: The result of a chain that has succeeded, in one of its steps, or of a step that was cancelled and acked.
    #: It is a JSON value.
    result: Any = None


class AttemptLog(Model, kw_only=True):
    """The log and the traceback of one attempt."""

    #: The queue that the message was in, and its id there.
    queue: str
    id: str
    #: The message's `deliveries` in that attempt.
    delivery: int
    #: About when the attempt began. Without a log, when it failed.
    at_ms: int
    #: The lines of a task or handler with `keep_log`.
    log: str | None = None
    traceback: str | None = None


class MessageStory(Model, kw_only=True):
    """The history of a message: its current state and its events."""

    id: str
    state: _JobState
    #: Human-readable description of the current state.
    text: str
    #: The queue that the message is in or completed in, and its id in that queue.
    queue: str
    now_id: str
    #: Number of earlier attempts whose events are no longer stored.
    earlier_attempts: int = 0
    #: The message's events, oldest first.
    events: list[StoryEvent]
    #: What keeps a lease from delivering the message. Empty for a ready message that needs only a worker.
    holds: list[MessageHold] = []
    #: The first 20 follow-ups that wait for the message or for its batch.
    next_steps: list[NextStep] = []
    #: The steps that the message's end has sent, and all that follow them, depth first. None if that is unknown.
    chain: list[ChainStep] | None = None
    #: With `logs=True`: the logs and tracebacks of the last ten attempts that have ended, the oldest first.
    logs: list[AttemptLog] = []
    #: With `logs=True`: why some may be missing.
    logs_note: str | None = None


class Jobs(Model, kw_only=True):
    #: In the order of the requested ids. The node may return fewer jobs than were requested.
    jobs: list[Job]


class FailedPart(Model, kw_only=True):
    """The part, or the step before a part, whose failure has cancelled a batch with `dead="cancel"`."""

    #: The queue in which the job has failed. None if the token has no scope on that queue.
    queue: str | None = None
    #: The id that the message had in that queue. None if the token has no scope on that queue.
    id: str | None = None
    #: `retention`, or `rejected` or `max_failures` with the worker's error. None without `read` on that queue.
    reason: str | None = None


class BatchState(Model, kw_only=True):
    """The state of a batch, with the counts of its parts by outcome."""

    name: str
    #: `open`: more parts may be added. `closed`: the batch waits for its parts. `done`: its follow-up messages were
    #: sent. `failed`: it was not closed in time, so it sends only its error callbacks.
    state: Literal["open", "closed", "done", "failed"] | str
    #: Number of messages that were added to the batch so far.
    parts: int = 0
    #: Number of parts that have not completed.
    left: int = 0
    #: Number of the parts in `left` that are dead letters.
    dead_letters: int = 0
    #: Number of parts that have succeeded.
    acked: int = 0
    #: Number of parts that were cancelled.
    cancelled: int = 0
    #: Number of the batch's messages that ended without success: deleted, purged, discarded, replaced, or acked as dead
    #: letters.
    lost: int = 0
    created_at_ms: int = 0
    #: When the batch fails unless it is closed first. None once it is closed.
    fails_at_ms: int | None = None
    ended_at_ms: int | None = None
    #: Up to 10 queues that hold the batch's dead letters. Not set by `create` and `close`.
    dead_letter_queues: list[str] = []
    #: Name of the token that cancelled the batch, or "" after a failure or if no token was required. None if it was not
    #: cancelled.
    cancelled_by: str | None = None
    #: With `dead="cancel"`: the failure that has cancelled the batch. It is stored for the batch's `result_seconds`.
    failed_part: FailedPart | None = None

    @property
    def is_cancelled(self) -> bool:
        """Whether the batch was cancelled. Its `state` still becomes `done` when its last part has ended."""
        return self.cancelled_by is not None

    @property
    def has_ended(self) -> bool:
        """Whether the batch is done or has failed, and no error callback waits for its parts."""
        return self.ended_at_ms is not None


class BatchCancellation(Model, kw_only=True):
    """One step of the cancellation of a batch."""

    batch: BatchState
    cursor: str | None = None


class Parts(NamedTuple):
    """How the work before a follow-up message ended: the messages of a batch, or a single message,
    counted by outcome.
    """

    #: Name of the batch. None if the follow-up message follows a single message.
    batch: str | None
    acked: int
    cancelled: int
    #: Number of preceding messages that ended without success: deleted, purged, discarded, replaced, or acked as dead
    #: letters.
    lost: int


class FailedJob(NamedTuple):
    """The job whose failure has triggered an error callback of its chain, or of a batch with `dead="cancel"`."""

    queue: str
    #: The id that the message had in that queue.
    id: str
    #: Why it failed: `rejected` or `max_failures`, followed by ": " and the worker's reason if there is one, or
    #: `retention`, `cancelled`, `deleted` or `replaced`.
    reason: str


class PendingPart(Model, kw_only=True):
    """A part of a batch that has not completed yet."""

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
    #: What keeps a lease from delivering the message. Empty for a ready message that needs only a worker.
    holds: list[MessageHold] = []


class PendingParts(Model, kw_only=True):
    """Up to 10 parts of a batch that have not completed: leased parts first, then dead letters."""

    parts: list[PendingPart]
    #: False if the batch may be waiting for more messages than are listed. If true, the rest of the batch's `left`
    #: count consists of follow-up messages that have not been sent yet.
    complete: bool = False


class BatchResults(Model, kw_only=True):
    results: list[Any]
    cursor: str | None = None


class Cancelled(Model, kw_only=True):
    state: str


class QueueCancellations(Model, kw_only=True):
    queue: str
    ids: list[str]
    cursor: int
    incomplete: bool


class CancellationsByQueue(Model, kw_only=True):
    queues: list[QueueCancellations]


class QueueConsumer(Model, kw_only=True):
    """A worker that leases messages of a queue."""

    #: The worker's name: `HOST:PID` or `NAME@HOST:PID` for a Python client, or whatever another client sends.
    worker: str
    #: True if the worker has a long poll waiting now.
    waiting: bool = False
    #: Number of messages that the worker has leased since the current leader took over.
    leased: int = 0
    asked_at_ms: int = 0
    #: Number of messages that the worker holds now, and when it leased the oldest of them.
    holds: int = 0
    holds_since_ms: int | None = None
    #: The raftq version of a Python worker. None for other clients.
    version: str | None = None
    #: The version of the worker's application, and when the worker started. None if the worker or the node does not
    #: report them.
    app_version: str | None = None
    started_at_ms: int | None = None
    #: False if the worker has stopped requesting messages and extending leases.
    live: bool | None = None


class QueueConsumers(Model, kw_only=True):
    consumers: list[QueueConsumer]


class ListedJob(Model, kw_only=True):
    """A job in the result of `list_jobs` or `schedule_runs`. Fields that do not apply to its state are None."""

    #: The queue or partition that holds the message, or from which it was archived.
    queue: str
    id: str
    state: _ListedState
    #: The first 200 bytes of the body, as JSON text. None for a binary body.
    preview: str | None = None
    #: The message's attribute `kind`, or its Celery or Django task, or else the only handler of its queue.
    handler: str | None = None
    #: How often a worker got the message. For a dead letter, these are the attempts in its queue of origin.
    attempts: int = 0
    error: str | None = None
    #: A worker has released the job, so its `error` may be outdated.
    released: bool = False
    enqueued_at_ms: int = 0
    worker: str | None = None
    started_at_ms: int | None = None
    #: The name of the signal for which the job waits until `due_ms`.
    wait_for: str | None = None
    #: After a wait: the name of the signal, and either the first 200 bytes of its value as JSON text, or `timed_out`.
    #: An archive without bodies keeps only the name.
    waited_for: str | None = None
    signal: str | None = None
    timed_out: bool = False
    due_ms: int | None = None
    ended_at_ms: int | None = None
    #: How a finished job left its queue, such as `acked` or `dead`.
    outcome: str | None = None
    #: The queue that a dead letter came from.
    origin: str | None = None
    #: The schedule that sent the message, and the time of its tick.
    schedule: str | None = None
    tick_at_ms: int | None = None


class QueueRest(Model, kw_only=True):
    """A queue that may have more jobs than a page of `list_jobs` shows."""

    queue: str
    cursor: str


class JobPage(Model, kw_only=True):
    """The result of `list_jobs`."""

    jobs: list[ListedJob]
    #: Continues with the next queues. None after the last queue.
    cursor: str | None = None
    rest: list[QueueRest] = []
    #: Sentences that say why jobs may be missing, for example because the archive is off.
    notes: list[str] = []
    #: The cluster's time, to which durations and due times refer.
    now_ms: int = 0


class ScheduleRuns(Model, kw_only=True):
    """The result of `schedule_runs`."""

    runs: list[ListedJob]
    #: Sentences that say why runs may be missing, for example because the archive is off.
    notes: list[str] = []
    now_ms: int = 0


class Quarantine(Model, kw_only=True):
    """A queue, topic, batch or schedule that is stopped, because a defect of raftq occurred in it."""

    #: `task` is background work that belongs to none of the others, such as the cleanup of a deleted queue.
    kind: Literal["queue", "topic", "batch", "schedule", "task"] | str
    name: str
    #: Index of the log entry that failed.
    entry: int
    #: The class of the exception.
    error: str
    #: Where in the source of raftq the exception was raised.
    place: str
    #: The release of raftq in which the entry failed.
    release: str
    since_ms: int
    #: The queue that has received dead letters, follow-ups, published messages or ticks in place of the quarantined
    #: queue, or None if there is no such message.
    holding_queue: str | None = None
    #: Number of messages in `holding_queue`.
    held_messages: int = 0


class Quarantines(Model):
    quarantines: list[Quarantine]


class Cause(Model, kw_only=True):
    """A diagnostic finding: why work is stuck, or something that deserves attention.

    Fields that do not apply are None.
    """

    #: Stable identifier, such as `no-consumer`. docs/reference/causes.md lists all types.
    type: str
    #: Severity. `stuck`: work waits until a person acts. `look`: worth checking, but may be intended.
    level: Literal["stuck", "look"] | str
    #: What is wrong, in a sentence.
    text: str
    #: Advice, with the commands that help.
    help: str = ""
    #: When the condition began, or None if that is unknown.
    since_ms: int | None = None
    #: A one-line summary, if the finding affects all queues. None for other findings.
    headline: str | None = None
    queue: str | None = None
    #: If `queue` is a partition, and a pause or a setting is the cause: the queue to resume or change.
    partitioned_queue: str | None = None
    topic: str | None = None
    schedule: str | None = None
    batch: str | None = None
    node: str | None = None
    worker: str | None = None
    #: Id of the affected message. Set only for tokens with the `read` scope.
    message: str | None = None
    #: The group key of that message. Set only for tokens with the `read` scope.
    group: str | None = None
    #: The reason of that message's last failure. Set only for tokens with the `read` scope.
    reason: str | None = None
    #: Number of messages that are waiting because of this problem.
    waiting: int | None = None
    #: For a stopped group: the id of the failed job's dead letter, if one was found. Set only with the `read` scope.
    dead_letter: str | None = None
    #: The queue that has this dead letter.
    dead_letter_queue: str | None = None


class Restart(Model, kw_only=True):
    """Whether a node can be restarted now without making the cluster unavailable."""

    node: str
    safe: bool
    #: Why a restart is not safe. Empty if it is safe.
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
    """The result of `producers`."""

    #: Sorted by activity, busiest first.
    producers: list[Producer]
    #: Nodes that did not respond. Messages that were enqueued through them are not counted.
    silent_nodes: list[str] = []


class Causes(Model, kw_only=True):
    #: Sorted by severity, worst first.
    causes: list[Cause]
    #: Types of diagnostic findings that are muted for the queue. Empty in the response for all queues.
    muted: list[str] = []
    #: If there are no causes: `queue`, `failed`, `attempts` and `since_ms` for each queue with failed attempts.
    recent_failures: list[dict[str, Any]] = []


class Muted(Model, kw_only=True):
    muted: list[str]


class LeasesEnded(Model, kw_only=True):
    """The result of `end_leases`: messages that were taken from their workers."""

    #: Number of messages whose leases were ended.
    messages: int
    #: Ids of the first 1,000 of these messages.
    ids: list[str]


class Managed(Model, kw_only=True):
    """Result of a bulk action (delete, make ready or redrive) for one message id."""

    id: str
    #: `gone`: there is no such message. `leased`: the message is leased, and was not changed. `stays`: it has no queue
    #: to be redriven to. `waiting`: it waits for a signal, and was not redriven.
    status: Literal["done", "gone", "leased", "stays", "waiting"] | str


class EditedMessage(Model, kw_only=True):
    """The result of `edit_message`: the queue and the id of the copy."""

    queue: str
    id: str


class RescheduledMessage(Model, kw_only=True):
    """The result of `reschedule_message`."""

    #: When the message becomes ready, by the cluster's clock.
    due_ms: int


class JobLookup(Model, kw_only=True):
    job: Job | None


class AllManaged(Model, kw_only=True):
    results: list[Managed]


class PublishedMessage(Model, kw_only=True):
    """The result of publishing one message."""

    #: Number of queues into which the message was enqueued.
    queues: int
    #: Number of queues that dropped the message as a duplicate.
    duplicates: int = 0


class Published(Model, kw_only=True):
    """The result of `publish`."""

    #: One entry per message, in the order of the request.
    messages: list[PublishedMessage]
    index: int


class ScheduleRun(Model, kw_only=True):
    """The result of `run_schedule`, which sends a schedule's message on demand."""

    #: Id of the message. None if the schedule publishes to a topic, since each queue then gets its own message.
    id: str | None = None
    #: Number of queues into which the message was enqueued.
    queues: int
    index: int
    #: True if nothing was sent, because an earlier run still holds the id of `dedup_until`. `id` names that run.
    duplicate: bool = False


class OperationDone(Model, kw_only=True):
    """Result of one operation of a transaction: `messages` for an Enqueue, `results` for all other operations."""

    messages: list[EnqueuedMessage] = []
    results: list[Settled] = []


class Transacted(Model, kw_only=True):
    """The result of a transaction."""

    #: One entry per operation, in the order of the request.
    operations: list[OperationDone]
    index: int


class Page(Model, kw_only=True):
    """One page of messages. `cursor` is None on the last page."""

    messages: list[Message]
    cursor: str | None = None


class Reason(Model, kw_only=True):
    """A failure reason, with the number of messages that failed for it."""

    #: The failure reason of one sample message.
    reason: str
    #: Number of messages.
    count: int
    #: When the first and the last of these messages entered the queue.
    first_at_ms: int = 0
    last_at_ms: int = 0
    #: True if the other messages in this count have a reason that differs from the sample in numbers or ids.
    varies: bool = False
    #: Up to 5 different texts of these messages.
    texts: list[str] = []
    #: Queue of origin -> number of its dead letters among these messages.
    origins: dict[str, int] = {}
    #: Number of these messages that are delayed until a retry.
    retries: int = 0


class Origins(Model, kw_only=True):
    """The result of `origins`."""

    #: Queue of origin -> number of its dead letters, the highest number first.
    origins: dict[str, int]
    #: True if the numbers are extrapolated, because the queue is large or has just changed.
    estimated: bool = False


class Reasons(Model, kw_only=True):
    """The result of `reasons`."""

    #: Sorted by count, most frequent first.
    reasons: list[Reason]
    #: Number of messages that were scanned.
    messages: int = 0
    #: True if the queue has more messages than were scanned.
    more: bool = False
    #: True if the scan began with the newest message, as it does in a queue with dead letters.
    newest: bool = False
    #: Number of scanned messages whose reasons are not among the 1,000 most frequent.
    unlisted: int = 0


class GroupState(Model, kw_only=True):
    """The message counts and lease state of one group key."""

    group: str
    #: Number of ready messages, and how many of them cannot be leased until earlier messages of the group are done.
    ready: int
    blocked: int = 0
    leased: int = 0
    #: Number of messages that were returned with a delay and are waiting for their next attempt.
    delayed: int = 0
    #: When the group's next ready message was enqueued. None if no message is ready.
    oldest_ready_ms: int | None = None
    #: The group's oldest lease: message id, worker, start and deadline. None if no message is leased, or the worker is
    #: unknown.
    message: str | None = None
    worker: str | None = None
    leased_at_ms: int | None = None
    deadline_ms: int | None = None
    #: The group's pause, with `source`, `by`, `since_ms` and `until_ms`. None if the group is not paused.
    pause: dict[str, Any] | None = None


class Purged(Model, kw_only=True):
    messages: int


class MoveStep(Model, kw_only=True):
    """One step of moving all messages of a queue to another queue."""

    #: Number of messages that this step has moved.
    moved: int = 0
    #: Number of messages that are not moved yet.
    left: int = 0
    #: False if another step has work to do.
    done: bool = False
    #: Whether the moved queue is quarantined.
    quarantined: bool = False
    #: Whether this step has created the target.
    created: bool = False
    #: Number of messages that the queue had counted, but not stored.
    missing: int = 0
    #: Ids of up to 20 messages that stay in the queue because they are unreadable.
    unreadable: list[str] = []
    #: The queue with the messages that arrived during the quarantine, if there are any. Move it next.
    holding_queue: str | None = None
    #: Number of moved messages that have lost their replace key, because a message of the target has the same key.
    lost_replace_keys: int = 0
    #: Number of stored signals that this step has copied.
    signals: int | None = None
    #: Number of stored signals that were not copied: unreadable, refused with `partial`, or different in the target.
    lost_signals: int = 0
    #: The groups that this step has paused in the target, because they are paused in the queue.
    paused_groups: list[str] = []


class Redrive(Model, kw_only=True):
    """Options and state of a redrive."""

    #: running, done, cancelled, or failed (the destination queue `to` was deleted).
    state: str
    to: str | None = None
    filter: dict[str, list[Any] | dict[str, Any]] = {}
    messages_per_second: int | None = None
    max_redrives: int | None = None
    limit: int | None = None
    #: Number of messages that were moved.
    moved: int = 0
    #: Number of messages that were examined but not moved.
    skipped: int = 0
    #: Estimated number of messages that remain.
    left: int = 0
    begun_at_ms: int = 0
    ended_at_ms: int | None = None


class ClusterNode(Model, kw_only=True):
    """A member of the cluster."""

    id: str
    api_url: str
    peer_address: str = ""
    #: leader, follower, candidate, learner (catching up, without a vote), standby, or unknown.
    role: str = "unknown"
    voter: bool = True
    reachable: bool = False
    match_index: int | None = None
    applied_index: int | None = None
    version: str | None = None
    #: How long the node has not responded. None if it responds.
    silent_seconds: float | None = None
    #: True if the node announced its shutdown and has not started again.
    stopping: bool = False
    #: Number of times that a node has started on this data folder.
    starts: int | None = None
    #: True for a standby: it stores the whole log, and neither votes nor leads.
    standby: bool = False
    #: For a standby: the seconds of acknowledged work that it lacks. None if that is unknown, or it has no data yet.
    lag_seconds: float | None = None
    #: For a standby: the Unix time in milliseconds up to which it has everything that was acknowledged.
    recovery_point_ms: int | None = None
    #: For a standby or a learner: True if it lacks disk space. Such a learner does not become a voter.
    disk_low: bool = False
    #: While the node copies the data: preparing (the leader reads it), sending or loading. Only the leader knows this.
    copy_stage: str | None = None
    #: The bytes that are done in this stage of the copy. None if unknown.
    copy_bytes: int | None = None
    #: The size of the copy. None until the leader has prepared it.
    copy_total_bytes: int | None = None
    #: Why the responding node cannot connect to this one, although a process runs at its address. Otherwise None.
    handshake_failure: str | None = None


class Halt(Model, kw_only=True):
    """Nodes have stopped applying the log, because an entry raised an exception."""

    #: Log index of the entry.
    index: int
    #: The name of the exception's class, and where it was raised.
    error: str = ""
    place: str = ""
    #: The nodes that have halted, that are known to have applied the entry, and that have not promised to skip it.
    halted: list[str] = []
    passed: list[str] = []
    missing: list[str] = []
    #: Why the halt does not end by itself, and what to do.
    reason: str = ""
    advice: str = ""
    #: The command with which a person voids the entry, and what that risks. Empty if there is none.
    command: str = ""
    risk: str = ""


class Verification(Model, kw_only=True):
    """The result of comparing the data of all nodes, and of verifying its checksums."""

    index: int
    at_ms: int
    age_seconds: float
    #: passed, failed, or unfinished (nothing wrong was found, but not all nodes took part).
    result: str
    #: Node id -> equal, differs, damaged, undecided, incomparable or unfinished.
    nodes: dict[str, str] = {}


class VerificationStarted(Model, kw_only=True):
    index: int


class Recovery(Model, kw_only=True):
    """A run of `raftq recover`, which made `node` of the cluster `old_cluster_id` the new cluster `cluster_id`."""

    cluster_id: str
    old_cluster_id: str
    node: str
    at_ms: int
    #: The recovery point: the new cluster has everything that the old one acknowledged before this time.
    point_ms: int
    #: Timestamp of the last log entry that the new cluster has from the old one.
    last_entry_ms: int
    #: True if the nodes of the old cluster stop serving clients when they reach the new one.
    stops_old_site: bool = False
    #: Timestamp of the last entry that was known to be committed. None if a release up to 0.9.0 wrote the record.
    committed_ms: int | None = None


class Cluster(Model, kw_only=True):
    """The members and the leader of a cluster, as one node sees them."""

    cluster_id: str
    #: Id of the leader, or None if there is no leader.
    leader: str | None = None
    term: int = 0
    nodes: list[ClusterNode] = []
    #: The last verification of the data that has ended, or None.
    verification: Verification | None = None
    #: True while a verification runs.
    verifying: bool = False
    #: Ids of the members that have exited because their data is damaged.
    damaged: list[str] = []
    #: None unless a node has halted.
    halt: Halt | None = None
    #: The recoveries from which this cluster descends, the oldest first.
    recoveries: list[Recovery] = []
    #: False if the responding node cannot serve now, for example because its disk hangs. `leader` may then be outdated.
    ready: bool = True
    #: By how much the nodes' clocks are ahead of cluster time, after they jumped by more than a week. Normally 0.
    clock_jump_seconds: float = 0.0
    #: The version of the rules that the cluster's queues follow.
    machine_version: int = 0
    #: Ids of the members that hold back a newer machine version, because they are not upgraded or have not connected.
    upgrade_waits_for: list[str] = []


class ClocksAccepted(Model, kw_only=True):
    moved_seconds: float


class Action(Model, kw_only=True):
    """An activity log entry: one action of an operator."""

    at_ms: int
    #: Who acted: the token's name, or the client's address if it had no token.
    by: str
    #: Id of the token.
    token: str | None = None
    #: The action, such as `paused`, `changed` or `messages deleted`.
    did: str
    #: Type of the affected object: queue, topic, schedule, token or node.
    kind: str
    #: Namespace of the affected object. None for tokens and nodes.
    namespace: str | None = None
    name: str
    #: New values of the settings that changed, or how many messages were deleted.
    changes: dict[str, Any] = {}


class Activity(Model, kw_only=True):
    """The result of `activity`."""

    #: Sorted by time, newest first.
    actions: list[Action]
    #: Nodes that did not respond. The actions that they recorded are missing.
    silent_nodes: list[str] = []


class Changed(Model, kw_only=True):
    """Result of a membership change."""

    #: Index of the change in the Raft log.
    index: int


class Led(Model, kw_only=True):
    leader: str


class BackedUp(Model, kw_only=True):
    """A saved backup."""

    #: Index of the last Raft log entry that the backup contains.
    index: int
    bytes: int
    #: URL of the node that made the backup.
    url: str

    def __repr__(self) -> str:
        return f"BackedUp(index={self.index}, bytes={self.bytes}, url={printable_urls(self.url)!r})"


class Grant(msgspec.Struct, kw_only=True, frozen=True):
    """A permission of a token: one scope on one queue, topic or schedule, or on all names with a prefix, such as
    `orders.*`.
    """

    scope: Literal["produce", "consume", "read", "cancel", "admin"] | str
    #: A name, or a prefix followed by `*`.
    names: str


class Token(Model, kw_only=True):
    """A token's metadata, without its secret."""

    id: str
    name: str
    #: The namespace in which the grants apply, or `*` for all namespaces.
    namespace: str
    grants: list[Grant]
    created_at_ms: int = 0
    #: None if the token does not expire.
    expires_at_ms: int | None = None


class MadeToken(Token, kw_only=True):
    """A newly created token with its secret, which no other response contains. The repr hides the secret."""

    token: str

    def __repr__(self) -> str:
        return f"MadeToken(id={self.id!r}, name={self.name!r})"


class TokenPage(Model, kw_only=True):
    tokens: list[Token]
    cursor: str | None = None
