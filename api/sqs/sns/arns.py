"""Builds and resolves the ARNs of SNS topics and subscriptions.

SNS allows longer topic names than raftq's own API. A subscription's ARN ends with an id that is derived from its stored
record. Before machine version 10, it ended with the name of the queue; such ARNs stay valid.
"""

import re
from hashlib import sha256
from typing import Final, NamedTuple
from uuid import UUID

from raftq.api.http import identifiers
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import invalid_parameter
from raftq.api.sqs.request import SqsRequest
from raftq.queues.commands import DEAD_LETTERS, QueueKey, Scope, TopicKey
from raftq.queues.views.view import View

_TOPIC: Final = re.compile(r"(?!\.\.?\Z)[A-Za-z0-9._-]{1,256}")
#: Maximum combined length of the namespace, topic and queue names, because table keys have at most 511 bytes.
_COMBINED_LENGTH_MAX: Final = 500


class SubscriptionKey(NamedTuple):
    """Identifies a subscription by its topic and its queue."""

    topic: TopicKey
    queue: QueueKey


def is_topic_name(name: str) -> bool:
    return _TOPIC.fullmatch(name) is not None


def _split_arn(parameter: str, arn: str | None) -> list[str]:
    """Split the ARN of a topic or subscription at its colons. Raises SqsError if it is invalid."""
    if arn is None:
        raise invalid_parameter(f"{parameter} Reason: no value for required parameter")
    parts = arn.split(":")
    if len(parts) < 6:
        raise invalid_parameter(f"{parameter} Reason: An ARN must have at least 6 elements, not {len(parts)}")
    if parts[0] != "arn" or parts[2] != "sns" or not is_topic_name(parts[5]):
        raise invalid_parameter(parameter)
    return parts


def resolve_topic(request: SqsRequest, arn: str | None, scope: Scope | None, parameter: str = "TopicArn") -> TopicKey:
    """Return the key of the topic in an ARN.

    Switch to the topic's namespace, and check the token's scope on the topic. Raises SqsError and Problem.
    """
    parts = _split_arn(parameter, arn)
    if len(parts) > 6:
        raise invalid_parameter(parameter)
    return _authorize_topic(request, parts, scope)


def _authorize_topic(request: SqsRequest, parts: list[str], scope: Scope | None) -> TopicKey:
    *_, account, name = parts[:6]
    request.enter_namespace(aws_identifiers.namespace_of(account))
    request.ctx.parameters = [name]
    request.require(scope, name)
    return topic_key(name)


def topic_key(name: str) -> TopicKey:
    return f"{identifiers.namespace()}/{name}"


def check_combined_length(topic: TopicKey, queue: str) -> None:
    """Raises SqsError if the names of topic and queue together are too long for a subscription."""
    if len(topic) + len(queue) > _COMBINED_LENGTH_MAX:
        detail = f"The names of namespace, topic and queue have more than {_COMBINED_LENGTH_MAX} characters together"
        raise invalid_parameter(f"Endpoint Reason: {detail}")


def subscription_arn(region: str, view: View, topic: TopicKey, queue: QueueKey) -> str:
    """Return the ARN of the queue's subscription to the topic.

    If the queue is not subscribed, return the ARN of a subscription that has the queue as its dead-letter queue.
    """
    subscription = view.subscription(topic, queue)
    name = identifiers.queue_name(queue)
    if subscription is None:
        for other, candidate in view.subscriptions(topic):
            if view.subscription_metadata(topic, other).get(DEAD_LETTERS) == queue:
                queue = other
                subscription = candidate
                break
    if subscription is not None:
        name = _subscription_id(topic, queue, subscription.created_index)
    return f"{aws_identifiers.topic_arn(region, identifiers.queue_name(topic))}:{name}"


def _subscription_id(topic: TopicKey, queue: QueueKey, created_index: int) -> str:
    seed = f"{topic} {queue} {created_index}"
    return str(UUID(bytes=sha256(seed.encode()).digest()[:16], version=4))


async def resolve_subscription(
    request: SqsRequest, arn: str | None, scope: Scope | None = "admin"
) -> tuple[View, TopicKey, QueueKey | None]:
    """Resolve a subscription's ARN.

    Return a linearizable view, the topic, and the subscribed queue (None if the subscription does not exist). Raises
    SqsError and Problem.
    """
    parts = _split_arn("SubscriptionArn", arn)
    if len(parts) != 7 or not identifiers.is_name(parts[6]):
        raise invalid_parameter("SubscriptionId")
    topic = _authorize_topic(request, parts, scope)
    name = parts[6]
    view = await request.linearizable_view()
    queue = identifiers.queue_key(name)
    if view.subscription(topic, queue) is not None:
        return view, topic, queue
    for queue, subscription in view.subscriptions(topic):
        if _subscription_id(topic, queue, subscription.created_index) == name:
            return view, topic, queue
    return view, topic, None
