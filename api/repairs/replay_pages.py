"""Turns archived messages into the messages of a replay, and keeps the order of their groups."""

from collections.abc import Sequence
from typing import Final

import msgspec

from raftq.api.repairs.page_sender import Outgoing
from raftq.api.routes.messages.message_content import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX
from raftq.api.sqs import message_codec
from raftq.queues import message_format
from raftq.queues.archive.records import Messages
from raftq.queues.blocks import Block

#: The attribute with the id of the archived message.
ORIGIN: Final = "replay_of"
#: The size of the largest message that SQS accepts, and an upper bound of what the attribute adds to it.
_SQS_BYTES_MAX: Final = 2**20
ORIGIN_BYTES: Final = 64

_decode_attributes = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def message_of(record: Messages) -> bytes:
    return Block(record.block).messages(0, 1)[0]


def is_replayed(record: Messages) -> bool:
    """Return whether an earlier replay has enqueued this message."""
    attributes = message_format.unpack_message(message_of(record)).attributes
    return ORIGIN.encode() in attributes and ORIGIN in _decode_attributes(attributes)


def has_timed_out(record: Messages) -> bool:
    """Return whether the message, whose wait has ended if it had any, got no signal."""
    extension = message_format.extension_of(message_of(record))
    return extension.wait_for is not None and extension.signal in (None, message_format.TIMED_OUT)


def with_origin(data: bytes, old_id: str) -> bytes:
    """Add the attribute `replay_of`, unless a consumer could then no longer pass the message on with its attributes."""
    old = _decode_attributes(message_format.unpack_message(data).attributes or b"{}")
    # It comes first, because the attribute of an SNS message must stay the last.
    new = {ORIGIN: old_id} | {name: value for name, value in old.items() if name != ORIGIN}
    text = msgspec.json.encode(new)
    fills_sqs = sum(not name.startswith("AWS.") for name in old) == message_codec.ATTRIBUTES_MAX
    is_full = fills_sqs or len(new) > ATTRIBUTES_MAX or len(text) > ATTRIBUTES_BYTES_MAX
    if ORIGIN not in old and (is_full or len(data) + ORIGIN_BYTES > _SQS_BYTES_MAX):
        return data
    return message_format.with_attributes(data, text) if len(text) < 2**16 else data


def _place(item: Outgoing) -> tuple[int, int]:
    """Return the queue number and the sequence number of the original."""
    queue_number, _, number = item.id.split("-")
    return int(queue_number), int(number)


def _groups(page: Sequence[Outgoing | None]) -> list[list[tuple[int, Outgoing]]]:
    groups: dict[tuple[str, str], list[tuple[int, Outgoing]]] = {}
    for index, item in enumerate(page):
        if item is not None and item.fields["group"] is not None:
            groups.setdefault((item.queue, item.fields["group"]), []).append((index, item))
    return list(groups.values())


def in_group_order(page: Sequence[Outgoing | None]) -> list[Outgoing | None]:
    """Sort the messages of each group as they were enqueued. A consumer may have acked them in another order."""
    found = list(page)
    for group in _groups(page):
        for (index, _), item in zip(group, sorted([item for _, item in group], key=_place), strict=True):
            found[index] = item
    return found


def safe_lengths(messages: Sequence[Outgoing | None]) -> list[int]:
    """Return the lengths of a first page after which no message follows that belongs before one of the page."""
    reach = list(range(len(messages)))
    for group in _groups(messages):
        last = 0
        for index, _ in sorted(group, key=lambda pair: _place(pair[1])):
            reach[index] = last = max(last, index)
    lengths = []
    last = 0
    for index, needed in enumerate(reach):
        if (last := max(last, needed)) == index:
            lengths.append(index + 1)
    return lengths
