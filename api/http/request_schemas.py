"""The structs that requests are decoded into.

A request with any other field is refused, so that no field is silently ignored. msgspec checks types, numbers and
sizes. The handlers check limits that are settings, and rules about several fields. Requests whose fields the client's
types share are in `raftq/requests.py`.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftq.api.http import identifiers
from raftq.queues.commands import Scope
from raftq.queues.features.batches.commands import OPEN_MS_MAX, RESULTS_MS_MAX
from raftq.queues.features.groups.group_limits import LEASED_PER_GROUP_MAX
from raftq.queues.features.partitions import PARTITIONS_MAX
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.features.tokens import GRANTS_MAX
from raftq.requests import (
    PERIOD_SECONDS_MAX,
    RETENTION_SECONDS_MAX,
    BackoffFields,
    Delay,
    ExtendRequest,
    GenericSchedule,
    Id,
    LeaseSeconds,
    MessageFields,
    NackOperation,
    NackRequest,
    Name,
    Period,
    ReceiptsRequest,
    RejectOperation,
    RejectRequest,
    ReleaseOperation,
    ReleaseRequest,
    SettleOperation,
    When,
)

T = TypeVar("T")

#: Maximum number of group keys in one lease.
GROUPS_MAX = 100
#: The highest integer that every JSON reader keeps exact.
NUMBER_MAX = (1 << 53) - 1

RateLimit = Annotated[int, Meta(ge=1, le=OPTIONS["rate"][1])]
Partitions = Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
# The handlers check what `extra_json_schema` says; it is for the OpenAPI document.
MessageId = Annotated[str, Meta(extra_json_schema={"pattern": identifiers.MESSAGE_ID_PATTERN})]
AttributeValue = bool | int | float | str
Attributes = dict[str, AttributeValue]
#: Decoded later, once their size is checked (`message_content.py`).
RawAttributes = Annotated[msgspec.Raw, Meta(extra_json_schema=msgspec.json.schema(Attributes | None))]
NO_ATTRIBUTES = (UNSET, msgspec.Raw(b"null"), msgspec.Raw(b"\xc0"))


#: Rules for the OpenAPI document that the types cannot express.
_BASE64: dict[str, Any] = {
    "if": {"required": ["encoding"], "properties": {"encoding": {"const": "base64"}}},
    "then": {
        "properties": {
            "body": {
                "type": "string",
                "contentEncoding": "base64",
                "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
            }
        }
    },
}


class MessageRequest(MessageFields, forbid_unknown_fields=True, gc=False):
    """A message to enqueue."""

    #: Added to the struct's schema in the OpenAPI document.
    BEYOND_TYPES: ClassVar[dict[str, Any]] = _BASE64 | {"required": ["body"]}

    #: Any JSON value. In msgpack, it may also be raw bytes.
    body: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    #: base64: the body is text that encodes bytes. json: the body is the text of a JSON value, for a value that msgpack
    #: cannot hold.
    encoding: Literal["base64", "json"] | None = None
    attributes: RawAttributes | UnsetType = UNSET
    #: The batch that the message is a part of. It must exist, and not have ended.
    batch: Name | None = None
    #: Sent when the message is acked, or as their `when` says: at most 10 messages, with all that follows them 16 KiB.
    then: list[FollowUpRequest] | None = None


#: Fields that a message which follows another one cannot have.
_NO_IDS = ("dedup_id", "dedup_until", "replace_key")


class FollowUpRequest(MessageRequest, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A message that is sent when another one, or a batch, is done. It has no `dedup_id` and no `replace_key`."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {
        "allOf": [_BASE64, {"properties": {name: {"type": "null"} for name in _NO_IDS}}],
        "anyOf": [
            {"required": ["body"], "properties": {"takes_result": {"const": False}}},
            {"required": ["takes_result"], "properties": {"takes_result": {"const": True}, "body": False}},
        ],
    }

    #: Created if it does not exist.
    queue: Name
    #: The body is the result of the message before it, or null if that has none. Only for `then` of a message.
    takes_result: bool = False
    #: The outcome after which it is sent. The default is `succeeded` after a message, and `always` after a batch.
    when: When | None = None


_BULK_LIMITS = {"minItems": 1, "maxItems": "limits.batch_messages"}
#: Default of each field of a message that must not be given next to `messages`.
MESSAGE_DEFAULTS = {
    name: getattr(MessageRequest(), name)
    for name in MessageRequest.__struct_fields__
    if name not in ("body", "attributes")
}


class PublishRequest(MessageRequest, forbid_unknown_fields=True, gc=False):
    """One message, or `messages`."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {
        "allOf": [_BASE64],
        "anyOf": [
            {"required": ["body"], "properties": {"messages": {"type": "null"}}},
            {
                "required": ["messages"],
                "properties": {"messages": {"type": "array"}, "body": False, "attributes": {"const": None}}
                | {name: {"const": value} for name, value in MESSAGE_DEFAULTS.items()},
            },
        ],
    }

    messages: Annotated[list[MessageRequest], Meta(extra_json_schema=_BULK_LIMITS)] | None = None
    request_id: Id | None = None
    request_seconds: Period | None = None


class EnqueueRequest(PublishRequest, forbid_unknown_fields=True, gc=False):
    """One message, or `messages`."""

    auto_create: bool = True


class LeaseRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """How many messages to lease, and for how long."""

    max: Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": "limits.lease_messages"})] = 1
    lease_seconds: LeaseSeconds | None = None
    wait_seconds: Annotated[float, Meta(extra_json_schema={"minimum": 0, "maximum": "limits.wait_seconds"})] = 0.0
    request_id: Id | None = None
    request_seconds: Period | None = None
    #: Lease only messages with one of these group keys. The queue must have `max_leased_per_group`.
    groups: Annotated[list[Id], Meta(extra_json_schema={"minItems": 1, "maxItems": GROUPS_MAX})] | None = None


class QueueRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Settings of a queue. One that is left out gets its default (PUT) or stays (PATCH). null sets the default."""

    lease_seconds: LeaseSeconds | None | UnsetType = UNSET
    delay_seconds: Delay | None | UnsetType = UNSET
    dedup_window_seconds: Period | None | UnsetType = UNSET
    #: If it is left out, a pause made with the pause route stays.
    paused: bool | None | UnsetType = UNSET
    #: How long a ready message is kept, from its enqueue or the end of its initial delay. Then it is dead-lettered, or
    #: discarded if there is no dead-letter queue.
    retention_seconds: Annotated[float, Meta(ge=1, le=RETENTION_SECONDS_MAX)] | None | UnsetType = UNSET
    #: The name of another queue.
    dead_letter_queue: Name | None | UnsetType = UNSET
    #: Failures after which a message is dead-lettered. The default is 20 with a dead-letter queue, else no limit.
    max_failures: Annotated[int, Meta(ge=1, le=NUMBER_MAX)] | None | UnsetType = UNSET
    backoff: BackoffFields | None | UnsetType = UNSET
    #: Limits of the queue: an enqueue that would exceed one gets 429.
    max_messages: Annotated[int, Meta(ge=1, le=NUMBER_MAX)] | None | UnsetType = UNSET
    max_bytes: Annotated[int, Meta(ge=1, le=NUMBER_MAX)] | None | UnsetType = UNSET
    #: How many messages of one group key may be leased at once. 1 means strict order. It can be set or removed only
    #: while the queue is empty, and changed at any time.
    max_leased_per_group: Annotated[int, Meta(ge=1, le=LEASED_PER_GROUP_MAX)] | None | UnsetType = UNSET
    #: Groups take turns, and so do messages without a group, as one more. Not for partitioned queues.
    fair: bool | None | UnsetType = UNSET
    #: How long the queue keeps how its messages ended, with their results.
    result_seconds: Annotated[float, Meta(ge=1, le=PERIOD_SECONDS_MAX)] | None | UnsetType = UNSET
    #: At most this many messages are leased in any `rate_seconds`, by all workers together. Not for partitioned queues.
    rate_limit: RateLimit | None | UnsetType = UNSET
    #: The same for the messages of each group key. The queue needs `max_leased_per_group`.
    group_rate_limit: RateLimit | None | UnsetType = UNSET
    #: The time that both limits count in. The default is 1.
    rate_seconds: Annotated[float, Meta(ge=0.1, le=3600)] | None | UnsetType = UNSET
    #: Number of queues that share the name, as `name.0`, `name.1`. Give it when the queue is created: it cannot change.
    partitions: Partitions | None | UnsetType = UNSET


class EmptyRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """No body, or an empty object."""


class TopicRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Settings of a topic."""

    #: Number of partitions of the queues that subscriptions will create. Left out, it stays as it is.
    partitions: Partitions | None = None


class PurgeRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    request_id: Id | None = None
    request_seconds: Period | None = None


class TextCondition(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Give exactly one of these."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {"minProperties": 1, "maxProperties": 1}

    prefix: str | UnsetType = UNSET
    suffix: str | UnsetType = UNSET
    equals_ignore_case: str | UnsetType = UNSET
    wildcard: str | UnsetType = UNSET


class Condition(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A condition on one attribute. Give exactly one of these."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {"minProperties": 1, "maxProperties": 1}

    #: The text begins with this.
    prefix: str | UnsetType = UNSET
    #: Whether the message has the attribute.
    exists: bool | UnsetType = UNSET
    #: The message has the attribute, and it equals none of these, or is not a text like this.
    anything_but: list[AttributeValue] | TextCondition | UnsetType = UNSET
    #: One or two bounds, each an operator (< <= = >= >) and a number, as `[">=", 1, "<", 10]`.
    numeric: list[str | int | float] | UnsetType = UNSET
    #: The text ends with this.
    suffix: str | UnsetType = UNSET
    #: The text is equal to this, in upper or lower case.
    equals_ignore_case: str | UnsetType = UNSET
    #: The text has this form: * stands for any characters.
    wildcard: str | UnsetType = UNSET
    #: The text is an IP address of this network, as `10.0.0.0/24`.
    cidr: str | UnsetType = UNSET


#: Only `$body` has an object: the conditions on the fields of a JSON body, which can be nested.
Filter = dict[str, list[str | int | float | bool | Condition] | dict[str, Any]]


class SubscriptionRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    #: Values and conditions for each attribute. A message matches if it meets at least one of them for every attribute.
    #: `{}` matches every message. Left out, a subscription keeps its filter, and a new one matches every message.
    filter: Filter | UnsetType = UNSET


class RedriveRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    #: An existing queue. null: each dead letter goes back to its own queue.
    to: Name | None = None
    #: A filter like that of a subscription. Messages that do not match stay in the queue.
    filter: Filter = {}
    #: null: no limit.
    messages_per_second: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    #: Messages that were redriven this many times stay.
    max_redrives: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    #: Maximum number of messages to move.
    limit: Annotated[int, Meta(ge=1, le=1 << 53)] | None = None
    request_id: Id | None = None
    request_seconds: Period | None = None


class MessageIdsRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Messages that are ready or delayed, by their ids."""

    ids: Annotated[list[MessageId], Meta(extra_json_schema={"minItems": 1, "maxItems": "limits.lease_messages"})]
    request_id: Id | None = None
    request_seconds: Period | None = None


class RedriveMessagesRequest(MessageIdsRequest, forbid_unknown_fields=True, gc=False):
    #: An existing queue. null: each dead letter goes back to its own queue.
    to: Name | None = None


class EndLeasesRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Exactly one of these."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {
        "anyOf": [
            {
                "required": [given],
                "properties": {given: {"type": kind}, **{name: {"type": "null"} for name in others}},
            }
            for given, kind, others in (
                ("ids", "array", ("group", "worker")),
                ("group", "string", ("ids", "worker")),
                ("worker", "string", ("ids", "group")),
            )
        ],
    }

    ids: (
        Annotated[list[MessageId], Meta(extra_json_schema={"minItems": 1, "maxItems": "limits.lease_messages"})] | None
    ) = None
    group: Id | None = None
    #: Its name, as in the list of consumers.
    worker: str | None = None


class EnqueueOperation(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    queue: Name
    messages: Annotated[list[MessageRequest], Meta(extra_json_schema=_BULK_LIMITS)]
    auto_create: bool = True


#: The operations that a transaction may have.
OPERATIONS = ("enqueue", "ack", "nack", "release", "reject")


#: A JSON value for each receipt.
Results = Annotated[list[msgspec.Raw], Meta(extra_json_schema={"maxItems": "limits.lease_messages"})]


class AckRequest(ReceiptsRequest):
    #: The return value of the work for each receipt, in their order. A queue with `result_seconds` keeps it.
    results: Results | None = None


class AckOperation(SettleOperation, frozen=True):
    results: Results | None = None


class ExtendWithProgressRequest(ExtendRequest):
    #: How far the work is: any value. The messages keep it until another one comes.
    progress: msgspec.Raw | UnsetType = UNSET


class OperationRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One operation of a transaction. Give exactly one of these."""

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {
        "oneOf": [{"required": [kind], "properties": {kind: {"type": "object"}}} for kind in OPERATIONS]
    }

    enqueue: EnqueueOperation | None = None
    ack: AckOperation | None = None
    nack: NackOperation | None = None
    release: ReleaseOperation | None = None
    reject: RejectOperation | None = None


class TransactionRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Operations in their order. Together, they have at most as many messages and receipts as one batch."""

    operations: Annotated[list[OperationRequest], Meta(extra_json_schema={"minItems": 1})]
    request_id: Id | None = None
    request_seconds: Period | None = None


class ScheduleRequest(GenericSchedule[MessageRequest], frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A message and its times. Give either `cron` or `interval_seconds`, and either `queue` or `topic`."""

    #: If it is left out, a pause made with the pause route stays, and a pause made by a definition ends.
    paused: bool | UnsetType = UNSET  # type: ignore[assignment]

    BEYOND_TYPES: ClassVar[dict[str, Any]] = {
        "allOf": [
            {"oneOf": [{"required": [name], "properties": {name: {"not": {"type": "null"}}}} for name in either]}
            for either in (("cron", "interval_seconds"), ("queue", "topic"))
        ]
    }


class TraceContext(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A trace, as in the headers of W3C Trace Context and W3C Baggage."""

    traceparent: str | None = None
    tracestate: str | None = None
    baggage: str | None = None


class BatchRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Messages that belong together, and what is sent when all of them are done."""

    #: At most 10 messages, with all that follows them 16 KiB.
    then: list[FollowUpRequest] = []
    #: The batch fails unless it is closed within this time. The default is an hour.
    open_seconds: Annotated[float, Meta(gt=0, le=OPEN_MS_MAX / 1000)] = 3600
    #: How long the results of its parts are kept after its end. The default is a day, the maximum.
    result_seconds: Annotated[float, Meta(ge=0, le=RESULTS_MS_MAX / 1000)] = RESULTS_MS_MAX / 1000
    #: wait: a dead letter keeps the batch open until it is redriven or removed. count: it counts as a lost part.
    dead: Literal["wait", "count"] = "wait"
    #: Added to the attributes of all messages in `then`, if they have room. A repeated request may have another trace.
    trace: TraceContext | None = None


class RunScheduleRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    request_id: Id | None = None
    request_seconds: Period | None = None


class TransferRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    #: Id of the new leader. null: the leader chooses.
    node: str | None = None


class AddNodeRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    id: str
    #: Address at which the other nodes reach it.
    peer_address: str
    #: Node that is removed once this one votes. Its own id, if it returns with a new, empty data folder.
    replaces: str | None = None


class GrantRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A scope, and the queues, topics and schedules that it applies to."""

    scope: Scope
    #: A name, or a prefix that ends in `*`. `*` means every name.
    names: Annotated[str, Meta(extra_json_schema={"pattern": identifiers.NAMES_PATTERN})]


class CreateTokenRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    #: A name for people.
    name: Name
    grants: Annotated[list[GrantRequest], Meta(extra_json_schema={"minItems": 1, "maxItems": GRANTS_MAX})]
    #: The namespace that it is valid in. `*` means every namespace.
    namespace: Annotated[str, Meta(extra_json_schema={"pattern": identifiers.NAMESPACES_PATTERN})] = (
        identifiers.NAMESPACE
    )
    #: How long it is valid. By default, it is valid until it is revoked.
    expires_seconds: Annotated[float, Meta(ge=1, le=RETENTION_SECONDS_MAX)] | None = None


class Schema(Generic[T]):
    """Decoders of one struct, built once."""

    def __init__(self, struct: type[T]) -> None:
        self.struct = struct
        self.fields: tuple[str, ...] = getattr(struct, "__struct_fields__", ())
        self.json = msgspec.json.Decoder(struct)
        self.msgpack = msgspec.msgpack.Decoder(struct)


ENQUEUE = Schema(EnqueueRequest)
LEASE = Schema(LeaseRequest)
NACK = Schema(NackRequest)
RELEASE = Schema(ReleaseRequest)
REJECT = Schema(RejectRequest)
ACK = Schema(AckRequest)
EXTEND = Schema(ExtendWithProgressRequest)
QUEUE = Schema(QueueRequest)
EMPTY = Schema(EmptyRequest)
TOPIC = Schema(TopicRequest)
PURGE = Schema(PurgeRequest)
REDRIVE = Schema(RedriveRequest)
IDS = Schema(MessageIdsRequest)
END_LEASES = Schema(EndLeasesRequest)
REDRIVE_MESSAGES = Schema(RedriveMessagesRequest)
PUBLISH = Schema(PublishRequest)
SUBSCRIPTION = Schema(SubscriptionRequest)
SCHEDULE = Schema(ScheduleRequest)
RUN = Schema(RunScheduleRequest)
BATCH = Schema(BatchRequest)
TRANSACT = Schema(TransactionRequest)
TRANSFER = Schema(TransferRequest)
NODE = Schema(AddNodeRequest)
TOKEN = Schema(CreateTokenRequest)


def milliseconds(seconds: float) -> int:
    """Round to the nearest millisecond."""
    return round(seconds * 1000)
