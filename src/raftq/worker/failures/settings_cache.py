"""`SettingsCache`: the settings of a handler's queue, which decide what happens to a failed message."""

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.errors import RaftqError
from raftq.client.operations.queues import QueueDetails
from raftq.common.shielding import shield

#: How long the settings of a queue are cached.
CACHE_SECONDS = 10.0


class SettingsCache:
    def __init__(self) -> None:
        self._settings: Mapping[str, Any] = {}
        #: The monotonic time at which `_settings` expire.
        self._until = 0.0
        #: The result of the last successful read, however old. Empty before the first.
        self.latest: Mapping[str, Any] = {}
        self._request: asyncio.Future[QueueDetails] | None = None

    async def read(self, client: AsyncClient, queue: str) -> QueueDetails:
        """Return the current settings. Messages that fail together share one request. Raises RaftqError."""
        if self._request is None or self._request.done():
            self._request = asyncio.ensure_future(internals.queue_details(client, queue))
            # Retrieve the error even if all callers are cancelled, so that asyncio does not log it.
            self._request.add_done_callback(lambda done: done.cancelled() or done.exception())
        self.latest = settings = await shield(self._request)
        return settings

    async def cached(self, client: AsyncClient, queue: str) -> Mapping[str, Any]:
        """Return settings that are at most CACHE_SECONDS old. Empty if no node responds."""
        if time.monotonic() >= self._until:
            try:
                self._settings = await self.read(client, queue)
            except RaftqError:
                self._settings = {}
            self._until = time.monotonic() + CACHE_SECONDS
        return self._settings
