from typing import Any

import pytest
from botocore.exceptions import ClientError

INVALID = "InvalidParameterValue"
ATTRIBUTES = {
    "text": {"DataType": "String", "StringValue": "é"},
    "größe": {"DataType": "String", "StringValue": "x"},
    "typed": {"DataType": "String.email", "StringValue": "a@b"},
    "number": {"DataType": "Number", "StringValue": "1.50"},
    "odd": {"DataType": "Number.int", "StringValue": "007"},
    "bytes": {"DataType": "Binary", "BinaryValue": b"\0\xff"},
}


def receive(sqs: Any, queue: str, **options: Any) -> list[Any]:
    options = {"MaxNumberOfMessages": 10, "AttributeNames": ["All"], "MessageAttributeNames": ["All"]} | options
    return sqs.receive_message(QueueUrl=queue, **options).get("Messages", [])  # type: ignore[no-any-return]


def bodies(found: list[Any]) -> list[str]:
    return [one["Body"] for one in found]


def error_of(call: Any, **options: Any) -> tuple[str, str]:
    """The code and the message of the error that the call ends with."""
    with pytest.raises(ClientError) as raised:
        call(**options)
    assert raised.value.response["ResponseMetadata"]["HTTPStatusCode"] < 500
    error = raised.value.response["Error"]
    return error["Code"], error["Message"]


def refused(call: Any, **options: Any) -> str:
    return error_of(call, **options)[0]


def invalid(name: str, value: object, reason: str) -> tuple[str, str]:
    return INVALID, f"Value {value} for parameter {name} is invalid. Reason: {reason}"
