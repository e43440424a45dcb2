"""The reads of the cluster that `apply` and `export` share."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from time import time
from typing import TYPE_CHECKING, Any, Literal

from raftq.cli.apply.values import ARCHIVE_DEFAULT
from raftq.client.errors import Forbidden, NotFound

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


RetryState = Literal["delayed", "leased"]

#: The states from which a delivered message can become ready again, and what a plan calls such messages.
RETRY_STATES: dict[RetryState, str] = {"delayed": "delayed retries", "leased": "leased messages that are not acked"}
_CONCURRENT_READS = 16
#: The search for old retries reads at most this many pages of each partition.
_RETRY_PAGES_MAX = 20


async def if_exists[T](request: Awaitable[T]) -> T | None:
    try:
        return await request
    except NotFound:
        return None


async def read_each[T](names: Iterable[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Read several names at a time, since a CI runner may be far from the cluster. Raises the first error."""
    pending = list(names)
    results = {}
    for start in range(0, len(pending), _CONCURRENT_READS):
        chunk = pending[start : start + _CONCURRENT_READS]
        for name, result in zip(chunk, await asyncio.gather(*map(read, chunk), return_exceptions=True), strict=True):
            if isinstance(result, BaseException):
                raise result
            results[name] = result
    return results


async def has_retry_beyond(
    client: AsyncClient, partitions: Iterable[str], state: RetryState, retention_seconds: float
) -> bool | None:
    """Return whether a message will be beyond the retention when it is ready again, or None if that is unknown."""
    result: bool | None = False
    now_ms = time() * 1000
    for partition in partitions:
        cursor = None
        for _ in range(_RETRY_PAGES_MAX):
            try:
                page = await client.peek(partition, state=state, limit=500, cursor=cursor)
            except Forbidden:
                return None
            # Retention begins after an initial delay, so only a message that was delivered can be too old.
            ages_ms = [(each.due_ms or now_ms) - each.enqueued_at_ms for each in page.messages if each.deliveries]
            if max(ages_ms, default=0) >= retention_seconds * 1000:
                return True
            if (cursor := page.cursor) is None:
                break
        else:
            result = None
    return result


async def archive_mode(client: AsyncClient, queue: str) -> str:
    """Return the queue's archive mode. A queue that does not exist has the default."""
    settings = await if_exists(client.archive_settings(queue))
    return ARCHIVE_DEFAULT if settings is None else settings.mode


def partition_names(name: str, settings: Mapping[str, Any]) -> list[str]:
    """Return the names of the queue's partitions, or its own name if it has none."""
    return [f"{name}.{number}" for number in range(settings.get("partitions") or 0)] or [name]


def as_partition(name: str) -> tuple[str, int] | None:
    """Return the shared name and the number of the partition, if a partition could have this name."""
    found = re.fullmatch(r"(.*[^.].*)\.(0|[1-9]\d?)", name)
    return None if found is None else (found[1], int(found[2]))
