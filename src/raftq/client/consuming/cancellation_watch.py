"""Learns of cancellations within a second, with one long poll for each queue in which the client holds a lease.

A short job costs no request. A notice is only a hint, which an extension of the lease confirms. Without notices, as
behind a proxy that refuses the route, the next renewal finds the cancellation.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Context

from raftq.client.consuming.lease import Lease
from raftq.client.errors import RaftqError, Refused
from raftq.client.models import CancellationList
from raftq.requests import NOTICES_PER_QUEUE_MAX

#: A queue gets at most one poll in this time, however many of its jobs are cancelled.
TICK_SECONDS = 0.5
#: A lease needs no poll if it was given or extended less than this time ago.
FRESH_SECONDS = 0.25
WAIT_SECONDS = 20.0
#: The pause after a refusal, which is likely to be repeated.
REFUSED_SECONDS = 60.0

_NO_NOTICES = CancellationList(ids=[], cursor=0)

#: Arguments: the queue, the cursor, and how long to wait.
Poll = Callable[[str, int, float], Awaitable[CancellationList]]


class CancellationWatch:
    """held: the client's leases, which change. extend: extends leases, and tells those that were cancelled."""

    def __init__(self, poll: Poll, held: Iterable[Lease], extend: Callable[[Sequence[Lease]], Awaitable[None]]) -> None:
        self._poll = poll
        self._held = held
        self._extend = extend
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        #: Queue -> the latest response.
        self._notices: dict[str, CancellationList] = {}

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Watch until no lease is left."""
        if self._timer is None:
            self._timer = loop.call_later(TICK_SECONDS, self._tick, loop, context=Context())

    def stop(self) -> None:
        """End the polls, and forget their cursors, which mean nothing to another cluster."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for task in self._tasks.values():
            task.cancel()
        self._tasks = {}
        self._notices = {}

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        self._tasks = {queue: task for queue, task in self._tasks.items() if not task.done()}
        leases = self._open_leases()
        if leases:
            self.start(loop)

        fresh_since = loop.time() - FRESH_SECONDS
        for lease in leases:
            if lease.queue not in self._tasks and lease.until - lease.seconds < fresh_since:
                self._tasks[lease.queue] = loop.create_task(self._watch(lease.queue))

    def _open_leases(self) -> list[Lease]:
        return [lease for lease in list(self._held) if not lease.is_settling and not lease.is_cancelled]

    async def _watch(self, queue: str) -> None:
        earlier = self._notices.get(queue, _NO_NOTICES)
        try:
            await self._confirm(queue, earlier)  # a notice can overtake the response to its lease
            notices = await self._poll(queue, earlier.cursor, WAIT_SECONDS)
            self._notices[queue] = notices
            await self._confirm(queue, notices)
        except Refused:
            await asyncio.sleep(REFUSED_SECONDS)
        except RaftqError:
            return  # the next tick tries again

    async def _confirm(self, queue: str, notices: CancellationList) -> None:
        ids = set(notices.ids)
        if not ids:
            return

        # After a burst, as from a cancelled batch, the node may have dropped the notice of any lease.
        has_overflowed = len(notices.ids) >= NOTICES_PER_QUEUE_MAX
        of_queue = [lease for lease in self._open_leases() if lease.queue == queue]
        affected = [lease for lease in of_queue if has_overflowed or lease.message_id in ids]
        if affected:
            await self._extend(affected)
