"""Builds and parses the identifiers of the SQS API: queue URLs, ARNs, message ids and receipt handles.

An AWS account corresponds to a namespace. SDKs and tools expect an account of 12 digits, so the namespace `default` is
`000000000000`. Any other account of 12 digits also maps to `default`, because programs that migrate from AWS have URLs
with such accounts.
"""

import re
from functools import lru_cache
from hashlib import sha256
from itertools import count
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from msgspec import Struct

from raftq.api.http import identifiers
from raftq.api.sqs.errors import SqsError, invalid, unknown_queue

DEFAULT_ACCOUNT = "000000000000"
#: Region of a request without a signature.
DEFAULT_REGION = "us-east-1"

#: Valid form of a MessageGroupId, MessageDeduplicationId or ReceiveRequestAttemptId.
_ID = re.compile("[!-~]{1,128}")
#: Format of a receipt handle, joined by dots: the receipt (which starts with the queue number), the message's priority
#: and sequence number, and optionally its delivery count.
_HANDLE = re.compile(r"((0|[1-9][0-9]{0,18})\.[^.]*\.[^.]*)\.([0-9])\.(0|[1-9][0-9]{0,18})(?:\.([0-9]{1,18}))?")
_MS_BITS = 48
_QUEUE_BITS = 32
_NUMBER_BITS = 42
#: Maximum length of a queue URL. Limited because `parse_url` and `urlsplit` cache recent URLs.
_URL_CHARACTERS_MAX = 2048
#: A request id is a UUID whose first four groups are random for each process, and whose last group is a counter.
_REQUEST_ID_PREFIX = str(uuid4())[:24]
_request_numbers = count()


def account_of(namespace: str) -> str:
    return DEFAULT_ACCOUNT if namespace == identifiers.NAMESPACE else namespace


def namespace_of(account: str) -> str:
    return identifiers.NAMESPACE if len(account) == len(DEFAULT_ACCOUNT) and account.isdecimal() else account


def queue_url(base_url: str, name: str) -> str:
    """Return the URL of a queue in the current request's namespace. `base_url` is the URL that the client has used."""
    return f"{base_url}/{account_of(identifiers.namespace())}/{name}"


@lru_cache(1024)
def parse_url(text: str) -> tuple[str | None, str]:
    """Return the namespace and the name in a queue URL. For a bare name, the namespace is None. Raises SqsError."""
    if len(text) > _URL_CHARACTERS_MAX:
        raise unknown_queue()
    try:
        *_, account, name = ["", *urlsplit(text).path.rstrip("/").split("/")]
    except ValueError:
        raise unknown_queue() from None
    if not identifiers.is_name(name):
        raise unknown_queue()
    return namespace_of(account) or None, name


def queue_arn(region: str, name: str) -> str:
    return f"arn:aws:sqs:{region}:{account_of(identifiers.namespace())}:{name}"


def parse_arn(parameter: str, text: str) -> str:
    """Return the queue name in an ARN. Raises SqsError if the ARN is invalid or belongs to another namespace."""
    parts = text.split(":")
    if len(parts) != 6 or parts[0] != "arn" or parts[2] != "sqs" or not identifiers.is_name(parts[5]):
        raise invalid(parameter, text, "It is not the ARN of a queue.")
    if namespace_of(parts[4]) != identifiers.namespace():
        raise invalid(parameter, text, "The queue belongs to another account.")
    return parts[5]


def is_same_queue(first: str, second: str) -> bool:
    """Return whether two ARNs name the same queue.

    The region is ignored, and different accounts can map to one namespace.
    """
    return _namespace_and_name(first) == _namespace_and_name(second)


def _namespace_and_name(arn: str) -> tuple[str, str]:
    *_, account, name = ["", *arn.split(":")]
    return namespace_of(account), name


def check_id(parameter: str, text: str) -> None:
    """Raises SqsError for an invalid MessageGroupId, MessageDeduplicationId or ReceiveRequestAttemptId."""
    if not _ID.fullmatch(text):
        rule = "can only include alphanumeric and punctuation characters. 1 to 128 in length."
        raise invalid(parameter, text, f"{parameter} {rule}")


def topic_arn(region: str, name: str) -> str:
    return f"arn:aws:sns:{region}:{account_of(identifiers.namespace())}:{name}"


def new_request_id() -> str:
    """Return a unique id for a response, in the form of a UUID."""
    return _REQUEST_ID_PREFIX + next(_request_numbers).to_bytes(6).hex()


def message_id(enqueued_at_ms: int, queue_number: int, number: int) -> str:
    """Return the SQS message id, a version 7 UUID.

    It is the same when the message is sent and received, and is never reused.
    """
    value = enqueued_at_ms & ((1 << _MS_BITS) - 1)
    rest = (queue_number & ((1 << _QUEUE_BITS) - 1)) << _NUMBER_BITS | (number & ((1 << _NUMBER_BITS) - 1))
    high = rest >> 62
    low = rest & ((1 << 62) - 1)
    # This is several times as fast as `uuid.UUID`. The first and the last group have twice and three times four digits.
    groups = (value << 80 | 7 << 76 | high << 64 | 2 << 62 | low).to_bytes(16).hex("-", 2)
    return f"{groups[:4]}{groups[5:29]}{groups[30:34]}{groups[35:]}"


def seeded_uuid(seed: str) -> str:
    """Return a UUID that is always the same for this seed."""
    return str(UUID(bytes=sha256(seed.encode()).digest()[:16], version=4))


def sequence_number(queue_number: int, number: int) -> str:
    """Return the 20-digit SequenceNumber of a FIFO message: the queue number times 10^10, plus the message's number.

    It increases with each message of a queue, even across purges and when the queue is created again. In a cluster
    restored from a backup, message numbers have up to 16 digits, and so carry over into the digits of the queue number.
    """
    return f"{queue_number * 10**10 + number:020d}"


class ReceiptHandle(Struct, gc=False):
    """Contents of a receipt handle."""

    #: Receipt of the lease.
    receipt: str
    queue_number: int
    #: Position of the message in its queue, to find the message after its lease has expired.
    priority: int
    number: int
    #: Delivery count of the message, including this delivery. 0 if the handle was issued before the cluster's state
    #: machine had version 10.
    deliveries: int = 0

    def __str__(self) -> str:
        text = f"{self.receipt}.{self.priority}.{self.number}"
        return f"{text}.{self.deliveries}" if self.deliveries else text


def parse_handle(text: str) -> ReceiptHandle:
    """Parse a receipt handle. Raises SqsError if it is malformed."""
    parts = _HANDLE.fullmatch(text)
    if parts is None or ((queue_number := int(parts[2])) | (number := int(parts[4]))) >> 63:
        detail = f'The input receipt handle "{text:.200}" is not a valid receipt handle.'
        raise SqsError("ReceiptHandleIsInvalid", detail)
    return ReceiptHandle(parts[1], queue_number, int(parts[3]), number, int(parts[5] or 0))
