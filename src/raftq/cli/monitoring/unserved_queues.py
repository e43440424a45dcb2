"""Finds the queues whose messages wait for a worker, before they have waited long enough to count as stuck.

The list of all causes leaves them out, because alerts use it. The diagnosis of one queue reports them at once.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftq.cli.common.paged_lists import fetch_pages
from raftq.client.errors import Forbidden, NotFound, RaftqError
from raftq.client.models import Causes

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: The search is an extra, which must not keep a user of very many queues waiting.
SEARCH_SECONDS = 3.0


@dataclass
class UnservedQueues:
    names: list[str] = field(default_factory=list)
    is_complete: bool = False


async def find_unserved_queues(client: AsyncClient, reported: Collection[str | None]) -> UnservedQueues:
    """`reported` has the queues that already have a cause."""
    found = UnservedQueues()
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(SEARCH_SECONDS):
            for queue in await _candidates(client):
                if queue not in reported and await _has_no_consumer(client, queue):
                    found.names.append(queue)
            found.is_complete = True
    return found


async def _candidates(client: AsyncClient) -> list[str]:
    with suppress(Forbidden):
        return await _waiting_queues(client, "")

    own = await client.read("/v1/token", dict[str, Any])
    queues: list[str] = []
    for names in sorted({grant["names"] for grant in own["token"]["grants"]}):
        queues += await _waiting_queues(client, names.removesuffix("*")) if names.endswith("*") else [names]
    return list(dict.fromkeys(queues))


async def _waiting_queues(client: AsyncClient, prefix: str) -> list[str]:
    return [
        queue["name"]
        async for page in fetch_pages(client, "queues", prefix, stats="true", consistency="stale")
        for queue in page
        if queue["stats"]["ready"] and not queue["stats"]["leased"]
    ]


async def _has_no_consumer(client: AsyncClient, queue: str) -> bool:
    try:
        response = await client.read(f"/v1/queues/{queue}/causes", Causes)
    except NotFound:
        return False
    return any(cause.type == "no-consumer" for cause in response.causes)
