"""The envelope: the JSON with which SNS delivers a message, unless the subscription has raw delivery."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from raftq.api.sqs import aws_identifiers, message_codec
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.sns.arns import subscription_arn, topic_key

#: Value of the signature fields. Some parsers need the fields. A verifier refuses the value: there is no such
#: certificate, and the libraries of AWS only trust its own hosts.
_UNSIGNED: Final = "unsigned"


def build_envelope(
    request: SqsRequest,
    notification: message_codec.Notification,
    message: message_codec.SqsMessage,
    numbers: tuple[int, int],
) -> str:
    """place: queue number and number of the message."""
    view, topic = request.call.node.replica.stale(), topic_key(notification.topic)
    queue = request.call.queue if message.dead is None else message.dead.queue
    published = datetime.fromtimestamp(notification.published_ms / 1000, UTC)
    is_fifo = notification.topic.endswith(FIFO_SUFFIX)
    fields: dict[str, Any] = {
        "Type": "Notification",
        "MessageId": notification.id,
        # It grows in the order of the queue, and differs from the queue's own number.
        "SequenceNumber": f"1{aws_identifiers.sequence_number(*numbers)[1:]}" if is_fifo else None,
        "TopicArn": aws_identifiers.topic_arn(request.region, notification.topic),
        "Subject": notification.subject,
        "Message": message.body,
        "Timestamp": published.strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z",
    }
    if is_fifo and not queue.endswith(FIFO_SUFFIX):
        message.group = ""  # standard queues do not show the group of a FIFO topic
    if not is_fifo:  # SNS does not sign the others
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
