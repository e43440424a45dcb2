"""Validates SQS queue attributes and maps them to raftq: some become queue settings, the others are stored as queue
metadata.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from raftq.api.http import identifiers
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import SqsError
from raftq.queues.commands import QueueSettings
from raftq.queues.features.metadata import METADATA_BYTES_MAX
from raftq.queues.views.view import QueueInfo, View

MAX_BYTES: Final = 1024 * 1024
#: Prefix of the metadata keys that store tags.
TAG_PREFIX: Final = "tag."
CREATED: Final = "CreatedTimestamp"
MODIFIED: Final = "LastModifiedTimestamp"
FIFO_SUFFIX: Final = ".fifo"
#: Default of `maxReceiveCount` in a redrive policy: receives after which a message becomes a dead letter.
_DEFAULT_MAX_RECEIVES: Final = 10


def _between(minimum: int, maximum: int) -> Callable[[str], bool]:
    return lambda text: text.isascii() and text.isdecimal() and len(text) < 9 and minimum <= int(text) <= maximum


def _one_of(*texts: str) -> Callable[[str], bool]:
    return lambda text: text in texts


def _is_json_object(text: str) -> bool:
    try:
        return isinstance(msgspec.json.decode(text), dict)
    except msgspec.DecodeError:
        return False


def _is_boolean(text: str) -> bool:
    return text.lower() in ("true", "false")


#: Settable attribute -> function that checks its value.
_VALIDATORS: Final[dict[str, Callable[[str], bool]]] = {
    "DelaySeconds": _between(0, 900),
    "MaximumMessageSize": _between(1024, MAX_BYTES),
    "MessageRetentionPeriod": _between(60, 1_209_600),
    "ReceiveMessageWaitTimeSeconds": _between(0, 20),
    "VisibilityTimeout": _between(0, 43_200),
    "KmsDataKeyReusePeriodSeconds": _between(60, 86_400),
    "KmsMasterKeyId": lambda _: True,
    "SqsManagedSseEnabled": _is_boolean,
    "Policy": lambda text: not text or _is_json_object(text),
    "RedrivePolicy": lambda text: not text or _is_json_object(text),
    "RedriveAllowPolicy": lambda text: not text or _is_json_object(text),
    "FifoQueue": _is_boolean,
    "ContentBasedDeduplication": _is_boolean,
    "DeduplicationScope": _one_of("queue", "messageGroup"),
    "FifoThroughputLimit": _one_of("perQueue", "perMessageGroupId"),
}
_FIFO_ONLY: Final = ("FifoQueue", "ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit")
#: Attributes that clients can read but not set.
_READ_ONLY: Final = (
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesDelayed",
    "ApproximateNumberOfMessagesNotVisible",
    CREATED,
    MODIFIED,
    "QueueArn",
)
#: Values reported for attributes that were never set. Unset attributes without a default are omitted.
_DEFAULTS: Final = {
    "MaximumMessageSize": str(MAX_BYTES),
    "ReceiveMessageWaitTimeSeconds": "0",
    "SqsManagedSseEnabled": "false",
    CREATED: "0",
    MODIFIED: "0",
}
_FIFO_DEFAULTS: Final = {
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}
#: MessageRetentionPeriod, in seconds, that is reported for a queue without a retention. raftq keeps the messages of
#: such a queue forever, but tools expect to read this AWS default of 4 days.
_DEFAULT_RETENTION: Final = "345600"


class RedrivePolicy(NamedTuple):
    #: Name of the dead-letter queue.
    target: str
    receives: int


class AttributeChange(NamedTuple):
    """The changes to a queue's settings and metadata that a request's attributes stand for."""

    settings: QueueSettings
    #: Names of the settings that change.
    changed_settings: list[str]
    metadata: dict[str, str | None]


def parse_change(name: str, requested: Mapping[str, str]) -> AttributeChange:
    """Validate the requested attributes of queue `name`, and convert them to settings and metadata. Raises SqsError."""
    values: dict[str, Any] = {}
    metadata: dict[str, str | None] = {}
    for attribute, text in requested.items():
        _validate(name, attribute, text)
        if attribute == "VisibilityTimeout":
            values["lease_ms"] = int(text) * 1000
        elif attribute == "DelaySeconds":
            values["delay_ms"] = int(text) * 1000
        elif attribute == "MessageRetentionPeriod":
            values["retention_ms"] = int(text) * 1000
        elif attribute == "RedrivePolicy":
            policy = parse_redrive_policy(text)
            metadata[attribute] = text if policy else None
            if policy is not None and policy.target == name:
                policy = None  # a queue that is its own dead-letter queue keeps its messages, as if it had none
            values["dead_letter_queue"] = policy and identifiers.queue_key(policy.target)
            values["max_failures"] = policy and policy.receives
        elif attribute != "FifoQueue":
            metadata[attribute] = (text.lower() if _VALIDATORS[attribute] is _is_boolean else text) or None
    return AttributeChange(QueueSettings(**values), list(values), metadata)


def _validate(name: str, attribute: str, text: str) -> None:
    valid = _VALIDATORS.get(attribute)
    if valid is None:
        raise SqsError("InvalidAttributeName", f"Unknown Attribute {attribute:.200}.")
    if attribute in _FIFO_ONLY and not name.endswith(FIFO_SUFFIX):
        only = f"You can specify the {attribute} only when FifoQueue is set to true."
        detail = (
            only if attribute in ("DeduplicationScope", "FifoThroughputLimit") else f"Unknown Attribute {attribute}."
        )
        raise SqsError("InvalidAttributeName", detail)
    if len(text) > METADATA_BYTES_MAX and attribute.endswith("Policy"):  # parsing it would block the event loop
        detail = f"The {attribute} is too long: the notes of a queue have at most {METADATA_BYTES_MAX:,} bytes."
        raise SqsError("InvalidParameterValueException", detail)
    if not valid(text) or (attribute == "FifoQueue" and text.lower() == "false"):
        reason = "Reason: Modifying queue type is not supported." if attribute == "FifoQueue" else ""
        raise invalid_value(attribute, reason)


def is_valid_metadata(name: str, text: str) -> bool:
    """Return whether SQS operations can parse this metadata entry of a queue."""
    if name in (CREATED, MODIFIED):
        return text.isascii() and text.isdecimal()
    if name in _VALIDATORS and not _VALIDATORS[name](text):
        return False
    try:
        return name != "RedrivePolicy" or parse_redrive_policy(text) is not None
    except SqsError:
        return False


def invalid_value(attribute: str, reason: str = "") -> SqsError:
    return SqsError("InvalidAttributeValue", f"Invalid value for the parameter {attribute}.{reason and ' '}{reason}")


def parse_redrive_policy(text: str) -> RedrivePolicy | None:
    """Parse a RedrivePolicy attribute. Return None for an empty value, which removes the policy. Raises SqsError."""
    fields = msgspec.json.decode(text) if text else {}
    if not fields:
        return None
    target = fields.get("deadLetterTargetArn")
    receives = str(fields.get("maxReceiveCount", _DEFAULT_MAX_RECEIVES))
    if not isinstance(target, str) or not re.fullmatch("[1-9][0-9]{0,3}", receives) or int(receives) > 1000:
        reason = "It has a deadLetterTargetArn, and a maxReceiveCount from 1 to 1000."
        raise invalid_value("RedrivePolicy", reason)
    return RedrivePolicy(aws_identifiers.parse_arn("deadLetterTargetArn", target), int(receives))


def allows_source(policy: str | None, source_arn: str) -> bool:
    """Return whether a queue with this RedriveAllowPolicy accepts dead letters from the queue `source_arn`."""
    fields = msgspec.json.decode(policy) if policy else {}
    match fields.get("redrivePermission", "allowAll"):
        case "allowAll":
            return True
        case "byQueue":
            sources = fields.get("sourceQueueArns")
            return isinstance(sources, list) and any(
                aws_identifiers.is_same_queue(str(source), source_arn) for source in sources
            )
        case _:
            return False


def retention_period(view: View, key: str, settings: QueueSettings) -> str:
    retention_ms = view.retention_ms(key, settings)
    return _DEFAULT_RETENTION if retention_ms is None else str(retention_ms // 1000)


def without_inherited(view: View, key: str, requested: Mapping[str, str]) -> Mapping[str, str]:
    """Leave out the retention that an implicit dead-letter queue reports, so that it keeps following its source."""
    settings = view.settings(key)
    if settings is None or settings.retention_ms is not None or view.retention_ms(key, settings) is None:
        return requested

    inherited = "MessageRetentionPeriod", retention_period(view, key, settings)
    return dict(item for item in requested.items() if item != inherited)


def describe(view: View, name: str, info: QueueInfo, metadata: Mapping[str, str], region: str) -> dict[str, str]:
    """Return all attributes of the queue."""
    settings = info.settings
    attributes = _DEFAULTS | (_FIFO_DEFAULTS | {"FifoQueue": "true"} if name.endswith(FIFO_SUFFIX) else {})
    attributes |= {
        attribute: text for attribute, text in metadata.items() if attribute in _VALIDATORS or attribute in _READ_ONLY
    }
    attributes |= {
        "ApproximateNumberOfMessages": str(info.ready),
        "ApproximateNumberOfMessagesDelayed": str(info.delayed),
        "ApproximateNumberOfMessagesNotVisible": str(info.leased),
        "DelaySeconds": str(settings.delay_ms // 1000),
        "MessageRetentionPeriod": retention_period(view, info.key, settings),
        "QueueArn": aws_identifiers.queue_arn(region, name),
        "VisibilityTimeout": str(settings.lease_ms // 1000),
    }
    stored_policy = attributes.pop("RedrivePolicy", None)
    if settings.dead_letter_queue is not None:
        target = aws_identifiers.queue_arn(region, identifiers.queue_name(settings.dead_letter_queue))
        stored_arn = msgspec.json.decode(stored_policy)["deadLetterTargetArn"] if stored_policy else target
        # Return the ARN as the client wrote it, even with another account or region. Tools compare the returned policy
        # with the one that they sent, and would otherwise see a difference.
        target = stored_arn if aws_identifiers.is_same_queue(stored_arn, target) else target
        policy = {"deadLetterTargetArn": target, "maxReceiveCount": settings.failures_max()}
        attributes["RedrivePolicy"] = msgspec.json.encode(policy).decode()
    elif (
        stored_policy is not None
        and (parsed := parse_redrive_policy(stored_policy)) is not None
        and parsed.target == name
    ):
        attributes["RedrivePolicy"] = stored_policy
    return attributes


def select(attributes: dict[str, str], wanted: Iterable[str] | None) -> dict[str, str]:
    """Return only the attributes that the client requested. Raises SqsError for an unknown name."""
    requested = dict.fromkeys(wanted or ())
    if "KmsMasterKeyId" not in attributes:
        attributes.pop("KmsDataKeyReusePeriodSeconds", None)
    for attribute in requested:
        if attribute.lower() == "all":
            return attributes
        if attribute not in _VALIDATORS and attribute not in _READ_ONLY:
            raise SqsError("InvalidAttributeName", f"Unknown Attribute {attribute:.200}.")
    return {attribute: attributes[attribute] for attribute in requested if attribute in attributes}


def first_difference(requested: Mapping[str, str], attributes: Mapping[str, str]) -> str | None:
    """Return the first requested attribute whose value differs in the existing queue, or None if all match."""
    for attribute, text in requested.items():
        current = attributes.get(attribute, "")
        if attribute == "RedrivePolicy":
            if parse_redrive_policy(text) != parse_redrive_policy(current):
                return attribute
        elif (
            text != current
            and not (_VALIDATORS[attribute] is _is_boolean and text.lower() == current)
            and not (_is_json_object(text) and _is_json_object(current) and _same_policy(text, current))
        ):
            return attribute
    return None


def _same_policy(left: str, right: str) -> bool:
    """Compare two JSON policies by value, ignoring formatting. A number equals the same number written as a string."""
    first, second = ({key: str(value) for key, value in msgspec.json.decode(text).items()} for text in (left, right))
    return first == second
