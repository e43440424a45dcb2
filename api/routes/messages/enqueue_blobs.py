"""Splits the messages of an enqueue into `EnqueuePart`s, the form in which the enqueue command carries them.

Each part has messages with one priority and one delay, packed into a byte string (blob) of bounded size.
"""

from collections.abc import Sequence
from typing import Literal

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import MessageRequest, milliseconds
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages import body_compression
from raftq.queues import compressed_body, message_format
from raftq.queues.commands import EnqueuePart
from raftq.queues.features.unique_jobs import HELD_PREFIX, PREFIXES

#: Framing overhead in bytes when messages are packed into one byte string (blob): for each message, and for the blob
#: itself.
_MESSAGE_BYTES = 4
_BLOB_BYTES = 4


def sender_name(ctx: RequestContext) -> str | None:
    """Return the name of the request's token, to store as the sender of the messages. None if it has no token."""
    return None if ctx.token is None else ctx.token.name


def compressed_parts(
    ctx: RequestContext, messages: Sequence[MessageRequest], packed: Sequence[bytes]
) -> list[EnqueuePart]:
    """Return `split_into_parts` for the request's sender, with large bodies compressed."""
    parts = split_into_parts(messages, packed, sender_name(ctx))
    for part in parts:
        if len(part.blob) >= compressed_body.BYTES_MIN:  # spares most enqueues the call
            body_compression.compress(ctx, part)
    return parts


def split_into_parts(
    messages: Sequence[MessageRequest], packed: Sequence[bytes], sender: str | None
) -> list[EnqueuePart]:
    """Split the messages into `EnqueuePart`s, each with one priority and one delay, and of bounded size.

    `packed` has each of the `messages` in its storage format. `sender` comes from `sender_name`. Raises Problem 422 for
    an invalid dedup id or replace key.
    """
    if sender is not None:
        packed = message_format.with_sender(packed, sender)
    if len(messages) == 1 or _fits(packed):
        priority = messages[0].priority
        delay = messages[0].delay_seconds
        for item in messages:
            if item.priority != priority or item.delay_seconds != delay:
                break
            if item.dedup_id is not None or item.replace_key is not None or item.wait_for is not None:
                break
        else:
            return [EnqueuePart(priority, _delay_ms(delay), message_format.pack_plain(packed))]
    dedup_ids = _ids(messages, "dedup_id")
    replace_keys = _ids(messages, "replace_key")
    blobs = [positions for group in _groups(messages) for positions in _split(group, packed)]
    return [
        EnqueuePart(
            messages[positions[0]].priority,
            _delay_ms(messages[positions[0]].delay_seconds),
            message_format.pack_plain([packed[position] for position in positions]),
            None if len(blobs) == 1 else positions,
            _ids_at(positions, dedup_ids),
            _ids_at(positions, replace_keys),
        )
        for positions in blobs
    ]


def _fits(packed: Sequence[bytes]) -> bool:
    return _BLOB_BYTES + _MESSAGE_BYTES * len(packed) + sum(map(len, packed)) <= message_format.BLOB_BYTES_MAX


def _groups(messages: Sequence[MessageRequest]) -> list[list[int]]:
    """Group the indexes of messages that have the same priority and delay.

    A change of the delay begins a new group, so that messages of one priority are numbered in the order of the request.
    If a dedup id or replace key occurs twice, a change of the priority also begins a new group, because it then matters
    which message comes last. A message that waits for a signal is alone in its group.
    """
    groups: list[list[int]] = []
    by_priority: dict[int, list[int]] = {}
    in_order = _has_duplicates([item.dedup_id for item in messages]) or _has_duplicates(
        [item.replace_key for item in messages]
    )
    for position, message in enumerate(messages):
        group = by_priority.get(message.priority)
        if (
            group is None
            or messages[group[-1]].delay_seconds != message.delay_seconds
            or message.wait_for is not None
            or messages[group[-1]].wait_for is not None
            or (in_order and group is not groups[-1])
        ):
            group = by_priority[message.priority] = []
            groups.append(group)
        group.append(position)
    return groups


def _has_duplicates(ids: list[str | None]) -> bool:
    present = [item for item in ids if item is not None]
    return len(set(present)) < len(present)


def _split(group: list[int], packed: Sequence[bytes]) -> list[list[int]]:
    """Split a list of message indexes into lists whose messages together take at most BLOB_BYTES_MAX when packed.

    A larger message gets a list of its own.
    """
    blobs: list[list[int]] = [[]]
    size = _BLOB_BYTES
    for position in group:
        more = _MESSAGE_BYTES + len(packed[position])
        if blobs[-1] and size + more > message_format.BLOB_BYTES_MAX:
            blobs.append([])
            size = _BLOB_BYTES
        blobs[-1].append(position)
        size += more
    return blobs


def _ids_at(positions: list[int], ids: list[str | None] | None) -> list[str | None] | None:
    """Return the ids of the messages at these indexes, or None if none of them has an id."""
    present = [ids[position] for position in positions] if ids else []
    return present if any(present) else None


def _ids(messages: Sequence[MessageRequest], name: Literal["dedup_id", "replace_key"]) -> list[str | None] | None:
    """Return the validated dedup id or replace key of each message, or None if no message has one."""
    ids: list[str | None] = []
    for position, message in enumerate(messages):
        value = getattr(message, name)
        if value is not None:
            field = name if len(messages) == 1 else f"messages[{position}].{name}"
            value = identifiers.checked_id(field, value)
            if name == "dedup_id":
                check_unreserved(field, value)
            if name == "dedup_id" and message.dedup_until is not None:
                value = PREFIXES[message.dedup_until] + value
        ids.append(value)
    return ids if any(ids) else None


def check_unreserved(field: str, dedup_id: str) -> None:
    """Raises Problem 422 for a dedup id that would pass for the id of a unique job."""
    if dedup_id.startswith(HELD_PREFIX):
        raise problems.invalid(field, "must not begin with U+FFFF U+FDD0, which raftq uses itself")


def _delay_ms(delay_seconds: float | None) -> int | None:
    return None if delay_seconds is None else milliseconds(delay_seconds)
