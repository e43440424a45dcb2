"""Counts the failure reasons of the messages in a queue, usually a dead-letter queue.

Texts that differ only in numbers and ids are normalized to one reason. A count scans the first messages of the queue in
steps, so the result may be as old as its first step.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Final

from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view, require_unpartitioned_queue
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues import message_format
from raftq.queues.views.view import PeekedMessage, View

#: Maximum number of messages that are scanned per queue.
MESSAGES_MAX: Final = 10_000
#: Maximum number of different reasons.
REASONS_MAX: Final = 1_000
#: Only this many characters of a reason are compared. What follows often depends on the message.
_COMPARED_CHARACTERS: Final = 200

_REJECTED: Final = "rejected: "
#: Matches the variable parts of a reason: quoted ids; UUIDs, hexadecimal numbers and long words with digits; and all
#: other numbers.
_IDS: Final = re.compile(
    r"""
    (['"`]) (?=[^\s'"`]*[\d@]) [^\s'"`]+ \1
    | (?<![a-zA-Z0-9]) (?=[a-zA-Z]*[0-9])
        ( [0-9a-fA-F]{8} (-[0-9a-fA-F]{4}){3} -[0-9a-fA-F]{12} | 0x[0-9a-fA-F]+ | [0-9a-fA-F]{6,} | [a-zA-Z0-9]{12,} )
        (?![a-zA-Z0-9])
    | [0-9]+ ([.,][0-9]+)*
    """,
    re.VERBOSE,
)


class ReasonCount(ResponseStruct):
    """A reason for which messages have failed."""

    #: The reason's text in the first message that has it.
    reason: str
    #: Number of messages with this reason.
    count: Count
    #: When the first and the last message with this reason were enqueued.
    first_at_ms: Milliseconds
    last_at_ms: Milliseconds
    #: True if the texts of these messages differ in numbers or ids.
    varies: bool = False


class ReasonList(ResponseStruct):
    """Why messages of a queue have failed."""

    #: Most frequent first, at most 1,000.
    reasons: list[ReasonCount]
    #: Number of messages that were scanned, including messages that have not failed.
    messages: Count
    #: True if the queue has more messages than were scanned.
    more: bool


async def of_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/reasons: Group the first 10,000 messages of a queue, usually a dead-letter queue, by the
    reason for their failure. Reasons that differ only in numbers and ids count as one."""
    queue, replica, scanner = ctx.queue, ctx.node.replica, ctx.shared.scanner

    def view() -> View:
        view = replica.stale()
        require_unpartitioned_queue(view, queue)
        return view

    require_unpartitioned_queue(await requested_view(ctx), queue)
    with scanner.permit(ctx):
        counts = await scanner.share(ctx, ("reasons", queue), partial(count_reasons, scanner, view, queue))
    return ctx.respond(counts)


def failure_reason(message: PeekedMessage) -> str | None:
    """Return why a message failed: the text of its rejection, or of its last nack, or what made it a dead letter."""
    dead = message_format.extension_of(message.data).dead
    if dead is not None and dead.reason.startswith(_REJECTED):
        return dead.reason.removeprefix(_REJECTED)
    return message.nack_reason or (None if dead is None else dead.reason)


@lru_cache(1_000)
def normalize(text: str) -> str:
    """Return the beginning of the text, with numbers and ids replaced by `#`."""
    return _IDS.sub("#", text[: 2 * _COMPARED_CHARACTERS])[:_COMPARED_CHARACTERS]


async def count_reasons(
    scanner: Scanner, view: Callable[[], View], queue: str, messages_max: int = MESSAGES_MAX
) -> ReasonList:
    """Count the failure reasons of the queue's first messages.

    Raises KeyError for an unknown queue, and whatever `view` raises.
    """
    counts: dict[str, ReasonCount] = {}
    cursor: str | None = None
    scanned = 0

    def count_page() -> int:
        nonlocal cursor
        page, cursor = view().peek(queue, "any", RECORDS_PER_STEP, cursor)
        for message in page:
            _count_message(counts, message)
        return len(page)

    # Read one page at a time. A page has fewer than RECORDS_PER_STEP messages if they are large.
    for _ in range(0, messages_max, RECORDS_PER_STEP):
        step_messages = await scanner.step(count_page)
        scanned += step_messages
        if not step_messages:
            return _to_list(counts, scanned, more=False)
    last, _ = await scanner.step(lambda: view().peek(queue, "any", 1, cursor))
    return _to_list(counts, scanned, more=bool(last))


def _count_message(counts: dict[str, ReasonCount], message: PeekedMessage) -> None:
    text = failure_reason(message)
    if text is None:
        return
    reason = counts.get(key := normalize(text))
    if reason is not None:
        reason.count += 1
        reason.varies |= text != reason.reason
        reason.last_at_ms = message.enqueued_at_ms
    elif len(counts) < REASONS_MAX:
        counts[key] = ReasonCount(text, 1, message.enqueued_at_ms, message.enqueued_at_ms)


def _to_list(counts: dict[str, ReasonCount], scanned: int, *, more: bool) -> ReasonList:
    return ReasonList(sorted(counts.values(), key=lambda reason: -reason.count), scanned, more)
