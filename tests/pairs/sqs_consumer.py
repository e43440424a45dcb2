"""The handler `SQS consumer`: a program that receives messages with boto3."""

import base64
from typing import TYPE_CHECKING, Any

import msgspec

from raftq.node.local.polling import wait_until
from tests.pairs.program import NEVER_SECONDS
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


def drain(scenario: Scenario) -> None:
    def is_empty() -> bool:
        while scenario.depth(scenario.queue):
            if not _receive(scenario):
                return False
        return True

    wait_until(is_empty, WAIT_SECONDS, "the SQS consumer has emptied the queue")


def _receive(scenario: Scenario) -> bool:
    """Handle the messages of one receive. Return whether there were any."""
    sqs, url = scenario.sqs, scenario.sqs_url
    messages = sqs.receive_message(
        QueueUrl=url,
        MaxNumberOfMessages=10,
        VisibilityTimeout=NEVER_SECONDS,
        MessageAttributeNames=["All"],
        MessageSystemAttributeNames=["MessageGroupId"],
    ).get("Messages", [])
    for index, message in enumerate(messages):
        attributes = {name: each["StringValue"] for name, each in message.get("MessageAttributes", {}).items()}
        group = message.get("Attributes", {}).get("MessageGroupId")
        try:
            scenario.attempt(_parse(message["Body"], scenario.body_type), attributes=attributes, group=group)
        except ValueError:
            for returned in messages[index:]:  # the later messages may be of the same group
                handle = returned["ReceiptHandle"]
                sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=handle, VisibilityTimeout=0)
            break
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    return bool(messages)


def _parse(text: str, body_type: Any) -> Any:
    """SQS clients receive a string unchanged, bytes in base64, and other values as JSON text."""
    if body_type is str or not text:
        return text
    try:
        if body_type is bytes:
            return base64.b64decode(text, validate=True)
        if hasattr(body_type, "model_validate_json"):
            return body_type.model_validate_json(text, by_name=True)
        return msgspec.json.decode(text, type=body_type)
    except ValueError as error:
        raise AssertionError(f"the SQS consumer cannot read {text[:100]!r}") from error
