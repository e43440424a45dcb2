"""Admission: bounds what a node works on and holds in memory, and shares it among clients.

Requests in work, bytes held, and leases that wait each have a `Budget`. A request beyond that is refused with 429.
While several clients ask, they take turns, and small commands pass between large ones.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from raftq.api.interfaces import Limits
from raftq.queues.commands import Lease
from raftq.queues.views.lookahead import Lookahead
from raftq.replication.stage_metrics import Histogram

#: How many times what is left of a budget one client may have.
SHARE_FACTOR = 7
#: Bytes of a body that count as much as one more small request.
BYTES_PER_WEIGHT = 2048
#: A request counts for at most this part of all requests in work, however large it is.
MAX_WEIGHT_DIVISOR = 16
#: While several clients ask, this part of the requests that may be in work is worked on at once; the others wait.
CONCURRENCY_DIVISOR = 5
#: A client that has less than this in work begins at once.
LIGHT_CLIENT_WEIGHT = 8
#: After this number of requests in a row from one client, nobody else is waited for.
SOLE_CLIENT_REQUESTS = 1_000
#: Commands beyond this size are entries of their own, and occupy the disk longer than hundreds of small ones.
LARGE_BYTES = 512 * 1024
PAUSE_SECONDS_MAX = 1.0
#: A refusal costs the node half of what a request does. So refusals beyond this rate are answered later, within a
#: maximum time: a client that repeats its requests at once has to wait.
REFUSALS_PER_SECOND = 400
REFUSAL_SECONDS_MAX = 5.0


class Budget:
    """An amount that clients share. What is taken or added must be given back once.

    A client gets more of it only while it has less than `SHARE_FACTOR` times what is left (dynamic thresholds: Choudhury and
    Hahne, 1998). So a client that is alone can have seven eighths of a budget, and the next client still finds room.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self.used = 0
        self._used_by: defaultdict[str, int] = defaultdict(int)

    def available(self, client: str) -> int:
        """Return how much the client may take. An unused budget has room for any amount."""
        left = self._total - self.used
        if not self.used:
            return sys.maxsize
        return left if self._used_by.get(client, 0) < SHARE_FACTOR * left else 0

    def has_room(self, client: str, amount: int = 1) -> bool:
        return amount <= self.available(client)

    def try_acquire(self, client: str, amount: int = 1) -> bool:
        """Return False, and take nothing, when there is no room."""
        if amount > self.available(client):
            return False
        self.used += amount
        self._used_by[client] += amount
        return True

    def force_acquire(self, client: str, amount: int) -> None:
        """Take without checking for room: the bytes are already in memory."""
        self.used += amount
        self._used_by[client] += amount

    def release(self, client: str, amount: int = 1) -> None:
        self.used -= amount
        self._used_by[client] -= amount
        if not self._used_by[client]:
            del self._used_by[client]


class FairRequestBudget(Budget):
    """The budget of requests. While several clients ask, a part of them is worked on, and the clients take turns.

    A single client is not held back: many requests together share a log entry and a disk commit, which is cheaper.
    """

    def __init__(self, total: int) -> None:
        super().__init__(total)
        self._max_weight, self._concurrency = max(total // MAX_WEIGHT_DIVISOR, 1), max(total // CONCURRENCY_DIVISOR, 1)
        #: Size of the requests that wait for their turn or rest, of all clients and of each. The others are worked on.
        self._idle = 0
        self._idle_by_client: defaultdict[str, int] = defaultdict(int)
        #: Waiting requests by client. The first client is next.
        self._wait_queues: dict[str, deque[tuple[asyncio.Future[None], int]]] = {}
        self._last_client, self._consecutive = "", 0

    async def begin(self, client: str, body_bytes: int) -> int:
        """Return the size of the request once it is its turn, or 0 if it must be refused. Call `end` with the size."""
        size = min(1 + body_bytes // BYTES_PER_WEIGHT, self._max_weight)
        if not self.try_acquire(client, size):
            return 0
        self._consecutive = self._consecutive + 1 if client == self._last_client else 0
        self._last_client = client
        if (
            self.used - size - self._idle >= self._concurrency
            and self._consecutive < SOLE_CLIENT_REQUESTS
            and self._active_weight(client) - size >= LIGHT_CLIENT_WEIGHT
        ):
            await self._wait(client, size)
        return size

    async def _wait(self, client: str, size: int) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._wait_queues.setdefault(client, deque()).append((turn, size))
        self._mark_idle(client, size)
        try:
            await turn
        except asyncio.CancelledError:
            if turn.cancelled():
                self._mark_active(client, size)
                self.release(client, size)
            else:  # its turn had come
                self.end(client, size)
            raise

    def end(self, client: str, size: int) -> None:
        """Let the node work on other requests."""
        self.release(client, size)
        if self._wait_queues:
            self._dispatch(client)

    @contextmanager
    def suspended(self, client: str, size: int) -> Iterator[None]:
        """Let the node work on other requests within the block, while this one waits."""
        self._mark_idle(client, size)
        if self._wait_queues:
            self._dispatch(client)
        try:
            yield
        finally:
            self._mark_active(client, size)

    def _active_weight(self, client: str) -> int:
        return self._used_by.get(client, 0) - self._idle_by_client.get(client, 0)

    def _mark_active(self, client: str, size: int) -> None:
        self._idle -= size
        self._idle_by_client[client] -= size
        if not self._idle_by_client[client]:
            del self._idle_by_client[client]

    def _mark_idle(self, client: str, size: int) -> None:
        self._idle += size
        self._idle_by_client[client] += size

    def _dispatch(self, client: str) -> None:
        """Begin with waiting requests. A new one of this client would begin at once, too."""
        while client in self._wait_queues and self._active_weight(client) < LIGHT_CLIENT_WEIGHT:
            self._start_next(client)
        while self._wait_queues and (
            self.used - self._idle < self._concurrency or self._consecutive >= SOLE_CLIENT_REQUESTS
        ):
            self._start_next(next(iter(self._wait_queues)))

    def _start_next(self, client: str) -> None:
        wait_queue = self._wait_queues.pop(client)
        turn, size = wait_queue.popleft()
        if wait_queue:
            self._wait_queues[client] = wait_queue
        if not turn.done():
            self._mark_active(client, size)
            turn.set_result(None)


class LargeCommandGate:
    """Lets large commands into the log one at a time.

    While other clients send small commands, the node pauses after each large one for as long as that took. Otherwise a
    small command would wait for every large one that came before it.
    """

    def __init__(self) -> None:
        self._busy = False
        #: Commands that wait for their turn, the oldest first, and whether they still need one.
        self._wait_queue: deque[tuple[asyncio.Future[bool], Callable[[], bool]]] = deque()
        #: Number of small commands so far.
        self.small_commands = 0

    @asynccontextmanager
    async def turn(self, needed: Callable[[], bool] = lambda: True) -> AsyncIterator[bool]:
        """Give True when it is the command's turn, or False once that is not `needed`.

        That is asked first, and again after each large command."""
        if not needed() or (self._busy and not await self._wait(needed)):
            yield False
            return
        self._busy = True
        loop, small = asyncio.get_running_loop(), self.small_commands
        began = loop.time()
        try:
            yield True
        finally:
            pause = 0.0 if self.small_commands == small else min(loop.time() - began, PAUSE_SECONDS_MAX)
            loop.call_later(pause, self._dispatch)

    async def _wait(self, needed: Callable[[], bool]) -> bool:
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._wait_queue.append((turn, needed))
        try:
            return await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():  # its turn had come
                self._dispatch()
            raise

    def _dispatch(self) -> None:
        """Begin with the next command, and let those go that need no turn any more."""
        self._busy = False
        wait_queue, self._wait_queue = self._wait_queue, deque()
        for turn, needed in wait_queue:
            if turn.done():
                continue
            if not needed():
                turn.set_result(False)
            elif self._busy:
                self._wait_queue.append((turn, needed))
            else:
                self._busy = True
                turn.set_result(True)


class LeaseSizeEstimator:
    """Estimates what a lease will return, before it is proposed.

    It looks at the messages that come next in the queue, after those that other leases of this node are about to take.
    The estimate can be wrong while leases of other nodes, or commands that make messages ready, are on their way."""

    def __init__(self) -> None:
        #: Messages that leases under way are about to take, by queue.
        self._in_flight: dict[str, int] = {}

    def begin(self, lease: Lease, lookahead: Lookahead, available_bytes: int) -> tuple[int, int]:
        """Return how many messages the lease is about to take, and how many bytes its answer will have.

        These are `room` bytes if only some of the messages fit. They are more if the smallest answer does not fit: one
        message, or all of those that a repeated lease had. Call `end` when the lease was answered or refused."""
        if before := lookahead.replayed_size(lease):
            return 0, before
        others = self._in_flight.get(lease.queue, 0)
        size = lookahead.size(others, lease.max, lease.max_bytes)
        messages = lookahead.count(others, size)
        self._in_flight[lease.queue] = others + messages
        return messages, available_bytes if size > available_bytes >= lookahead.size(others, 1, 1) else size

    def end(self, lease: Lease, messages: int) -> None:
        """messages: as returned by `begin`."""
        left = self._in_flight.get(lease.queue, 0) - messages
        if left:
            self._in_flight[lease.queue] = left
        else:
            self._in_flight.pop(lease.queue, None)


class Admission:
    def __init__(self, limits: Limits) -> None:
        #: Requests in work. A large one counts for several.
        self.requests = FairRequestBudget(limits.requests)
        #: Bytes of large bodies and WebSocket frames, from their arrival on, and of large answers until they are read.
        self.held_bytes = Budget(limits.held_bytes)
        #: Leases that wait for messages.
        self.long_polls = Budget(limits.waits)
        self.large_commands = LargeCommandGate()
        self.lease_sizes = LeaseSizeEstimator()
        #: How long refusals were held back.
        self.refusal_delays = Histogram()
        #: Loop time at which the last refusal is answered.
        self._last_refusal = 0.0

    async def delay_refusal(self) -> None:
        """Wait until a request that was not taken in may be answered."""
        now = asyncio.get_running_loop().time()
        self._last_refusal = min(max(now, self._last_refusal + 1 / REFUSALS_PER_SECOND), now + REFUSAL_SECONDS_MAX)
        self.refusal_delays.observe(self._last_refusal - now)
        await asyncio.sleep(self._last_refusal - now)
