"""Follows the pages of `peek` to the end of a search."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

from raftq.client.models import Message, Page

PAGE_MESSAGES = 500


async def search_pages(
    peek: Callable[..., Awaitable[Page]], state: str, conditions: Mapping[str, Any]
) -> AsyncIterator[list[Message]]:
    """Yield the matches in one queue or partition, page by page.

    With the state "any", the cursor follows new arrivals forever. So that search ends at the message that was the
    newest at its start, or at a purge.
    """
    end = (await peek(state="any", cursor="end")).cursor if state == "any" else None
    cursor = None
    while True:
        page = await peek(state=state, limit=PAGE_MESSAGES, cursor=cursor, **conditions)
        yield [message for message in page.messages if end is None or is_before(message.id, end)]

        cursor = page.cursor
        if cursor is None or (end is not None and not is_before(cursor, end)):
            return


def is_before(position: str, end: str | None) -> bool:
    """Compare a message id or a cursor with a cursor of the state "any". Both begin with the number of the queue, which
    a purge changes, and end with a sequence number.
    """
    numbers = position.split("-")
    last = str(end).split("-")
    return numbers[0] == last[0] and int(numbers[-1]) < int(last[-1])
