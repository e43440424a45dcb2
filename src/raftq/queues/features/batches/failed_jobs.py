"""Tells the error callbacks of a chain, or of a batch that fails fast, which job has failed, and why.

The failure is one attribute of the callback, because SQS allows only ten: `QUEUE ID REASON`. Until the callbacks are
sent, it waits in the `result` of the batch that sends them, since a released record cannot get another field.
"""

from typing import Final

import msgspec

from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.requests import FAILURE_ATTRIBUTE

#: A stored failure is the JSON text to append to the attributes. No result begins like this, because results are JSON.
_PREFIX: Final = b',"%b":' % FAILURE_ATTRIBUTE.encode()


def describe(state: State, queue: QueueRecord, priority: int, number: int, reason: str) -> bytes:
    """Return the failure of a message that leaves its queue for `reason`, and is not freed yet."""
    position = (queue.number, priority, number)
    return encode(state.whole_queue_key(queue.key), position, full_reason(state, position, reason))


def full_reason(state: State, position: MessagePosition, reason: str) -> str:
    """Return `reason` with the error of the message's last attempt. The message is not freed yet."""
    if reason == "max_failures" and (nack_reason := state.waiting.reasons.find(*position)):
        return f"{reason}: {nack_reason}"
    return reason


def encode(queue_key: str, position: MessagePosition, reason: str) -> bytes:
    name = queue_key.partition("/")[2]
    queue_number, priority, number = position
    return _PREFIX + msgspec.json.encode(f"{name} {queue_number}-{priority}-{number} {reason}")


def join(result: bytes, failure: bytes) -> bytes:
    """Return both in one value, for a job that was acked after its cancellation. A failure has no line break."""
    return failure + b"\n" + result


def split(stored: bytes) -> tuple[bytes, bytes]:
    """Return (result, failure) for the `result` of a batch."""
    if not stored.startswith(_PREFIX):
        return stored, b""
    failure, _, result = stored.partition(b"\n")
    return result, failure
