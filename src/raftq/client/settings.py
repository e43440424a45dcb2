"""The client's types for the settings of queues, topics, subscriptions and schedules, with the API's field names.

Programs pass structs, which have the same defaults as a node. Responses are dicts, exactly as the node sent them.
"""

from collections.abc import Mapping, Sequence
from datetime import tzinfo
from typing import Any, Literal, NotRequired, TypedDict

import msgspec
from msgspec import structs

from raftq.client.encoding.body_encoding import as_new_message
from raftq.client.models import Attribute, NewMessage, NextMessage
from raftq.client.validation import check_fields, check_seconds
from raftq.requests import BackoffFields, GenericSchedule


class Backoff(BackoffFields, frozen=True, kw_only=True):
    """Exponential backoff for a nack without `delay_seconds`: `initial_seconds` after the first failure, multiplied
    by `factor` after each further failure, up to `max_seconds`.

    Example::

        Backoff(initial_seconds=1, max_seconds=60)  # 1, 2, 4, ... 60 seconds
    """

    def __post_init__(self) -> None:
        check_fields(structs.asdict(self))


class QueueSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Settings of a queue. For limits, None means no limit.

    Example::

        await queue.define(QueueSettings(dead_letter_queue="mails.dead", max_failures=5))
    """

    #: Default length of a lease.
    lease_seconds: float = 30.0
    #: Default delay of a message.
    delay_seconds: float = 0.0
    #: How long the queue remembers a message's `dedup_id`.
    dedup_window_seconds: float = 300.0
    #: If true, no messages can be leased. False does not undo a pause made with `pause`: call `resume`.
    paused: bool = False
    #: How long a ready message is retained, counted from its enqueue or the end of its initial delay. It is then
    #: dead-lettered, or discarded if there is no `dead_letter_queue`.
    retention_seconds: float | None = None
    #: The queue that receives the messages that are rejected, fail too often or expire. None: failed messages go to
    #: `QUEUE.dead`, and expired ones are discarded.
    dead_letter_queue: str | None = None
    #: Number of failures after which a message is dead-lettered. None: 20, if there is a `dead_letter_queue`.
    max_failures: int | None = None
    #: Retry delay after a nack. None: a failed message is ready again at once.
    backoff: Backoff | None = None
    #: Maximum number of messages in the queue. An enqueue that would exceed it raises `Busy`.
    max_messages: int | None = None
    #: Maximum size of the queue in bytes. An enqueue that would exceed it raises `Busy`.
    max_bytes: int | None = None
    #: Maximum number of messages that are leased at once, by all workers together.
    max_leased: int | None = None
    #: Maximum number of leased messages with the same group key. With 1, they run one at a time, but
    #: continue after a dead letter. For an order, set `strict_order`.
    max_leased_per_group: int | None = None
    #: Serve the groups round robin, so that a group with many messages does not delay the others. Messages without a
    #: group key count as one group.
    fair: bool = False
    #: Run each group in order, and stop it when one of its messages fails for good, until that message is redriven or
    #: skipped. It implies `max_leased_per_group=1`. None: an existing queue keeps its value.
    strict_order: bool | None = None
    #: How long the queue stores the outcomes and results of completed messages. None: it does not store them.
    result_seconds: float | None = None
    #: At most this many messages are leased in any window of `rate_seconds`, by all workers together.
    rate_limit: int | None = None
    #: Like `rate_limit`, but per group key. The queue needs `max_leased_per_group`.
    group_rate_limit: int | None = None
    #: Length of the window of `rate_limit` and `group_rate_limit`.
    rate_seconds: float = 1.0
    #: Number of partitions, which are the queues `name.0`, `name.1` and so on. It cannot be changed later.
    partitions: int | None = None

    def __post_init__(self) -> None:
        check_fields(structs.asdict(self))


class QueueChanges(TypedDict, total=False):
    """Settings to change. None restores a default. Settings that are left out keep their values."""

    lease_seconds: float | None
    delay_seconds: float | None
    dedup_window_seconds: float | None
    paused: bool | None
    retention_seconds: float | None
    dead_letter_queue: str | None
    max_failures: int | None
    backoff: Backoff | None
    max_messages: int | None
    max_bytes: int | None
    max_leased: int | None
    max_leased_per_group: int | None
    fair: bool | None
    strict_order: bool | None
    result_seconds: float | None
    rate_limit: int | None
    group_rate_limit: int | None
    rate_seconds: float | None


class BackoffState(TypedDict):
    """The `Backoff` of a queue, as a node reports it."""

    initial_seconds: float
    factor: float
    max_seconds: float


class PauseState(TypedDict):
    """The origin and the end time of a queue's pause."""

    source: Literal["operator", "worker"]
    #: Name of the worker or of the operator's token. None if it is unknown, or if the caller's token lacks the scope
    #: `read`.
    by: str | None
    since_ms: int | None
    #: None: the queue stays paused until it is resumed.
    until_ms: int | None
    #: Only for a group that has stopped at a failure: the id of the failed message.
    failed_message: NotRequired[str]


class QueueState(TypedDict):
    """A queue with the current values of all its settings. `QueueSettings` explains each setting."""

    name: str
    lease_seconds: float
    delay_seconds: float
    dedup_window_seconds: float
    paused: bool
    retention_seconds: float | None
    dead_letter_queue: str | None
    max_failures: int | None
    backoff: BackoffState | None
    max_messages: int | None
    max_bytes: int | None
    max_leased: int | None
    max_leased_per_group: int | None
    fair: bool
    strict_order: bool
    result_seconds: float | None
    rate_limit: int | None
    group_rate_limit: int | None
    rate_seconds: float
    partitions: int | None
    #: Missing unless an operator or a worker has paused the queue.
    pause: NotRequired[PauseState]


class Prefix(TypedDict):
    """A prefix for `anything_but` in a filter."""

    prefix: str


class Text(TypedDict, total=False):
    """A text pattern for `anything_but` in a filter. Set exactly one of the fields."""

    suffix: str
    equals_ignore_case: str
    wildcard: str


class Condition(TypedDict, total=False):
    """A filter condition on an attribute. Set exactly one of the fields."""

    #: Matches a string that begins with this prefix.
    prefix: str
    exists: bool
    #: Matches if the attribute exists and equals none of these values, or does not match this prefix or text pattern.
    anything_but: Sequence[Attribute] | Prefix | Text
    #: Matches a number within one or two bounds: `[">=", 1, "<", 10]`.
    numeric: Sequence[str | float]
    #: Matches a string that ends with this suffix.
    suffix: str
    #: Matches this string, ignoring case.
    equals_ignore_case: str
    #: Matches a string against this pattern, where * stands for any characters.
    wildcard: str
    #: Matches an IP address in this network: `10.0.0.0/24`.
    cidr: str


#: Attribute -> accepted values and conditions: `{"color": ["red", {"prefix": "dark-"}]}`. For each attribute, at least
#: one of them must match. An empty filter matches all messages. `$body` selects by the fields of a JSON body:
#: `{"$body": {"order": {"total": [{"numeric": [">", 1000]}]}}}`.
Filter = Mapping[str, Sequence[Attribute | Condition] | Mapping[str, Any]]


class TopicState(TypedDict):
    """A topic and the number of its messages."""

    name: str
    #: Number of published messages.
    published: int
    #: Number of partitions of each queue that a subscription creates.
    partitions: int | None


class SubscriptionState(TypedDict):
    """A subscribed queue and its filter."""

    queue: str
    filter: dict[str, list[Attribute | Condition]]
    #: Present if the subscription was made through SNS.
    sns: NotRequired[bool]


class Schedule(GenericSchedule[NewMessage], frozen=True, kw_only=True):
    """Enqueues a message at set times. Pass it to `define_schedule`.

    Set either `cron` or `interval_seconds`, and either `queue` or `topic`. A message made by a handler already
    names its queue.

    Example::

        Schedule(cron="30 2 * * *", time_zone="Europe/Berlin", message=report.message())
    """

    def __post_init__(self) -> None:
        check_seconds(interval_seconds=self.interval_seconds)
        if isinstance(self.time_zone, tzinfo):
            name = getattr(self.time_zone, "key", None) or "Europe/Berlin"
            raise TypeError(f"time_zone takes the name of a time zone: write time_zone={name!r}")
        if callable(self.message):
            name = getattr(self.message, "__name__", "handler")
            raise TypeError(f"message takes a message, not a function: write message={name}.message(body)")
        if isinstance(self.message, NextMessage):
            if self.topic is not None or self.queue not in (None, self.message.queue):
                raise ValueError(f"the message names the queue {self.message.queue}: leave out `queue` and `topic`")
            if self.message.when is not None:
                raise ValueError("a schedule sends its message at each tick: leave out when")
            structs.force_setattr(self, "queue", self.message.queue)
            structs.force_setattr(self, "message", as_new_message(self.message, self.message.queue))


class ScheduleState(TypedDict):
    """A schedule's definition, with the counts of its ticks."""

    name: str
    cron: str | None
    time_zone: str | None
    interval_seconds: float | None
    queue: str | None
    topic: str | None
    message: dict[str, object]
    missed: Literal["skip", "one"]
    paused: bool
    #: Time of the next tick. None if the schedule is paused or has finished.
    next_at_ms: int | None
    #: Due time of the schedule's last run (tick) that was not skipped.
    last_at_ms: int | None
    #: Number of ticks whose message was enqueued or published.
    ticks: int
    #: Number of scheduled runs (ticks) that were missed, or whose message was dropped as a duplicate under
    #: `dedup_until`.
    skipped: int
    #: Number of ticks whose message was refused, and the reason of the last refusal.
    failed: int
    failure: str | None
    #: Total number of ticks after which the schedule finishes, and how many are left. None: it repeats forever.
    repeat: int | None
    left: int | None
