"""Checks whether a checkpoint file still describes a queue, whose name may have been reused."""

from collections.abc import Iterable
from http import HTTPStatus

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, Refused


async def has_another_number(client: AsyncClient, queue: str, numbers: Iterable[str]) -> bool:
    """Return whether the queue or a partition was purged or created again since its ids began with these numbers.

    False if no number is known, or if the token may not read messages and each partition may have one.
    """
    if not (missing := set(numbers) - {""}):
        return False
    partitions = (await client.queue_settings(queue)).get("partitions")
    if len(missing) > (partitions or 1):
        return True
    try:
        for name in [f"{queue}.{index}" for index in range(partitions)] if partitions else [queue]:
            page = await client.peek(name, state="any", limit=1, cursor="end")
            missing.discard((page.cursor or "").partition("-")[0])
            if not missing or not page.cursor:
                return False
    except Refused as error:
        if isinstance(error, Forbidden) or error.status == HTTPStatus.UNPROCESSABLE_ENTITY:  # a node without `end`
            return False
        raise
    return True
