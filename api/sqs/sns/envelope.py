"""Builds the JSON envelope in which SNS delivers a message, unless the subscription has raw delivery."""

from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from raftq.api.sqs import aws_identifiers, message_codec
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.sns.arns import subscription_arn, topic_key

#: Placeholder for the envelope's signature fields, which some parsers require. Signature verification fails on it:
#: there is no such certificate, and AWS's libraries trust only AWS hosts.
_UNSIGNED: Final = "unsigned"


def build_envelope(
    request: SqsRequest,
    notification: message_codec.Notification,
    message: message_codec.SqsMessage,
    numbers: tuple[int, int],
) -> str:
    """Return the message wrapped in an SNS envelope.

    `numbers` is the queue number and the message's sequence number.
    """
    view = request.ctx.node.replica.stale()
    topic = topic_key(notification.topic)
    queue = request.ctx.queue if message.dead is None else message.dead.queue
    published = datetime.fromtimestamp(notification.published_ms / 1000, UTC)
    is_fifo = notification.topic.endswith(FIFO_SUFFIX)
    fields: dict[str, Any] = {
        "Type": "Notification",
        "MessageId": notification.id,
        # The queue's own SequenceNumber with the first digit replaced by 1. It increases in queue order, but differs
        # from the number that the queue itself reports.
        "SequenceNumber": f"1{aws_identifiers.sequence_number(*numbers)[1:]}" if is_fifo else None,
        "TopicArn": aws_identifiers.topic_arn(request.region, notification.topic),
        "Subject": notification.subject,
        "Message": message.body,
        "Timestamp": published.strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z",
    }
    if is_fifo and not queue.endswith(FIFO_SUFFIX):
        message.group = ""  # a standard queue does not report the group id of a message from a FIFO topic
    if not is_fifo:  # SNS does not sign messages of FIFO topics
        fields |= {
            "SignatureVersion": view.topic_metadata(topic).get("SignatureVersion", "1"),
            "Signature": _UNSIGNED,
            "SigningCertURL": f"{request.base_url}/SimpleNotificationService-{_UNSIGNED}.pem",
        }
    arn = subscription_arn(request.region, view, topic, queue)
    fields["UnsubscribeURL"] = f"{request.base_url}/?Action=Unsubscribe&SubscriptionArn={arn}"
    fields["MessageAttributes"] = {
        name: {
            "Type": attribute.DataType,
            "Value": attribute.StringValue if attribute.BinaryValue is None else attribute.BinaryValue,
        }
        for name, attribute in message.attributes.items()
    }
    return msgspec.json.encode({name: value for name, value in fields.items() if value}).decode()
