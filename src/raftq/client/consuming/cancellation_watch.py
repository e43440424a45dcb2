"""Learns of cancellations within a second, with one long poll for all queues of a client.

A short job costs no request. A notice is only a hint, which an extension of the lease confirms. Without notices, as
behind a proxy that refuses the route, the next renewal finds the cancellation.

To end a poll early costs its connection. So a poll also names the idle queues that have a consumer, and runs out by
itself when no lease is left. Only a lease in a queue that the poll lacks replaces it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary

from raftq.client.consuming.lease import Lease
from raftq.client.errors import RaftqError, Refused
from raftq.client.models import QueueCancellations
from raftq.requests import POLLED_QUEUES_MAX

#: A queue gets at most one poll in this time, however many jobs are cancelled.
TICK_SECONDS = 0.5
#: A lease needs no poll if it was given or extended less than this time ago.
FRESH_SECONDS = 0.25
WAIT_SECONDS = 20.0
#: The pause after a refusal, which is likely to be repeated.
REFUSED_SECONDS = 60.0
#: How long a notice is stored, because it can overtake the response to its lease.
NOTICE_SECONDS = 20.0
#: The most characters of queues and cursors in one poll. Nodes and nginx accept a URL of 8 KiB by default.
QUERY_CHARACTERS_MAX = 7_000

#: Arguments: the cursor of each queue, and how long to wait.
Poll = Callable[[Mapping[str, int], float], Awaitable[Sequence[QueueCancellations]]]


class CancellationWatch:
    """Polls for notices, and confirms those that concern the client's leases.

    held: the client's leases, which change.
    consumed_queues: the queues of the client's running consumers, which change too.
    extend: extends leases, and tells those that were cancelled.
    """

    def __init__(
        self,
        poll: Poll,
        held: Iterable[Lease],
        consumed_queues: Iterable[str],
        extend: Callable[[Sequence[Lease]], Awaitable[None]],
    ) -> None:
        self._poll = poll
        self._held = held
        self._consumed_queues = consumed_queues
        self._extend = extend
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        #: The polls with their queues. There are several only if the queues do not fit into one URL.
        self._polls: dict[asyncio.Task[None], list[str]] = {}
        self._cursors: dict[str, int] = {}
        #: Queue and message id -> the event loop time at which its notice arrived. The id None stands for all messages
        #: of the queue, after an incomplete list.
        self._notices: dict[tuple[str, str | None], float] = {}
        #: The arrival time of the latest notice for which a lease was extended.
        self._confirmed: WeakKeyDictionary[Lease, float] = WeakKeyDictionary()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Watch until no lease is left."""
        if self._timer is None:
            self._timer = loop.call_later(TICK_SECONDS, self._tick, loop, context=Context())

    def stop(self) -> None:
        """End the polls, and forget their cursors and notices, which mean nothing to another cluster."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for task in self._tasks:
            task.cancel()
        self._polls = {}
        self._cursors = {}
        self._notices = {}

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        leases = self._open_leases()
        if leases:
            self.start(loop)

        self._confirm(leases)
        stored_since = loop.time() - NOTICE_SECONDS
        self._notices = {key: arrived_at for key, arrived_at in self._notices.items() if arrived_at > stored_since}

        self._polls = {task: queues for task, queues in self._polls.items() if not task.done()}
        polled = {queue for queues in self._polls.values() for queue in queues}
        fresh_since = loop.time() - FRESH_SECONDS
        if any(lease.queue not in polled and _renewed_at(lease) < fresh_since for lease in leases):
            self._start_polls({*self._consumed_queues, *(lease.queue for lease in leases)}, polled)

    def _open_leases(self) -> list[Lease]:
        return [lease for lease in list(self._held) if not lease.is_settling and not lease.is_cancelled]

    def _start_polls(self, wanted: set[str], polled: set[str]) -> None:
        """Poll the wanted queues that have no poll yet. A running poll is replaced if it has room for them."""
        self._cursors = {queue: cursor for queue, cursor in self._cursors.items() if queue in wanted}
        missing = wanted - polled
        for task, queues in list(self._polls.items()):
            joined = missing | wanted.intersection(queues)
            if sum(map(self._characters, joined)) <= QUERY_CHARACTERS_MAX:
                task.cancel()
                del self._polls[task]
                missing = joined

        for queues in self._split(sorted(missing)):
            self._polls[self._create_task(self._watch(queues))] = queues

    def _split(self, queues: Iterable[str]) -> Iterator[list[str]]:
        """Yield lists of queues that each fit into one poll."""
        part = list[str]()
        characters = 0
        for queue in queues:
            characters += self._characters(queue)
            if characters > QUERY_CHARACTERS_MAX:
                yield part
                part = []
                characters = self._characters(queue)
            part.append(queue)
        yield part

    def _characters(self, queue: str) -> int:
        """Return the queue's share of a URL. A short name counts as longer, which also bounds the number of queues."""
        entry = f"{queue}:{self._cursors.get(queue, 0)},"
        return max(len(entry), math.ceil(QUERY_CHARACTERS_MAX / POLLED_QUEUES_MAX))

    async def _watch(self, queues: Sequence[str]) -> None:
        try:
            found = await self._poll({queue: self._cursors.get(queue, 0) for queue in queues}, WAIT_SECONDS)
        except Refused:
            await asyncio.sleep(REFUSED_SECONDS)
            return
        except RaftqError:
            return  # the next tick tries again

        now = asyncio.get_running_loop().time()
        for notices in found:
            self._cursors[notices.queue] = notices.cursor
            for message_id in [None] if notices.incomplete else notices.ids:
                self._notices[notices.queue, message_id] = now
        self._confirm(self._open_leases())

    def _confirm(self, leases: Iterable[Lease]) -> None:
        """Extend the leases that a notice concerns. A slow or failing extension does not delay the next poll."""
        if not self._notices:
            return

        affected = []
        for lease in leases:
            arrived_at = max(self._notices.get((lease.queue, each), -math.inf) for each in (lease.message_id, None))
            is_news = arrived_at >= _renewed_at(lease) and arrived_at != self._confirmed.get(lease)
            if is_news:
                self._confirmed[lease] = arrived_at
                affected.append(lease)
        if affected:
            self._create_task(self._try_to_extend(affected))

    async def _try_to_extend(self, leases: Sequence[Lease]) -> None:
        with suppress(RaftqError):  # the next renewal tries again
            await self._extend(leases)

    def _create_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _renewed_at(lease: Lease) -> float:
    """Return when the client sent the request that gave the lease, or that last extended it."""
    return lease.until - lease.seconds
