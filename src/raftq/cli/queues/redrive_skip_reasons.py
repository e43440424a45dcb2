"""Explains why a redrive skipped messages.

The cluster only counts skipped messages, so this module inspects the messages that remain in the queue.
"""

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from raftq.client.errors import NotFound, RaftqError

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import Message, Redrive

#: Limits of the inspection: messages per page, and number of pages.
_PAGE_MESSAGES = 500
_PAGES_MAX = 4

_STRICT_REASON = "in groups with strict_order, whose order only raftq move keeps"


async def explain(client: AsyncClient, queue: str, redrive: Redrive) -> list[str]:
    """Return one line per skip reason, with its number of messages. Call it right after the redrive has finished."""
    counts = Counter[str]()
    is_complete = False
    # If a filtered redrive stopped early, the first remaining messages may be ones that it never reached.
    is_partial = redrive.state != "done" or redrive.moved == redrive.limit
    if not (is_partial and redrive.filter):
        with suppress(RaftqError):  # the token may be allowed to redrive, but not to read messages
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
    """Return a line that lists every reason for which a redrive with these options can skip messages."""
    reasons = ["not matching --filter"] if redrive.filter else []
    if redrive.max_redrives is not None:
        reasons.append(_max_redrives_reason(redrive))
    if redrive.to is None:
        reasons.append("without a queue to return to (name one with --to)")
    return f"{count:,} {', or '.join(reasons) or f'because {redrive.to} did not exist'}"


async def _count_reasons(client: AsyncClient, queue: str, redrive: Redrive, counts: Counter[str]) -> bool:
    """Count the skip reasons of the remaining messages that match the filter.

    Return whether a reason was found for all of them.
    """
    cursor = None
    exists = dict[str, bool]()
    is_strict = (await client.queue_settings(queue))["strict_order"]
    is_complete = True
    for _ in range(_PAGES_MAX):
        page = await client.peek(queue, limit=_PAGE_MESSAGES, cursor=cursor, filter=redrive.filter)
        for message in page.messages:
            dead = message.dead_letter
            if (message.enqueued_at_ms if dead is None else dead.dead_at_ms) > redrive.begun_at_ms:
                continue
            is_strict_job = is_strict and message.group and dead is None
            reason = _STRICT_REASON if is_strict_job else await _skip_reason(client, redrive, message, exists)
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
    """Return why the redrive skipped `message`, or None if that is unknown.

    `exists` caches whether each source queue exists.
    """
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
