"""Names the queue that a user has probably meant by the name of a missing queue."""

import asyncio
import difflib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftq.cli.common.foreign_refusals import ForeignRefusal
from raftq.client.errors import NotFound, RaftqError

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


_SIMILARITY_MIN = 0.8
_TIMEOUT_SECONDS = 10.0


async def with_similar_queue[T](client: AsyncClient, operation: Callable[[AsyncClient], Awaitable[T]]) -> T:
    """Run the operation. If its queue is missing, add a similar name to the error."""
    try:
        return await operation(client)
    except NotFound as error:
        name = error.fields.get("queue")
        if isinstance(name, str) and error.type.endswith("/unknown-queue") and (similar := await _find(client, name)):
            error.detail = error.detail.replace(": create it", f": did you mean {similar}? If not, create it")
        raise


async def _find(client: AsyncClient, name: str) -> str | None:
    """Search only the first page of queues, so that the error stays quick."""
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            page = await client.read("/v1/queues?limit=500", dict[str, Any])
    except RaftqError, ForeignRefusal, TimeoutError:
        return None
    names = [queue["name"] for queue in page.get("queues", ()) if queue["name"] != name]
    return next(iter(difflib.get_close_matches(name, names, n=1, cutoff=_SIMILARITY_MIN)), None)
