"""Keeps out of the archive what the original queue of a dead letter excludes.

A dead-letter queue may serve many queues, so one block can mix messages with different archive modes. A withheld
message keeps its place in the block as a placeholder. Its body is empty JSON text, which no real message has.
"""

from __future__ import annotations

import re
from typing import Final

from raftq.queues import message_format
from raftq.queues.blocks import Block, encode_block
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.requests import ArchiveMode

#: The start of an encoded `DeadLetter`: an array of nine fields, and its queue key. Most blocks need no closer look.
_DEAD_LETTER: Final = re.compile(rb"\x99(?:[\xa0-\xbf]|\xd9.|\xda..)[ -~]{3}", re.DOTALL)


def withhold(value: bytes, options: ArchiveOptions, *, keeps_groups: bool) -> tuple[bytes, dict[int, ArchiveMode]]:
    """Return the block with placeholders, and offset -> archive mode for each of them.

    With the mode "off", a placeholder has nothing else but, with `keeps_groups`, the group key that an undo needs.
    """
    modes: dict[int, ArchiveMode] = {}
    if not _DEAD_LETTER.search(value):
        return value, modes
    block = Block(value)
    messages = block.messages(0, block.count)
    for offset, data in enumerate(messages):
        origin = message_format.extension_of(data).dead if data else None
        if origin is None or (mode := options.mode_of_origin(origin)) == "on":
            continue
        modes[offset] = mode
        if mode == "off":
            group = message_format.group_of(data) if keeps_groups else b""
            messages[offset] = message_format.pack_message(b"", group=group)
        else:
            messages[offset] = message_format.without_body(data).removesuffix(b"null")
    return encode_block(block.enqueued_at_ms, message_format.pack(messages)) if modes else value, modes


def mode_of(data: bytes) -> ArchiveMode:
    """Return the mode that has made this archived message a placeholder, or "on" if it is none."""
    message = message_format.unpack_message(data)
    if message.body or message.kind != message_format.JSON:
        return "on"
    return "off" if message.extension.dead is None else "no-bodies"
