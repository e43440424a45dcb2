"""Admission control: limits the requests and bytes in flight on a node, and shares these limits fairly among clients.

Requests in flight, bytes held in memory, and long polls each have a `Budget`. A request that exceeds a budget is
refused with 429. While several clients are active, their requests are admitted round robin, and small commands pass
between large ones.
"""

import asyncio
import sys
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from raftq.api.interfaces import Limits
from raftq.queues.commands import Lease
from raftq.queues.views.next_lease_estimate import Lookahead
from raftq.replication.stage_metrics import Histogram

#: A client may acquire more of a `Budget` only while its own share is less than this multiple of the amount that is
#: still free. So one client can take at most 7/8 of the budget.
SHARE_FACTOR = 7
#: Against the limit on requests in flight, a request counts as 1, plus 1 for every this many bytes of its body. That
#: number is its weight.
BYTES_PER_WEIGHT = 2048
#: However large its body is, one request counts as at most 1/MAX_WEIGHT_DIVISOR of the limit on requests in flight.
MAX_WEIGHT_DIVISOR = 16
#: While several clients are active, only 1/CONCURRENCY_DIVISOR of the limit on requests in flight runs concurrently.
#: Other admitted requests wait for their turn.
CONCURRENCY_DIVISOR = 5
#: A client's request starts without waiting for its turn if the client's running requests have a total weight below
#: this. A small request weighs 1.
LIGHT_CLIENT_WEIGHT = 8
#: After this many consecutive requests from one client, that client counts as the only one, and no request waits for
#: its turn.
SOLE_CLIENT_REQUESTS = 1_000
#: A command above this size gets its own log entry, and occupies the disk longer than hundreds of small commands.
LARGE_BYTES = 512 * 1024
PAUSE_SECONDS_MAX = 1.0
#: Refusing a request still costs the node half as much as serving it. So 429 responses beyond this rate are delayed, by
#: at most REFUSAL_SECONDS_MAX, which throttles clients that retry immediately.
REFUSALS_PER_SECOND = 400
REFUSAL_SECONDS_MAX = 5.0


class Budget:
    """A limited amount, such as bytes or requests, that clients share. Whatever is acquired must be released once.

    A client gets more only while it holds less than `SHARE_FACTOR` times the free remainder (dynamic thresholds:
    Choudhury and Hahne, 1998). So a single client can have seven eighths of a budget, and the next client still finds
    room.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self.used = 0
        self._used_by: defaultdict[str, int] = defaultdict(int)

    def available(self, client: str) -> int:
        """Return how much the client may acquire now. A completely unused budget grants any amount."""
        left = self._total - self.used
        if not self.used:
            return sys.maxsize
        return left if self._used_by.get(client, 0) < SHARE_FACTOR * left else 0

    def has_room(self, client: str, amount: int = 1) -> bool:
        return amount <= self.available(client)

    def try_acquire(self, client: str, amount: int = 1) -> bool:
        """Acquire `amount` for the client and return True, or return False if that much is not available."""
        if amount > self.available(client):
            return False
        self.used += amount
        self._used_by[client] += amount
        return True

    def force_acquire(self, client: str, amount: int) -> None:
        """Acquire `amount` even beyond the limit, for bytes that are already in memory."""
        self.used += amount
        self._used_by[client] += amount

    def release(self, client: str, amount: int = 1) -> None:
        self.used -= amount
        self._used_by[client] -= amount
        if not self._used_by[client]:
            del self._used_by[client]


class FairRequestBudget(Budget):
    """The budget of requests in flight, with round-robin scheduling between clients.

    While several clients are active, only a fraction of the budget runs concurrently. A single client is not held back,
    because many concurrent requests share a log entry and a disk commit, which is cheaper.
    """

    def __init__(self, total: int) -> None:
        super().__init__(total)
        self._max_weight = max(total // MAX_WEIGHT_DIVISOR, 1)
        self._concurrency = max(total // CONCURRENCY_DIVISOR, 1)
        #: Total weight of the requests that count against the budget but are not running, because they wait for their
        #: turn or are suspended: for all clients, and for each client.
        self._idle = 0
        self._idle_by_client: defaultdict[str, int] = defaultdict(int)
        #: Client -> its waiting requests, each as (future that starts it, its weight). The first client in the dict is
        #: served next.
        self._wait_queues: dict[str, deque[tuple[asyncio.Future[None], int]]] = {}
        self._last_client = ""
        self._consecutive = 0

    async def begin(self, client: str, body_bytes: int) -> int:
        """Admit a request, waiting for the client's turn if necessary.

        Return the request's weight (the units of the budget that it takes), which must be passed to `end`. Return 0 if
        the request must be refused.
        """
        size = 1 if body_bytes < BYTES_PER_WEIGHT else min(1 + body_bytes // BYTES_PER_WEIGHT, self._max_weight)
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
            else:  # the request was admitted just before it was cancelled
                self.end(client, size)
            raise

    def end(self, client: str, size: int) -> None:
        """Return a finished request's weight (`size`) to the budget, and start waiting requests."""
        self.release(client, size)
        if self._wait_queues:
            self._dispatch(client)

    @contextmanager
    def suspended(self, client: str, size: int) -> Iterator[None]:
        """Count a request as idle during the `with` block, so that waiting requests can start.

        Its weight (`size`) stays charged to the budget.
        """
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
        """Start waiting requests, after a request of `client` has finished or was suspended.

        First start the requests of `client` while its running requests weigh less than LIGHT_CLIENT_WEIGHT, because
        `begin` would also start a new request of this client immediately. Then serve all clients round robin.
        """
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
    """Lets large commands into the Raft log one at a time.

    While other clients send small commands, the gate stays closed after each large command for as long as that command
    took. Otherwise a small command would wait for all the large commands ahead of it.
    """

    def __init__(self) -> None:
        self._busy = False
        #: Waiting commands, oldest first, each with a callback that says whether it still needs its turn.
        self._wait_queue: deque[tuple[asyncio.Future[bool], Callable[[], bool]]] = deque()
        #: Running count of small commands, used to detect whether any arrived during a large command.
        self.small_commands = 0

    @asynccontextmanager
    async def turn(self, needed: Callable[[], bool] = lambda: True) -> AsyncIterator[bool]:
        """Yield True when it is the command's turn, or False as soon as `needed()` returns False.

        `needed` is called on entry, and again after each large command.
        """
        if not needed() or (self._busy and not await self._wait(needed)):
            yield False
            return
        self._busy = True
        loop = asyncio.get_running_loop()
        small = self.small_commands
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
            if not turn.cancelled() and turn.result():  # the command got its turn just before it was cancelled
                self._dispatch()
            raise

    def _dispatch(self) -> None:
        """Give the turn to the next command, and dismiss the waiting commands that no longer need one."""
        self._busy = False
        wait_queue = self._wait_queue
        self._wait_queue = deque()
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
    """Estimates the response size of a lease before it is proposed, so that it can be charged to the memory budget.

    It looks at the queue's next messages, skipping those that other leases of this node are about to take. The estimate
    can be wrong while leases from other nodes, or commands that make messages ready, are in flight.
    """

    def __init__(self) -> None:
        #: Queue key -> number of messages that this node's leases in flight are expected to take.
        self._in_flight: dict[str, int] = {}

    def begin(self, lease: Lease, lookahead: Lookahead, available_bytes: int) -> tuple[int, int]:
        """Return how many messages the lease is expected to take, and the expected size of its response.

        If only some of the messages fit into `available_bytes`, the returned size is `available_bytes`. It exceeds
        `available_bytes` only if even the smallest possible response does not fit. That is one message, or, for a
        retried lease, all messages of the first attempt. Call `end` when the lease has completed or was refused.
        """
        if before := lookahead.replayed_size(lease):
            return 0, before
        others = self._in_flight.get(lease.queue, 0)
        size = lookahead.size(others, lease.max, lease.max_bytes)
        messages = lookahead.count(others, size)
        self._in_flight[lease.queue] = others + messages
        return messages, available_bytes if size > available_bytes >= lookahead.size(others, 1, 1) else size

    def end(self, lease: Lease, messages: int) -> None:
        """Forget a lease that is no longer in flight. `messages` is the count that `begin` returned."""
        left = self._in_flight.get(lease.queue, 0) - messages
        if left:
            self._in_flight[lease.queue] = left
        else:
            self._in_flight.pop(lease.queue, None)


class Admission:
    def __init__(self, limits: Limits) -> None:
        #: Budget of the requests in flight. A large request counts as several.
        self.requests = FairRequestBudget(limits.requests)
        #: Memory budget: large request bodies and WebSocket frames from their arrival, and large responses until they
        #: are read.
        self.held_bytes = Budget(limits.held_bytes)
        #: Budget of the requests that wait for messages, for a completion or for a leader.
        self.long_polls = Budget(limits.waits)
        #: Requests that wait for cancellations have their own budget, so that they displace no lease.
        self.cancellation_watches = Budget(limits.waits)
        self.large_commands = LargeCommandGate()
        self.lease_sizes = LeaseSizeEstimator()
        #: Histogram of how long 429 responses were delayed.
        self.refusal_delays = Histogram()
        #: Event loop time at which the latest delayed 429 response will be sent.
        self._last_refusal = 0.0

    async def delay_refusal(self) -> None:
        """Sleep before a 429 response is sent, so that refusals stay within REFUSALS_PER_SECOND."""
        now = asyncio.get_running_loop().time()
        self._last_refusal = min(max(now, self._last_refusal + 1 / REFUSALS_PER_SECOND), now + REFUSAL_SECONDS_MAX)
        self.refusal_delays.observe(self._last_refusal - now)
        await asyncio.sleep(self._last_refusal - now)
