"""The reads of the cluster that `apply` and `export` share."""

from __future__ import annotations

import re
from collections.abc import Awaitable
from typing import TYPE_CHECKING, TypeVar

from raftq.cli.apply.values import ARCHIVE_DEFAULT
from raftq.client.errors import NotFound

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

T = TypeVar("T")


async def if_exists(request: Awaitable[T]) -> T | None:
    try:
        return await request
    except NotFound:
        return None


async def archive_mode(client: AsyncClient, queue: str) -> str:
    """Return the queue's archive mode. Nodes of old versions do not have the route."""
    settings = await if_exists(client.archive_settings(queue))
    return ARCHIVE_DEFAULT if settings is None else settings.mode


def as_partition(name: str) -> tuple[str, int] | None:
    """Return the shared name and the number of the partition, if a partition could have this name."""
    found = re.fullmatch(r"(.*[^.].*)\.(0|[1-9]\d?)", name)
    return None if found is None else (found[1], int(found[2]))
