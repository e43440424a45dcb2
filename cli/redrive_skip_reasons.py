"""Explains why a redrive skipped messages. The cluster only counts them, so this module inspects those that stayed."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from raftq.client.errors import NotFound, RaftqError

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import Message, Redrive

#: Limits of the inspection: messages in a page, and pages.
_PAGE_MESSAGES = 500
_PAGES_MAX = 4


async def explain(client: AsyncClient, queue: str, redrive: Redrive) -> list[str]:
    """Return a line for each reason, with its number of messages. Call it right after the redrive has ended."""
    counts = Counter[str]()
    is_complete = False
    # With a filter, the first messages that stayed are not known to be those that a partial redrive has reached.
    is_partial = redrive.state != "done" or redrive.moved == redrive.limit
    if not (is_partial and redrive.filter):
        with suppress(RaftqError):  # the token may redrive without being allowed to read messages
            is_complete = await _count_reasons(client, queue, redrive, counts)
    lines = [f"{count:,} {reason}" for reason, count in counts.most_common()]
    if rest := redrive.skipped - counts.total():
        is_filtered = is_complete and redrive.filter
        lines.append(f"{rest:,} not matching --filter" if is_filtered else possible_reasons(redrive, rest))
    return lines


async def count_not_ready(client: AsyncClient, queue: str) -> int:
    """Return the number of leased and delayed messages, which a redrive neither moves nor counts as skipped."""
    with suppress(RaftqError):
        stats = await client.stats(queue)
        return int(stats["leased"] + stats["delayed"])
    return 0


def possible_reasons(redrive: Redrive, count: int) -> str:
    """Return a line with the reasons that the options of the redrive allow."""
    reasons = ["not matching --filter"] if redrive.filter else []
    if redrive.max_redrives is not None:
        reasons.append(_max_redrives_reason(redrive))
    if redrive.to is None:
        reasons.append("without a queue to return to (name one with --to)")
    return f"{count:,} {', or '.join(reasons) or f'because {redrive.to} did not exist'}"


async def _count_reasons(client: AsyncClient, queue: str, redrive: Redrive, counts: Counter[str]) -> bool:
    """Count the reasons of the messages that match the filter. Return whether all of them have one."""
    cursor, exists, is_complete = None, dict[str, bool](), True
    for _ in range(_PAGES_MAX):
        page = await client.peek(queue, limit=_PAGE_MESSAGES, cursor=cursor, filter=redrive.filter)
        for message in page.messages:
            dead = message.dead_letter
            if (message.enqueued_at_ms if dead is None else dead.dead_at_ms) > redrive.begun_at_ms:
                continue
            reason = await _skip_reason(client, redrive, message, exists)
            if reason is None:
                is_complete = False
            else:
                counts[reason] += 1
            if counts.total() == redrive.skipped:
                return True
        if (cursor := page.cursor) is None:
            return is_complete
    return False


async def _skip_reason(client: AsyncClient, redrive: Redrive, message: Message, exists: dict[str, bool]) -> str | None:
    """exists: cache of whether each queue of origin exists."""
    dead = message.dead_letter
    if dead is not None and redrive.max_redrives is not None and dead.redriven >= redrive.max_redrives:
        return _max_redrives_reason(redrive)
    if redrive.to is not None:
        return None
    if dead is None:
        return "not dead-lettered, so without a queue to return to: name one with --to"
    if dead.queue not in exists:
        try:
            await client.queue_settings(dead.queue)
            exists[dead.queue] = True
        except NotFound:
            exists[dead.queue] = False
    return (
        None if exists[dead.queue] else f"from {dead.queue}, which does not exist: create it, or name a queue with --to"
    )


def _max_redrives_reason(redrive: Redrive) -> str:
    return f"already redriven as often as --max-redrives {redrive.max_redrives} allows"
