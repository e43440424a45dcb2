"""The SNS operations on subscriptions, implemented with raftq's subscriptions. As on AWS, an SNS subscription survives
the deletion of its queue.

A subscription's attributes are stored as its metadata. Before machine version 10, only the filter was stored, and raw
delivery was a metadata entry of the queue.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.request.proposals import propose
from raftq.api.routes.topics import filter_text, subscription_activity
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import invalid_parameter, not_found
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.shapes import Input, Output
from raftq.api.sqs.sns import filter_policies
from raftq.api.sqs.sns.arns import (
    SubscriptionKey,
    check_combined_length,
    resolve_subscription,
    resolve_topic,
    subscription_arn,
)
from raftq.api.sqs.sns.topics import AttributesResponse
from raftq.queues import commands, replies
from raftq.queues.commands import (
    DEAD_LETTERS,
    DefineQueueWithMetadata,
    QueueKey,
    QueueSettings,
    SubscribeDurable,
    TopicKey,
)
from raftq.queues.features.metadata import METADATA_BYTES_MAX
from raftq.queues.views.view import View

_PAGE_SIZE: Final = 100
_RAW: Final = "RawMessageDelivery"
_FILTER: Final = "FilterPolicy"
_SCOPE: Final = "FilterPolicyScope"
_REDRIVE: Final = "RedrivePolicy"
#: The attribute for the retry policy of SNS. It has no effect, because raftq never retries: a publish either enqueues
#: into the subscribed queues at once, or is refused.
_DELIVERY: Final = "DeliveryPolicy"
_ATTRIBUTE_NAMES: Final = (_RAW, _FILTER, _SCOPE, _REDRIVE, _DELIVERY)
#: SNS protocols that raftq does not support.
_UNSUPPORTED_PROTOCOLS: Final = ("application", "email", "email-json", "firehose", "http", "https", "lambda", "sms")


class SubscribeInput(Input):
    TopicArn: str
    Protocol: str
    Endpoint: str = ""
    Attributes: dict[str, str] | None = None


class SubscribeResponse(Output):
    SubscriptionArn: str


class SubscriptionInput(Input):
    SubscriptionArn: str | None = None


class SetSubscriptionAttributesInput(Input):
    SubscriptionArn: str
    AttributeName: str
    AttributeValue: str = ""


class ListByTopicInput(Input):
    TopicArn: str
    NextToken: str | None = None


class ListSubscriptionsInput(Input):
    NextToken: str | None = None


class Subscription(Output):
    SubscriptionArn: str
    Owner: str
    Protocol: str
    Endpoint: str
    TopicArn: str


class ListSubscriptionsResponse(Output):
    Subscriptions: list[Subscription]
    NextToken: str | None = None


class ConfirmSubscriptionInput(Input):
    TopicArn: str
    Token: str


async def subscribe(request: SqsRequest, params: SubscribeInput) -> SubscribeResponse:
    topic = resolve_topic(request, params.TopicArn, "admin")
    wanted = params.Attributes or {}
    view = await request.linearizable_view()
    error_prefix = "Attributes Reason: "
    if view.topic(topic) is None:
        raise not_found("topic")
    _validate_and_build_filter(wanted, {}, error_prefix)
    if params.Protocol in _UNSUPPORTED_PROTOCOLS:
        raise invalid_parameter(f"Protocol {params.Protocol}: raftq delivers to queues alone, with the protocol sqs")
    if params.Protocol != "sqs":
        raise invalid_parameter(f"Amazon SNS does not support this protocol string: {params.Protocol:.100}")
    name = _parse_endpoint(params.Endpoint)
    request.require("produce", name)
    check_combined_length(topic, name)
    queue = identifiers.queue_key(name)
    if view.subscription(topic, queue) is None:
        await _put_subscription(request, view, SubscriptionKey(topic, queue), wanted, error_prefix)
        request.ctx.activity = subscription_activity(queue, "subscribed")
    else:
        current = _read_attributes(view, topic, queue)
        is_durable = bool(view.subscription_metadata(topic, queue))
        # A subscription made before the cluster's state machine had version 10 could not store RedrivePolicy and
        # DeliveryPolicy. So the requested values are stored now, instead of being compared with the existing ones.
        not_stored = {
            attribute: text
            for attribute, text in wanted.items()
            if not is_durable and attribute in (_REDRIVE, _DELIVERY)
        }
        if any(
            _normalize(text) != _normalize(current.get(attribute, ""))
            for attribute, text in wanted.items()
            if attribute not in not_stored
        ):
            raise invalid_parameter(f"{error_prefix}Subscription already exists with different attributes")
        if any(map(_normalize, not_stored.values())):
            await _put_subscription(request, view, SubscriptionKey(topic, queue), not_stored, error_prefix)
    return SubscribeResponse(subscription_arn(request.region, await request.linearizable_view(), topic, queue))


def _parse_endpoint(endpoint: str) -> str:
    """Return the queue name in a subscription's Endpoint ARN. Raises SqsError."""
    if endpoint.count(":") != 5:
        raise invalid_parameter("SQS endpoint ARN")
    return aws_identifiers.parse_arn("Endpoint", endpoint)


def _normalize(text: str) -> Any:
    """Normalize an attribute's value for comparison: parse JSON, and map empty and default values to None."""
    try:
        return msgspec.json.decode(text.lower() if text.lower() in ("true", "false") else text) or None
    except msgspec.DecodeError, RecursionError:
        return None if text in ("", filter_policies.ATTRIBUTES_SCOPE) else text


def raw_delivery_key(topic: str) -> str:
    """Return the metadata key whose presence means RawMessageDelivery (no SNS envelope) for messages from this topic.

    The key is in the subscription's metadata. Older versions put it into the queue's metadata. `topic` is the topic's
    key or name.
    """
    return f"sns.{topic.rpartition('/')[2]}"


def _read_attributes(view: View, topic: TopicKey, queue: QueueKey) -> dict[str, str]:
    """Return the current values of the subscription attributes that a client can set."""
    metadata = view.subscription_metadata(topic, queue)
    subscription = view.subscription(topic, queue)
    attributes = {attribute: metadata[attribute] for attribute in _ATTRIBUTE_NAMES if attribute in metadata}
    attributes[_RAW] = str(
        raw_delivery_key(topic) in metadata or raw_delivery_key(topic) in view.metadata(queue)
    ).lower()
    if subscription is None or subscription.filter == b"{}":
        attributes.pop(_FILTER, None)
    else:
        policy, scope = filter_policies.to_policy(subscription.filter)
        # Return the stored policy text only if it still matches the filter, which may have been changed through raftq's
        # own API since. Otherwise return a policy generated from the filter.
        if not filter_policies.equals_filter(attributes.get(_FILTER, ""), scope, subscription.filter):
            attributes[_FILTER] = policy
        attributes[_SCOPE] = scope
    return attributes


def _validate_and_build_filter(
    wanted: Mapping[str, str], current: Mapping[str, str], error_prefix: str
) -> bytes | None:
    """Validate the requested subscription attributes (`wanted`), and return the message filter that they define.

    Return None if they do not change the filter. Raises SqsError and Problem.
    """
    for attribute, text in wanted.items():
        if attribute == _RAW and text.lower() not in ("true", "false"):
            raise invalid_parameter(f"{error_prefix}{_RAW}: Invalid value [{text:.100}]. Must be true or false.")
        if attribute == _SCOPE and text not in (filter_policies.BODY_SCOPE, filter_policies.ATTRIBUTES_SCOPE):
            rule = f"Please use either {filter_policies.BODY_SCOPE} or {filter_policies.ATTRIBUTES_SCOPE}"
            raise invalid_parameter(f"{error_prefix}{_SCOPE}: Invalid value [{text:.100}]. {rule}")
        if attribute not in _ATTRIBUTE_NAMES:
            raise invalid_parameter(f"{error_prefix}AttributeName")
        if len(text) > METADATA_BYTES_MAX:  # it cannot be stored, and parsing it would block the event loop
            raise invalid_parameter(f"{error_prefix}{attribute}: it is longer than {METADATA_BYTES_MAX:,} bytes")
    if _FILTER not in wanted and _SCOPE not in wanted:
        return None
    merged = {_SCOPE: filter_policies.ATTRIBUTES_SCOPE} | dict(current) | dict(wanted)
    return filter_text(filter_policies.to_filter(merged.get(_FILTER, ""), merged[_SCOPE], error_prefix))


async def _put_subscription(
    request: SqsRequest, view: View, key: SubscriptionKey, wanted: Mapping[str, str], error_prefix: str = ""
) -> None:
    """Create the subscription with these attributes, or change an existing one. Raises SqsError and Problem."""
    topic, queue = key
    is_new = view.subscription(topic, queue) is None
    new_filter = _validate_and_build_filter(
        wanted, {} if is_new else _read_attributes(view, topic, queue), error_prefix
    )
    changes: dict[str, str | None] = {
        attribute: text or None for attribute, text in wanted.items() if attribute != _RAW
    }
    if _REDRIVE in wanted:
        changes |= {DEAD_LETTERS: await _resolve_dead_letter_queue(request, key, wanted[_REDRIVE], error_prefix)}
    # The new value of RawMessageDelivery, or None to leave it unchanged. Always set it for a new subscription, because
    # the queue's metadata may still have the flag from an earlier subscription.
    raw = wanted.get(_RAW, "").lower() == "true" if is_new or _RAW in wanted else None
    if raw is not None:
        changes[raw_delivery_key(topic)] = "raw" if raw else None
    if raw is False and raw_delivery_key(topic) in view.metadata(queue):
        await _clear_legacy_raw_delivery(request, key)
    command = SubscribeDurable(
        topic,
        queue,
        new_filter or b"{}",
        {"Protocol": "sqs", **changes},
        create=is_new,
        replaces_filter=new_filter is not None,
    )
    await propose(request.ctx, command, replies.TopicDefined, topic)


async def _clear_legacy_raw_delivery(request: SqsRequest, key: SubscriptionKey) -> None:
    """Remove the RawMessageDelivery flag from the queue's metadata, where machine versions before 10 have stored it."""
    metadata: dict[str, str | None] = {raw_delivery_key(key.topic): None}
    command = DefineQueueWithMetadata(key.queue, QueueSettings(), create=False, only=[], metadata=metadata)
    await propose(request.ctx, command, replies.QueueDefinedWithMetadata, command.queue)


async def _resolve_dead_letter_queue(
    request: SqsRequest, key: SubscriptionKey, policy: str, error_prefix: str
) -> QueueKey | None:
    """Return the key of the dead-letter queue in a RedrivePolicy, or None for an empty policy.

    Raises SqsError and Problem.
    """
    error_prefix += f"{_REDRIVE}: "
    try:
        fields = msgspec.json.decode(policy or "{}", type=dict[str, Any])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise invalid_parameter(f"{error_prefix}failed to parse JSON. {error}") from None
    if not fields:
        return None
    arn = fields.get("deadLetterTargetArn")
    if not isinstance(arn, str) or arn.count(":") != 5:
        raise invalid_parameter(f"{error_prefix}deadLetterTargetArn is an invalid arn")
    name = aws_identifiers.parse_arn(_REDRIVE, arn)
    if key.topic.endswith(FIFO_SUFFIX) and key.queue.endswith(FIFO_SUFFIX) and not name.endswith(FIFO_SUFFIX):
        raise invalid_parameter(f"{error_prefix}must use a FIFO queue as DLQ for a FIFO Subscription to a FIFO Topic.")
    request.require("produce", name)
    await request.read_queue(name)
    return identifiers.queue_key(name)


async def unsubscribe(request: SqsRequest, params: SubscriptionInput) -> None:
    _, topic, queue = await resolve_subscription(request, params.SubscriptionArn)
    if queue is None:
        return
    try:
        command = commands.once(commands.Unsubscribe(topic, queue), request.idempotency_key())
        await propose(request.ctx, command, replies.TopicDeleted, topic)
        request.ctx.activity = subscription_activity(queue, "unsubscribed")
    except Problem as problem:
        if problem.kind not in ("unknown-topic", "unknown-subscription"):
            raise


def _describe_subscriptions(request: SqsRequest, view: View, topic: TopicKey) -> list[Subscription]:
    owner = aws_identifiers.account_of(identifiers.namespace())
    topic_arn = aws_identifiers.topic_arn(request.region, identifiers.queue_name(topic))
    return [
        Subscription(
            subscription_arn(request.region, view, topic, queue),
            owner,
            "sqs",
            aws_identifiers.queue_arn(request.region, identifiers.queue_name(queue)),
            topic_arn,
        )
        for queue, _ in view.subscriptions(topic)
    ]


async def list_by_topic(request: SqsRequest, params: ListByTopicInput) -> ListSubscriptionsResponse:
    """List the subscriptions of a topic. They always fit on one page."""
    topic = resolve_topic(request, params.TopicArn, None)
    view = await request.linearizable_view()
    if view.topic(topic) is None:
        raise not_found("topic")
    return ListSubscriptionsResponse(_describe_subscriptions(request, view, topic))


async def list_all(request: SqsRequest, params: ListSubscriptionsInput) -> ListSubscriptionsResponse:
    """List the subscriptions of all topics. The subscriptions of one topic are never split across pages."""
    replica = request.ctx.node.replica

    def read(_count: int, cursor: str | None) -> tuple[list[Subscription], str | None]:
        view = replica.stale()
        page, cursor = view.topics(identifiers.namespace(), "", 1, cursor)
        visible = [topic.key for topic in page if request.may_see(identifiers.queue_name(topic.key))]
        return [
            subscription for topic in visible for subscription in _describe_subscriptions(request, view, topic)
        ], cursor

    await request.linearizable_view()
    page = await request.ctx.shared.scanner.page(request.ctx, _PAGE_SIZE, params.NextToken, read)
    return ListSubscriptionsResponse(*page)


async def set_attributes(request: SqsRequest, params: SetSubscriptionAttributesInput) -> None:
    view, topic, queue = await resolve_subscription(request, params.SubscriptionArn)
    if queue is None:
        raise not_found("subscription")
    await _put_subscription(request, view, SubscriptionKey(topic, queue), {params.AttributeName: params.AttributeValue})


async def get_attributes(request: SqsRequest, params: SubscriptionInput) -> AttributesResponse:
    view, topic, queue = await resolve_subscription(request, params.SubscriptionArn, None)
    if queue is None:
        raise not_found("subscription")
    attributes = _read_attributes(view, topic, queue)
    if _FILTER not in attributes:
        attributes.pop(_SCOPE, None)
    owner = aws_identifiers.account_of(identifiers.namespace())
    return AttributesResponse(
        {
            "SubscriptionArn": params.SubscriptionArn or "",
            "TopicArn": aws_identifiers.topic_arn(request.region, identifiers.queue_name(topic)),
            "Protocol": "sqs",
            "Endpoint": aws_identifiers.queue_arn(request.region, identifiers.queue_name(queue)),
            "Owner": owner,
            "SubscriptionPrincipal": f"arn:aws:iam::{owner}:user/raftq",
            "ConfirmationWasAuthenticated": "true",
            "PendingConfirmation": "false",
        }
        | attributes
    )


async def confirm(request: SqsRequest, params: ConfirmSubscriptionInput) -> None:
    """Refuse every ConfirmSubscription: queues are subscribed without confirmation, so no confirmation
    token is valid.
    """
    resolve_topic(request, params.TopicArn, "admin")
    raise invalid_parameter("Token")
