"""The SNS operations on topics, implemented with raftq's topics.

SNS attributes and tags are stored as the topic's metadata.
"""

from typing import Any, Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.request.audit import RequestActivity
from raftq.api.request.proposals import propose
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import invalid_parameter, not_found
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.shapes import Input, Output
from raftq.api.sqs.sns import topic_metadata
from raftq.api.sqs.sns.arns import is_topic_name, resolve_topic, topic_key
from raftq.api.sqs.sns.permissions import default_policy
from raftq.api.sqs.sns.tags import TAGS_STORED_KEY, Tag, tag_metadata
from raftq.queues import commands, replies

_PAGE_SIZE: Final = 100
_FIFO_TOPIC: Final = "FifoTopic"
CONTENT_DEDUP: Final = "ContentBasedDeduplication"
THROUGHPUT_SCOPE: Final = "FifoThroughputScope"
MAX_SIZE: Final = "MaximumMessageSize"
#: Attribute of FIFO topics -> its valid values. The first value applies to a topic that has stored none.
_FIFO_ATTRIBUTES: Final = {CONTENT_DEDUP: ("true", "false"), THROUGHPUT_SCOPE: ("Topic", "MessageGroup")}
#: Topic attributes that are stored exactly as the client sends them.
_VERBATIM_ATTRIBUTES: Final = (
    *("ArchivePolicy", "DeliveryPolicy", "DisplayName", "KmsMasterKeyId", MAX_SIZE, "Policy"),
    *("SignatureVersion", "TracingConfig"),
    *(
        f"{protocol}{reported}"
        for protocol in ("Application", "Firehose", "HTTP", "Lambda", "SQS")
        for reported in ("FailureFeedbackRoleArn", "SuccessFeedbackRoleArn", "SuccessFeedbackSampleRate")
    ),
)
_DEFAULT_DELIVERY_POLICY: Final = {
    "http": {
        "defaultHealthyRetryPolicy": {
            "minDelayTarget": 20,
            "maxDelayTarget": 20,
            "numRetries": 3,
            "numMaxDelayRetries": 0,
            "numNoDelayRetries": 0,
            "numMinDelayRetries": 0,
            "backoffFunction": "linear",
        },
        "disableSubscriptionOverrides": False,
        "defaultRequestPolicy": {"headerContentType": "text/plain; charset=UTF-8"},
    }
}


class CreateTopicInput(Input):
    Name: str
    Attributes: dict[str, str] | None = None
    Tags: list[Tag] | None = None


class CreateTopicResponse(Output):
    TopicArn: str


class TopicInput(Input):
    TopicArn: str


class SetTopicAttributesInput(Input):
    TopicArn: str
    AttributeName: str
    AttributeValue: str = ""


class ListTopicsInput(Input):
    NextToken: str | None = None


class Topic(Output):
    TopicArn: str


class ListTopicsResponse(Output):
    Topics: list[Topic]
    NextToken: str | None = None


class AttributesResponse(Output):
    Attributes: dict[str, str]


async def create_topic(request: SqsRequest, params: CreateTopicInput) -> CreateTopicResponse:
    name = params.Name
    wanted = dict(params.Attributes or {})
    is_fifo = str(name.endswith(FIFO_SUFFIX)).lower()
    if not is_topic_name(name) or wanted.pop(_FIFO_TOPIC, is_fifo).lower() != is_fifo:
        raise invalid_parameter("Topic Name")
    request.ctx.parameters = [name]
    request.require("admin", name)
    wanted = {attribute: _validate_attribute(name, attribute, text) for attribute, text in wanted.items()}
    tags = tag_metadata(params.Tags or [], {})
    key = topic_key(name)
    existed = request.ctx.node.replica.stale().topic(key) is not None
    # An existing topic without this attribute deduplicates by content, and its publishers may rely on that.
    initial = {CONTENT_DEDUP: "false"} if name.endswith(FIFO_SUFFIX) and not existed else {}
    # Always store some metadata, so that a topic without attributes differs from an older topic whose attributes
    # are unknown.
    command = commands.DefineTopicWithMetadata(
        key, metadata={_FIFO_TOPIC: is_fifo, TAGS_STORED_KEY: "", **initial, **wanted, **tags}
    )
    reply, _ = await propose(request.ctx, command, replies.TopicDefinedWithMetadata, key)
    if TAGS_STORED_KEY not in reply.metadata and tags:
        await topic_metadata.change(request, key, {TAGS_STORED_KEY: "", **tags})
    elif not tags.items() <= reply.metadata.items():
        raise invalid_parameter("Tags Reason: Topic already exists with different tags")
    attributes = _defaults(name) | reply.metadata
    # On AWS, a topic that was created without ContentBasedDeduplication equals one that was created with `false`.
    # So creating it again with `false` must not fail.
    if CONTENT_DEDUP not in reply.metadata and wanted.get(CONTENT_DEDUP) == "false":
        attributes[CONTENT_DEDUP] = "false"
    if any(_normalize(text) != _normalize(attributes.get(attribute, "")) for attribute, text in wanted.items()):
        raise invalid_parameter("Attributes Reason: Topic already exists with different attributes")
    request.ctx.activity = RequestActivity("" if existed else "created")
    return CreateTopicResponse(aws_identifiers.topic_arn(request.region, name))


def _validate_attribute(topic: str, attribute: str, text: str) -> str:
    """Return the value of an attribute as it is stored. Raises SqsError if the topic cannot have it."""
    if attribute in _VERBATIM_ATTRIBUTES:
        return text
    if attribute not in _FIFO_ATTRIBUTES or not topic.endswith(FIFO_SUFFIX):
        raise invalid_parameter("AttributeName")
    for value in _FIFO_ATTRIBUTES[attribute]:
        if text.lower() == value.lower():
            return value
    raise invalid_parameter(f"{attribute}: must be {' or '.join(_FIFO_ATTRIBUTES[attribute])}")


def _defaults(topic: str) -> dict[str, str]:
    return (
        {attribute: values[0] for attribute, values in _FIFO_ATTRIBUTES.items()} if topic.endswith(FIFO_SUFFIX) else {}
    )


def _normalize(text: str) -> Any:
    """Normalize an attribute's value for comparison. Policies are JSON, which can be formatted in several ways."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError, RecursionError:
        return text


async def set_topic_attributes(request: SqsRequest, params: SetTopicAttributesInput) -> None:
    key = resolve_topic(request, params.TopicArn, "admin")
    attribute = params.AttributeName
    text = _validate_attribute(identifiers.queue_name(key), attribute, params.AttributeValue)
    previous = {attribute: (await topic_metadata.read(request, key)).get(attribute)}
    await topic_metadata.change(request, key, {attribute: text or None})
    request.ctx.activity = RequestActivity(changes={attribute: text or None}, previous=previous)


async def delete_topic(request: SqsRequest, params: TopicInput) -> None:
    key = resolve_topic(request, params.TopicArn, "admin")
    try:
        command = commands.once(commands.DeleteTopic(key), request.idempotency_key())
        await propose(request.ctx, command, replies.TopicDeleted, key)
    except Problem as problem:
        if problem.kind != "unknown-topic":
            raise


async def list_topics(request: SqsRequest, params: ListTopicsInput) -> ListTopicsResponse:
    replica = request.ctx.node.replica
    region = request.region

    def read(count: int, cursor: str | None) -> tuple[list[Topic], str | None]:
        page, cursor = replica.stale().topics(identifiers.namespace(), "", count, cursor)
        topic_names = [identifiers.queue_name(topic.key) for topic in page]
        return [Topic(aws_identifiers.topic_arn(region, name)) for name in topic_names if request.may_see(name)], cursor

    await request.linearizable_view()
    return ListTopicsResponse(*await request.ctx.shared.scanner.page(request.ctx, _PAGE_SIZE, params.NextToken, read))


async def get_topic_attributes(request: SqsRequest, params: TopicInput) -> AttributesResponse:
    key = resolve_topic(request, params.TopicArn, None)
    view = await request.linearizable_view()
    if view.topic(key) is None:
        raise not_found("topic")
    name = identifiers.queue_name(key)
    counts = {"Confirmed": len(view.subscriptions(key)), "Deleted": 0, "Pending": 0}
    attributes = {f"Subscriptions{state}": str(count) for state, count in counts.items()}
    attributes |= {
        "TopicArn": params.TopicArn,
        "Owner": aws_identifiers.account_of(identifiers.namespace()),
        "DisplayName": "",
        "EffectiveDeliveryPolicy": msgspec.json.encode(_DEFAULT_DELIVERY_POLICY).decode(),
        "Policy": msgspec.json.encode(default_policy(request.region, name)).decode(),
    }
    if name.endswith(FIFO_SUFFIX):
        attributes |= {_FIFO_TOPIC: "true", CONTENT_DEDUP: "true"}
    metadata = view.topic_metadata(key).items()
    return AttributesResponse(
        attributes
        | {attribute: text for attribute, text in metadata if attribute in (*_VERBATIM_ATTRIBUTES, *_FIFO_ATTRIBUTES)}
    )
