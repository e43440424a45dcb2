"""Finds out whether a queue is still the one that a checkpoint file describes. Its name may have been used again."""

from __future__ import annotations

from http import HTTPStatus

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, Refused


async def has_another_number(client: AsyncClient, queue: str, number: str) -> bool:
    """Return whether the queue was purged or created again since it had this number, with which its ids begin.

    False if the number is unknown, or if the token may not read messages.
    """
    if not number:
        return False
    partitions = (await client.queue_settings(queue)).get("partitions")
    try:
        for name in [f"{queue}.{index}" for index in range(partitions)] if partitions else [queue]:
            page = await client.peek(name, state="any", limit=1, cursor="end")
            if (page.cursor or number).partition("-")[0] == number:
                return False
    except Refused as error:
        if isinstance(error, Forbidden) or error.status == HTTPStatus.UNPROCESSABLE_ENTITY:  # a node without `end`
            return False
        raise
    return True
