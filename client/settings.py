"""Settings of queues, topics, subscriptions and schedules, with the API's field names.

Programs pass structs, which have the same defaults as a node. Answers are dicts, as the node sent them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict

import msgspec
from msgspec import structs

from raftq.client.body_encoding import as_new_message
from raftq.client.models import Attribute, NewMessage, NextMessage
from raftq.client.validation import check_fields, check_seconds
from raftq.requests import BackoffFields, GenericSchedule


class Backoff(BackoffFields, frozen=True, kw_only=True):
    """Delay of a message after a nack without `delay_seconds`: `initial_seconds` after the first failure, then `factor`
    times as long after each further one, up to `max_seconds`."""

    def __post_init__(self) -> None:
        check_fields(structs.asdict(self))


class QueueSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Settings of a queue. For limits, None means no limit."""

    #: Default length of a lease.
    lease_seconds: float = 30.0
    #: Default delay of a message.
    delay_seconds: float = 0.0
    dedup_window_seconds: float = 300.0
    #: No messages can be leased. False does not lift a pause made with `pause`: call `resume`.
    paused: bool = False
    #: How long a ready message is kept, from its enqueue or the end of its initial delay. Then it is dead-lettered, or
    #: discarded without a dead-letter queue.
    retention_seconds: float | None = None
    dead_letter_queue: str | None = None
    #: Number of failures after which a message is dead-lettered. None: 20, if there is a dead-letter queue.
    max_failures: int | None = None
    #: None: a failed message is ready again at once.
    backoff: Backoff | None = None
    #: Limits of the queue. An enqueue that would exceed them raises `Busy`.
    max_messages: int | None = None
    max_bytes: int | None = None
    #: Maximum number of leased messages with the same group key. With 1, they are handled in order.
    max_leased_per_group: int | None = None
    #: Groups take turns, so that one with many messages does not delay the others. Messages without a group are one.
    fair: bool = False
    #: How long the queue keeps how its messages ended, with their results. None: it does not.
    result_seconds: float | None = None
    #: At most this many messages are leased in any `rate_seconds`, by all workers together.
    rate_limit: int | None = None
    #: The same for the messages of each group key. The queue needs `max_leased_per_group`.
    group_rate_limit: int | None = None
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
    max_leased_per_group: int | None
    fair: bool | None
    result_seconds: float | None
    rate_limit: int | None
    group_rate_limit: int | None
    rate_seconds: float | None


class BackoffState(TypedDict):
    initial_seconds: float
    factor: float
    max_seconds: float


class QueueState(TypedDict):
    """A queue with all of its settings: see `QueueSettings`."""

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
    max_leased_per_group: int | None
    fair: bool
    result_seconds: float | None
    rate_limit: int | None
    group_rate_limit: int | None
    rate_seconds: float
    partitions: int | None


class Prefix(TypedDict):
    prefix: str


class Text(TypedDict, total=False):
    """Form of a text: one of these fields."""

    suffix: str
    equals_ignore_case: str
    wildcard: str


class Condition(TypedDict, total=False):
    """Condition on an attribute: one of these fields."""

    #: The attribute is a text that begins with this.
    prefix: str
    exists: bool
    #: The attribute exists, and is not equal to any of these values, or is not a text that begins with this prefix.
    anything_but: Sequence[Attribute] | Prefix | Text
    #: One or two limits: `[">=", 1, "<", 10]`.
    numeric: Sequence[str | float]
    #: The attribute is a text that ends with this.
    suffix: str
    #: The attribute is this text, in upper or lower case.
    equals_ignore_case: str
    #: The attribute is a text of this form, where * stands for any characters.
    wildcard: str
    #: The attribute is an IP address of this network: `10.0.0.0/24`.
    cidr: str


#: Attribute -> accepted values and conditions: `{"color": ["red", {"prefix": "dark-"}]}`. For each attribute, at least
#: one of them must match. An empty filter matches all messages. `$body` selects by the fields of a JSON body:
#: `{"$body": {"order": {"total": [{"numeric": [">", 1000]}]}}}`.
Filter = Mapping[str, Sequence[Attribute | Condition] | Mapping[str, Any]]


class TopicState(TypedDict):
    name: str
    #: Number of published messages.
    published: int
    #: Number of partitions of each queue that a subscription creates.
    partitions: int | None


class SubscriptionState(TypedDict):
    queue: str
    filter: dict[str, list[Attribute | Condition]]


class Schedule(GenericSchedule[NewMessage], frozen=True, kw_only=True):
    """Enqueues a message at set times. It has either `cron` or `interval_seconds`, and either `queue` or `topic`. The
    message of a handler names the queue: `Schedule(cron="30 2 * * *", message=report.message())`."""

    def __post_init__(self) -> None:
        check_seconds(interval_seconds=self.interval_seconds)
        if isinstance(self.message, NextMessage):
            if self.topic is not None or self.queue not in (None, self.message.queue):
                raise ValueError(f"the message names the queue {self.message.queue}: leave out `queue` and `topic`")
            if self.message.when is not None:
                raise ValueError("a schedule sends its message at each tick: leave out when")
            structs.force_setattr(self, "queue", self.message.queue)
            structs.force_setattr(self, "message", as_new_message(self.message, self.message.queue))


class ScheduleState(TypedDict):
    """A schedule with the results of its ticks."""

    name: str
    cron: str | None
    time_zone: str | None
    interval_seconds: float | None
    queue: str | None
    topic: str | None
    message: dict[str, object]
    missed: Literal["skip", "one"]
    paused: bool
    #: None: the schedule is paused, or has ended.
    next_at_ms: int | None
    #: Due time of the last tick that was not skipped.
    last_at_ms: int | None
    #: Number of ticks whose message was enqueued or published.
    ticks: int
    #: Number of ticks that were missed, or that sent nothing because of `dedup_until`.
    skipped: int
    #: Number of ticks whose message was refused, and the last reason.
    failed: int
    failure: str | None
    #: After how many ticks the schedule ends, and how many of them are left. None: it does not end.
    repeat: int | None
    left: int | None
