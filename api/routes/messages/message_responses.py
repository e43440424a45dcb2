"""Builds the response form of a message: leased, peeked at, or stored in a schedule.

In all three forms, the fields that the producer set come from `message_content.content_fields`.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import LeasedMessage, PeekedMessage, ScheduledMessage
from raftq.api.http.responses import JSON
from raftq.api.routes.messages import message_content
from raftq.queues import message_format
from raftq.queues.commands import EnqueuePart
from raftq.queues.features import unique_jobs
from raftq.queues.replies import Leased
from raftq.queues.views.view import Delivery, View
from raftq.queues.views.view import PeekedMessage as PeekedRecord

#: The optional fields of a `Delivery` that no fast path writes. A new field is among them without a change here.
_EXTRA_FIELDS: Final = [
    field for field in msgspec.structs.fields(Delivery) if not field.required and field.name != "expires_at_ms"
]
_extra_values = attrgetter(*(field.name for field in _EXTRA_FIELDS))
_NO_EXTRA_VALUES: Final = tuple(field.default for field in _EXTRA_FIELDS)


def _has_extra_fields(message: Delivery) -> bool:
    return bool(_extra_values(message) != _NO_EXTRA_VALUES)


def leased_message(
    reply: Leased, receipt: str, message: Delivery, response_type: str, body: dict[str, Any] | None = None
) -> LeasedMessage:
    """Return a leased message for the response. `body` has the body fields if they were already converted."""
    message_id = identifiers.message_id(reply.queue_number, message.priority, message.number)
    prefix = message_format.plain_prefix(message.data)
    if prefix and not _has_extra_fields(message):
        # Fast path for a message that has only a JSON body.
        body = body or message_content.json_body_fields(message.data[len(prefix) :], response_type)
        return LeasedMessage(
            message_id,
            receipt,
            reply.lease_id,
            body=body["body"],
            encoding=body.get("encoding", UNSET),
            attributes={},
            group=None,
            dead_letter=None,
            priority=message.priority,
            deliveries=message.deliveries,
            failures=message.failures,
            enqueued_at_ms=message.enqueued_at_ms,
            expires_at_ms=UNSET if message.expires_at_ms is None else message.expires_at_ms,
            deadline_ms=reply.deadline_ms,
        )
    return LeasedMessage(
        message_id,
        receipt,
        reply.lease_id,
        deadline_ms=reply.deadline_ms,
        **_stored_fields(message, response_type, body),
    )


def peeked_message(
    view: View, queue_number: int, message: PeekedRecord, response_type: str, body: dict[str, Any] | None = None
) -> PeekedMessage:
    """Return a peeked message for the response. `body` has the body fields if they were already converted."""
    fields = message._asdict()
    if (expires_at_ms := view.expires_at_ms(queue_number, message)) is not None:
        fields["expires_at_ms"] = expires_at_ms
    if view.is_released_after_failure(queue_number, message):
        fields["released"] = True
    message_id = identifiers.message_id(queue_number, message.priority, fields.pop("number"))
    return PeekedMessage(
        message_id, **message_content.content_fields(fields.pop("data"), response_type, body), **fields
    )


def scheduled_message(part: EnqueuePart, response_type: str) -> ScheduledMessage:
    """Return the message of a schedule for the response. `part` is the stored form of that single message."""
    [data] = message_format.unpack(part.blob)
    fields = message_content.content_fields(data, response_type)
    del fields["dead_letter"]
    return ScheduledMessage(
        priority=part.priority,
        delay_seconds=None if part.delay_ms is None else part.delay_ms / 1000,
        replace_key=part.replace_keys[0] if part.replace_keys else None,
        dedup_until=unique_jobs.until_of(part.dedup_ids[0] if part.dedup_ids else None),
        **fields,
    )


def _stored_fields(message: Delivery, response_type: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the fields of `StoredMessage`."""
    fields = _content_fields(message, response_type, body)
    fields["priority"] = message.priority
    fields["deliveries"] = message.deliveries
    fields["failures"] = message.failures
    fields["enqueued_at_ms"] = message.enqueued_at_ms
    if message.expires_at_ms is not None:
        fields["expires_at_ms"] = message.expires_at_ms
    return fields


def _content_fields(message: Delivery, response_type: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the fields of `message_content.content_fields`, plus the optional fields that this message has."""
    fields = message_content.content_fields(message.data, response_type, body)
    reason = message_format.extension_of(message.data).last_reason(message.failures, message.nack_reason)
    if reason is not None:
        fields["nack_reason"] = reason
    if message.progress:
        fields["progress"] = message_content.response_value(message.progress, response_type)
    if message.batch is not None and not message.drops_result:
        fields["needs_result"] = True
    if message.batch:
        fields["batch"] = identifiers.queue_name(message.batch)
    if message.batch == "" or message.part_passes_result:
        fields["has_next_steps"] = True
    return fields


def leased_json(reply: Leased, receipt_prefix: bytes, messages: Sequence[Delivery | None]) -> list[bytes | memoryview]:
    """Fast path: return the JSON of the leased messages as fragments to join, with a comma before each message.

    Messages that the lease no longer holds (None) are skipped. A large body is a fragment of its own, so that it is
    copied only once, by the final join.

    Most messages of a lease differ only in their sequence number, their index within the lease (slot), and their body.
    With the rest encoded once in a template, 100 messages take 90 us instead of 600 us.
    """
    if len(messages) == 1 and (text := _single_json(reply, receipt_prefix, messages[0])):
        return [text]
    fragments: list[bytes | memoryview] = []
    last = None
    template = b""
    plain = b""
    has_extra_fields = False
    # The bytes that precede the body in the previous stored message. Most messages of a lease have the same ones.
    head = message_format.PLAIN_JSON
    for slot, message in enumerate(messages):
        if message is None:
            continue
        shared = replace(message, number=0, data=b"")
        if shared != last:
            last = shared
            has_extra_fields = _has_extra_fields(message)
            ids = reply.queue_number, message.priority, receipt_prefix, reply.lease_id
            counts = message.priority, message.deliveries, message.failures, message.enqueued_at_ms
            template = _TEMPLATE % (*ids, *counts, reply.deadline_ms)
            if message.expires_at_ms is not None:
                template = template.replace(_DEADLINE, b',"expires_at_ms":%d%b' % (message.expires_at_ms, _DEADLINE))
            plain = template.replace(b"%b", _PLAIN_CONTENT)
        data = message.data
        if not data.startswith(head):
            data = message_format.expand(data)
            head = message_format.plain_prefix(data) or _NO_HEAD
        if has_extra_fields or head is _NO_HEAD:
            fragments.append(template % (message.number, slot, _content_json(replace(message, data=data))))
        elif len(data) > _LARGE_BYTES:
            before, _, after = plain.partition(b"%b")
            fragments += before % (message.number, slot), memoryview(data)[len(head) :], after
        else:
            fragments.append(plain % (message.number, slot, data[len(head) :]))
    return fragments


def _single_json(reply: Leased, receipt_prefix: bytes, message: Delivery | None) -> bytes | None:
    """Fill the template in one pass, for a lease's only message. Return None unless it has only a small JSON body.

    This saves the leader about 1.5 % of the instructions of a single job.
    """
    if message is None or message.expires_at_ms is not None or _has_extra_fields(message):
        return None
    data = message.data
    if len(data) > _LARGE_BYTES or not (head := message_format.plain_prefix(data)):
        return None
    return _SINGLE_TEMPLATE % (
        reply.queue_number,
        message.priority,
        message.number,
        receipt_prefix,
        0,
        reply.lease_id,
        data[len(head) :],
        message.priority,
        message.deliveries,
        message.failures,
        message.enqueued_at_ms,
        reply.deadline_ms,
    )


def _content_json(message: Delivery) -> bytes:
    """Return the JSON of `_content_fields` without the enclosing braces."""
    return msgspec.json.encode(_content_fields(message, JSON))[1:-1]


#: A byte that no stored message starts with. `leased_json` uses it as the prefix of a message that has more than a
#: plain JSON body.
_NO_HEAD = b"\xff"
#: Above this size, copying a body into the template is slower than joining it as a separate fragment.
_LARGE_BYTES = 16 * 1024
#: The JSON content fields of a message that has only a body, with a `%b` placeholder for that body.
_PLAIN_CONTENT = _content_json(Delivery(0, 0, 0, 0, 0, message_format.PLAIN_JSON + b"%b"))
_DEADLINE = b',"deadline_ms":'
_NUMBER: Any = Raw(b"%d")
#: A comma and the JSON of a leased message, with `%` placeholders that are filled in two passes. The first pass fills
#: in the values that many messages of a lease share. The second fills in each message's sequence number, its index
#: within the lease, and its content.
_TEMPLATE = b"," + msgspec.json.encode(
    LeasedMessage(
        "%d-%d-%%d",
        "%b.%%d",
        _NUMBER,
        deadline_ms=_NUMBER,
        **_stored_fields(Delivery(_NUMBER, 0, _NUMBER, _NUMBER, _NUMBER, message_format.PLAIN_JSON + b"%b"), JSON),
    )
).replace(_PLAIN_CONTENT, b"%%b")
_SINGLE_TEMPLATE = _TEMPLATE.replace(b"%%b", _PLAIN_CONTENT).replace(b"%%", b"%")
