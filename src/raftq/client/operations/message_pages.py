"""Follows the pages of `peek` to the end of a search."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

from raftq.client.models import Message, Page

PAGE_MESSAGES = 500


async def search_pages(
    peek: Callable[..., Awaitable[Page]], queues: Sequence[str], state: str, conditions: Mapping[str, Any]
) -> AsyncIterator[list[Message]]:
    """Yield the matches in these queues or partitions, page by page, and each match once.

    The caller may write to any of the queues between two pages. So the ends of all queues are read first, and messages
    that are written later are left out.
    """
    ends = {queue: str((await peek(queue, state="any", cursor="end")).cursor) for queue in queues}

    for queue, end in ends.items():
        seen: set[str] = set()
        cursor = None
        while True:
            page = await peek(queue, state=state, limit=PAGE_MESSAGES, cursor=cursor, **conditions)
            found = {each.id: each for each in page.messages if is_before(each.id, end) and each.id not in seen}
            if state == "leased":  # these pages are sorted by lease, so a new lease lists its message again
                seen.update(found)
            yield list(found.values())

            cursor = _next_cursor(page.cursor, state, end)
            if cursor is None:
                break


def _next_cursor(cursor: str | None, state: str, end: str) -> str | None:
    """Return where a search continues, or None. Skip messages after `end`, which may arrive faster than pages."""
    if cursor is None or state == "leased":
        return cursor
    if state == "any":
        return cursor if is_before(cursor, end) else None

    # Ready and delayed messages are sorted by descending priority, and then by sequence number.
    priority, number = map(int, cursor.split("-"))
    if number < int(end.rpartition("-")[2]):
        return cursor
    return f"{priority - 1}-0" if priority else None


def is_before(position: str, end: str | None) -> bool:
    """Compare a message id or a cursor with a cursor of the state "any". Both begin with the number of the queue, which
    a purge changes, and end with a sequence number.
    """
    numbers = position.split("-")
    last = str(end).split("-")
    return numbers[0] == last[0] and int(numbers[-1]) < int(last[-1])
