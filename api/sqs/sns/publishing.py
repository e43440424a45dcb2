"""The SNS operations Publish and PublishBatch.

Each message is stored with one extra, last attribute, from which its SNS envelope (a JSON wrapper) is built when it is
received. A subscription with RawMessageDelivery wants no envelope, so at publish time the state machine removes that
attribute from the subscription's copy.
"""

import re
import time
from collections.abc import Sequence
from typing import Final
from uuid import uuid4

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.request.publishes import propose_publish
from raftq.api.request.reads import up_to_date_view
from raftq.api.routes.messages.enqueue_blobs import compressed_parts
from raftq.api.sqs import aws_identifiers, message_codec
from raftq.api.sqs.errors import SqsError, invalid_parameter
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.shapes import BatchResultErrorEntry, Entry, Input, Output
from raftq.api.sqs.sns import message_attributes
from raftq.api.sqs.sns.arns import resolve_topic
from raftq.api.sqs.sns.message_attributes import AttributeInput
from raftq.api.sqs.sns.subscriptions import raw_delivery_key
from raftq.api.sqs.sns.topics import CONTENT_DEDUP, MAX_SIZE, THROUGHPUT_SCOPE
from raftq.queues import commands
from raftq.queues.features.metadata import Metadata
from raftq.queues.views.view import View


class PublishInput(Input):
    Message: str
    TopicArn: str | None = None
    TargetArn: str | None = None
    Subject: str | None = None
    MessageStructure: str | None = None
    MessageAttributes: dict[str, AttributeInput] | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class PublishResponse(Output):
    MessageId: str
    SequenceNumber: str | None = None


class PublishBatchRequestEntry(Entry):
    Message: str
    Subject: str | None = None
    MessageStructure: str | None = None
    MessageAttributes: dict[str, AttributeInput] | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class PublishBatchInput(Input):
    TopicArn: str
    PublishBatchRequestEntries: list[PublishBatchRequestEntry]


class PublishBatchResultEntry(Output):
    Id: str
    MessageId: str
    SequenceNumber: str | None = None


class PublishBatchResponse(Output):
    Successful: list[PublishBatchResultEntry]
    Failed: list[BatchResultErrorEntry]


_Message = PublishInput | PublishBatchRequestEntry
_ENTRIES_MAX: Final = 10
_ID: Final = re.compile("[A-Za-z0-9_-]+")
_ID_CHARACTERS_MAX: Final = 80
#: A stored message has one byte for the length of its group key.
_GROUP_BYTES_MAX: Final = 255
#: Valid values of a topic's MaximumMessageSize attribute.
_SIZE: Final = re.compile("[0-9]{1,7}")
_SIZES: Final = range(1024, 1024 * 1024 + 1)


async def publish(request: SqsRequest, params: PublishInput) -> PublishResponse:
    parameter = "TopicArn" if params.TargetArn is None else "TargetArn"
    arn = params.TopicArn if params.TargetArn is None else params.TargetArn
    if arn is None:
        raise invalid_parameter("TopicArn or TargetArn Reason: no value for required parameter")
    if ":endpoint/" in arn:
        raise invalid_parameter(f"{parameter} Reason: No endpoint found for the target arn specified")
    topic = resolve_topic(request, arn, "produce", parameter)
    return PublishResponse(*(await _publish(request, topic, [params]))[0])


async def publish_batch(request: SqsRequest, params: PublishBatchInput) -> PublishBatchResponse:
    topic = resolve_topic(request, params.TopicArn, "produce")
    entries = params.PublishBatchRequestEntries
    _check_entries([item.Id for item in entries])
    sent = await _publish(request, topic, entries)
    successful = [PublishBatchResultEntry(item.Id, *ids) for item, ids in zip(entries, sent, strict=True)]
    return PublishBatchResponse(successful, [])


def _check_entries(ids: Sequence[str]) -> None:
    """Check the number of entries and their ids.

    Raises SqsError with SNS's wording, which refuses the whole request.
    """
    if not ids:
        raise SqsError("EmptyBatchRequest", "The batch request doesn't contain any entries.")
    if len(ids) > _ENTRIES_MAX:
        detail = "The batch request contains more entries than permissible."
        raise SqsError("TooManyEntriesInBatchRequest", detail)
    if len({*ids}) < len(ids):
        raise SqsError("BatchEntryIdsNotDistinct", "Two or more batch entries in the request have the same Id.")
    for entry_id in ids:
        what = "is too long" if len(entry_id) > _ID_CHARACTERS_MAX else "contains an impermissible character"
        if len(entry_id) > _ID_CHARACTERS_MAX or not _ID.fullmatch(entry_id):
            raise SqsError(
                "InvalidBatchEntryId", f"The Id of a batch entry in the batch request {what}: {entry_id:.200}"
            )


async def _publish(request: SqsRequest, topic: str, messages: Sequence[_Message]) -> list[tuple[str, str | None]]:
    """Publish the messages. Return each message's id and, in a FIFO topic, its sequence number.

    As on AWS, one invalid message fails the whole request.
    """
    view = await _view_for_publish(request, topic, messages)
    idempotency_key = request.idempotency_key()
    # Derive the message ids from the idempotency key, so that all retries of an SDK request return the same ids.
    ids = _message_ids(request.invocation + request.content_hash or uuid4().hex, len(messages))
    metadata = view.topic_metadata(topic)
    now_ms = time.time_ns() // 1_000_000
    _check_size(messages, metadata)
    options = []
    packed = []
    filter_values = {}
    for index, (item, message_id) in enumerate(zip(messages, ids, strict=True)):
        entry = "" if isinstance(item, PublishInput) else f"publishBatchRequestEntries.{index + 1}.member."
        text = _message_text(item)
        attributes = message_attributes.validate(item.MessageAttributes, f"{entry}messageAttributes")
        if len((item.MessageGroupId or "").encode()) > _GROUP_BYTES_MAX:
            raise invalid_parameter(f"MessageGroupId Reason: it is longer than {_GROUP_BYTES_MAX} bytes")
        # Only a FIFO topic deduplicates. AWS refuses a dedup id for a standard topic, but raftq accepts the id and
        # never drops a message because of it.
        dedup_id = _dedup_id(item, metadata) if topic.endswith(FIFO_SUFFIX) else None
        visible_dedup_id = dedup_id or item.MessageDeduplicationId or ""
        extras = message_codec.SqsExtras(dedup_id=visible_dedup_id)
        name = identifiers.queue_name(topic)
        subject = item.Subject or ""
        extras.trace = request.ctx.request.headers.get("X-Amzn-Trace-Id", "")
        notification = message_codec.Notification(name, subject, message_id, now_ms)
        packed.append(message_codec.encode(text, attributes, item.MessageGroupId or "", extras, notification))
        if typed := message_attributes.filter_values(attributes, extras):
            filter_values[index] = typed
        if dedup_id and metadata.get(THROUGHPUT_SCOPE) == "MessageGroup":
            dedup_id = message_codec.group_dedup_id(item.MessageGroupId, dedup_id)
        options.append(MessageRequest(dedup_id=dedup_id))
    parts = compressed_parts(request.ctx, options, packed)
    command = commands.PublishStripped(
        topic, parts, idempotency_key, raw_delivery_key(topic), message_codec.NOTIFICATION_ATTRIBUTE
    )
    if filter_values:
        command = commands.PublishWithOptions(
            topic,
            command.parts,
            idempotency_key,
            command.metadata_name,
            command.attribute,
            filter_attributes=filter_values,
        )
    reply, committed = await propose_publish(request.ctx, command)
    if reply.repeated:
        view = await up_to_date_view(request.ctx)
        if view.has_cached_reply(commands.Publish(topic, [], commands.RequestKey(request.invocation, 0))):
            ids = _message_ids(request.invocation, len(messages))  # the call began before `versions.SDK_REQUESTS`
    if not topic.endswith(FIFO_SUFFIX):
        return [(message_id, None) for message_id in ids]
    # Sequence numbers are the log index plus an offset, so that a cluster restored from a backup repeats none. The
    # first write after a restore sets that offset. If this follower has not applied that write yet, catch up.
    if view.is_skip_pending():
        view = await up_to_date_view(request.ctx)
    position = committed.index + view.skipped_numbers()
    return [(message_id, f"{position:016d}{index:04d}") for index, message_id in enumerate(ids)]


def _message_ids(seed: str, count: int) -> list[str]:
    return [aws_identifiers.seeded_uuid(f"{seed} {index}") for index in range(count)]


async def _view_for_publish(request: SqsRequest, topic: str, messages: Sequence[_Message]) -> View:
    """Return a view from which to read the topic's metadata.

    A follower first catches up with the leader if the metadata controls deduplication (FIFO topics), if it does not
    know the topic, or if its local metadata would refuse the messages.
    """
    view = request.ctx.node.replica.stale()
    if (
        topic.endswith(FIFO_SUFFIX)
        or view.topic(topic) is None
        or _exceeded_size_limit(messages, view.topic_metadata(topic))
    ):
        return await up_to_date_view(request.ctx)
    return view


def _exceeded_size_limit(messages: Sequence[_Message], metadata: Metadata) -> int | None:
    """Return the topic's MaximumMessageSize if the messages together exceed it, else None.

    A stored limit outside the range that AWS accepts is ignored, as earlier versions of raftq did.
    """
    text = metadata.get(MAX_SIZE, "")
    if not _SIZE.fullmatch(text) or int(text) not in _SIZES:
        return None
    size = sum(
        message_codec.message_size(item.Message, message_attributes.convert_unvalidated(item.MessageAttributes))
        for item in messages
    )
    return int(text) if size > int(text) else None


def _check_size(messages: Sequence[_Message], metadata: Metadata) -> None:
    """Raises SqsError if the messages together exceed the topic's MaximumMessageSize."""
    size_limit = _exceeded_size_limit(messages, metadata)
    if size_limit is None:
        return
    limit = f"the topic's {MAX_SIZE} is {size_limit} bytes, attributes included"
    if isinstance(messages[0], PublishInput):
        raise invalid_parameter(f"Message too long: {limit}")
    raise SqsError("BatchRequestTooLong", f"The messages of the batch are too long together: {limit}.")


def _dedup_id(message: _Message, metadata: Metadata) -> str:
    """Return the dedup id of a message for a FIFO topic. Raises SqsError."""
    if not message.MessageDeduplicationId and metadata.get(CONTENT_DEDUP) == "false":
        detail = "The topic should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided"
        raise invalid_parameter(f"{detail} explicitly")
    return message.MessageDeduplicationId or message_codec.body_sha256(message.Message)


def _message_text(message: _Message) -> str:
    """Return the body to deliver to queues.

    With MessageStructure `json`, that is the `sqs` or the `default` entry. Raises SqsError.
    """
    if not message.Message:
        raise invalid_parameter("Empty message")
    text = message.Message
    if message.MessageStructure == "json":
        try:
            structure = msgspec.json.decode(text, type=_Structure)
            default, sqs = map(_text_or_none, (structure.default, structure.sqs))
        except msgspec.MsgspecError:
            raise invalid_parameter("Message Structure - JSON message body failed to parse") from None
        if default is None:
            raise invalid_parameter("Message Structure - No default entry in JSON message body")
        text = sqs or default
    return text


class _Structure(msgspec.Struct):
    """The entries of a MessageStructure that matter. Other values are skipped, which takes no memory."""

    default: msgspec.Raw = msgspec.Raw()
    sqs: msgspec.Raw = msgspec.Raw()


def _text_or_none(value: msgspec.Raw) -> str | None:
    return msgspec.json.decode(value, type=str) if bytes(memoryview(value)[:1]) == b'"' else None
