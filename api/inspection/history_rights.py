"""Removes from a message's history what has happened in queues that the token may not read.

A history consists of *stays*: the time in one queue, between two moves. The stays before the first readable queue
remain whole, because the message has brought them into that queue.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.moved_jobs import may_read, without_error
from raftq.queues.features.message_history import MOVES_MAX, Cancel, DeliveryAttempt, Entry, Move
from raftq.queues.features.redrives import EDITED, REDRIVEN

#: Replaces the queue's key in a move out of a hidden stay.
HIDDEN: Final = ""


class Access(Enum):
    """How much of a stay the token sees."""

    FULL = auto()
    #: The events without workers and errors. This is for the dead-letter queue of a readable queue, whose settings
    #: name it.
    EVENTS = auto()
    NOTHING = auto()


class VisibleHistory(NamedTuple):
    entries: list[Entry]
    #: The access to the last stay.
    access: Access


def restrict(ctx: RequestContext, entries: list[Entry], key: str) -> VisibleHistory:
    """Return what the token may see of these entries. `key` is the queue of the last stay."""
    stays = iter(_access_to_stays(ctx, [entry for entry in entries if isinstance(entry, Move)], key))
    access = next(stays)
    visible: list[Entry] = []
    for entry in entries:
        if access is Access.FULL:
            visible.append(entry)
        elif access is Access.EVENTS:
            visible.append(_without_details(entry))
        elif isinstance(entry, Move):
            visible.append(Move(replace(entry.origin, queue=HIDDEN)))
        if isinstance(entry, Move):
            access = next(stays)
    return VisibleHistory(visible, access)


def _access_to_stays(ctx: RequestContext, moves: list[Move], key: str) -> list[Access]:
    readable = [may_read(ctx, queue) for queue in [*[move.origin.queue for move in moves], key]]
    first_readable = readable.index(True) if any(readable) else 0
    stays = [Access.FULL] * (first_readable + 1)
    for index in range(first_readable + 1, len(readable)):
        is_dead_letter = moves[index - 1].origin.reason not in (REDRIVEN, EDITED)
        if readable[index]:
            stays.append(Access.FULL)
        else:
            stays.append(Access.EVENTS if is_dead_letter and readable[index - 1] else Access.NOTHING)

    # A full history has dropped the moves after its first, so its second stay may stand for any queues.
    reads_all = ctx.token is None or grants.covers_all(ctx.token, "read")
    if len(moves) == MOVES_MAX and not reads_all:
        stays[1] = Access.NOTHING
    return stays


def _without_details(entry: Entry) -> Entry:
    if isinstance(entry, DeliveryAttempt):
        return replace(entry, worker=None, error="")
    if isinstance(entry, Cancel):
        return replace(entry, by="")
    return Move(replace(entry.origin, reason=without_error(entry.origin.reason)))
