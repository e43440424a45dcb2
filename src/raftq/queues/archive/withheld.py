"""Keeps out of the archive what the original queue of a dead letter excludes.

A dead-letter queue may serve many queues, so one block can mix messages with different archive modes. A withheld
message keeps its place in the block as a placeholder. Its body is empty JSON text, which no real message has.
"""

import re
from collections.abc import Iterable
from typing import Final

from raftq.queues import keys, message_format, records
from raftq.queues.archive.records import Messages
from raftq.queues.blocks import Block, encode_block
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.queues.features.batches.batches import PARTS, decode_parts
from raftq.queues.features.expiry_reasons import EXPIRY_REASON
from raftq.queues.features.groups.fair_rotation import ROTATION, TURNS
from raftq.queues.features.groups.fair_schedule import decode_schedule
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE
from raftq.queues.features.groups.tables import ELIGIBLE, GROUP, GROUP_LEASE, RETURNED_HEAD
from raftq.queues.features.message_history import HISTORY, Move, decode_history
from raftq.queues.features.redrives import EDITED, REDRIVEN
from raftq.queues.features.results import JOB
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition
from raftq.queues.state import State
from raftq.requests import ArchiveMode

#: The tables with the nack reason, the checkpoint and the follow-up messages of a message, by its position.
DETAILS: Final = (keys.REASON, JOB, PARTS)
#: Other tables that contain group keys or reasons. An undo does not need them, so they are withheld for all messages.
TABLES: Final = frozenset((ELIGIBLE, GROUP, GROUP_LEASE, RETURNED_HEAD, ROTATION, TURNS, SUBQUEUE, EXPIRY_REASON))
#: The start of an encoded `DeadLetter`: an array of nine fields, and its queue key. Most blocks need no closer look.
_DEAD_LETTER: Final = re.compile(rb"\x99(?:[\xa0-\xbf]|\xd9.|\xda..)[ -~]{3}", re.DOTALL)


def withhold(state: State, record: Messages) -> dict[int, ArchiveMode]:
    """Replace the record's excluded dead letters with placeholders. Return sequence number -> mode for each of them."""
    modes: dict[int, ArchiveMode] = {}
    if not _DEAD_LETTER.search(record.block):
        return modes
    block = Block(record.block)
    messages = block.messages(0, block.count)
    for offset, data in enumerate(messages):
        number = record.first + offset
        mode = mode_of_origins(state, data, (record.queue_number, record.priority, number)) if data else "on"
        if mode == "on":
            continue
        modes[number] = mode
        if mode == "off":
            messages[offset] = message_format.pack_message(b"")
        else:
            messages[offset] = message_format.without_body(data).removesuffix(b"null")
    if modes:
        record.block = encode_block(block.enqueued_at_ms, message_format.pack(messages))
    return modes


def mode_of_origins(state: State, data: bytes, position: MessagePosition) -> ArchiveMode:
    """Return the strictest mode of the queues that a dead letter has passed, or "on" for any other message."""
    origin = message_format.extension_of(data).dead
    return "on" if origin is None else _strictest(state, {origin, *_moves(state, position)})


def placeholders(record: Messages) -> dict[int, ArchiveMode]:
    """Return what `withhold` has returned for an archived record."""
    messages = enumerate(Block(record.block).messages(0, record.count), record.first)
    return {number: mode for number, data in messages if data and (mode := mode_of(data)) != "on"}


def has_details(state: State, queue_number: int) -> bool:
    """Return whether the queue has a record in one of the tables `DETAILS`."""
    for table in DETAILS:
        if any(state.txn.keys(keys.queue_prefix(table, queue_number), keys.queue_prefix(table, queue_number + 1))):
            return True
    return False


def mode_by_history(state: State, position: MessagePosition) -> ArchiveMode:
    """Return the mode of a dead letter whose block is gone. The cleanup of a purge removes histories later."""
    moves = _moves(state, position)
    return _strictest(state, moves) if moves and moves[-1].reason not in (REDRIVEN, EDITED) else "on"


def _moves(state: State, position: MessagePosition) -> list[DeadLetter]:
    value = state.txn.get(keys.position_key(HISTORY, *position))
    return [entry.origin for entry in decode_history(value).entries if isinstance(entry, Move)] if value else []


def _strictest(state: State, moves: Iterable[DeadLetter]) -> ArchiveMode:
    options = state.component(ArchiveOptions)
    modes = {options.mode_of_origin(origin) for origin in moves if origin.reason not in (REDRIVEN, EDITED)}
    if "off" in modes:
        return "off"
    return "no-bodies" if "no-bodies" in modes else "on"


def is_excluded(table: bytes, value: bytes, mode: ArchiveMode) -> bool:
    """Return whether the mode of a message excludes its record in one of the tables `DETAILS`."""
    if table == keys.REASON:
        return mode == "off"
    return mode != "on" and (table == JOB or decode_parts(value).count == 1)


def without_group_keys(value: bytes) -> bytes:
    """Return a `FairSchedule` with numbers in place of its group keys. An undo takes the keys from the messages."""
    schedule = decode_schedule(value)
    schedule.groups = {b"%d" % number: group for number, group in enumerate(schedule.groups.values())}
    return records.encode(schedule)


def mode_of(data: bytes) -> ArchiveMode:
    """Return the mode that has made this archived message a placeholder, or "on" if it is none."""
    message = message_format.unpack_message(data)
    if message.stored_body or message.kind != message_format.JSON:
        return "on"
    return "off" if message.extension.dead is None else "no-bodies"
