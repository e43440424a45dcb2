"""`Consumer`: an async iterator over the messages of a queue, with prefetching. Many tasks may share it.

The prefetcher leases messages before the tasks ask for them. It has one lease request in flight at a time, sized to the
free space in its buffer. Retries use the same request id until a response arrives. So the messages of a lost response
are returned again, instead of staying leased with no one working on them.

Messages that the prefetcher releases keep their order. They return to their positions in the queue, so no lease request
is sent until the release has a response. The messages of a request that was already in flight are released too.

A small lease request also carries the queue's acks that are waiting to be sent, so that a job needs one request instead
of two. Such a request never waits for messages, since the confirmation of the acks would wait too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple, NoReturn, Protocol

from raftq.client.connection.event_loop_binding import running_loop
from raftq.client.connection.http.traffic import LeaseBudget, SlowTransfer
from raftq.client.connection.nodes.cluster_identity import ClusterIdentity, ClusterLeft, only_in
from raftq.client.connection.request_ids import unique_id
from raftq.client.connection.request_retries import RequestSender
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import Lease, WorkSpec
from raftq.client.consuming.leases import CLOSE_SECONDS, Leases
from raftq.client.consuming.message_buffer import MessageBuffer
from raftq.client.consuming.prefetch_size import PrefetchSize, is_late, next_request_size_max
from raftq.client.consuming.settlements import REQUEST_SECONDS, CarriedAcks
from raftq.client.encoding.codec import encoded_checkpoints
from raftq.client.errors import OutcomeUnknown, RaftqError, Unavailable
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import LeasedMessage
from raftq.client.validation import check_list, check_seconds, queue_name
from raftq.requests import NEEDS_CODEC

#: Maximum number of messages per lease request.
MESSAGES_MAX = 1000
#: A long poll waits for WAIT_SECONDS, but for at most WAIT_FRACTION of the lease duration. The client measures a lease
#: from when it sent the request, so a longer wait would leave too little of the lease.
WAIT_SECONDS = 20.0
WAIT_FRACTION = 0.3
#: A lease request carries acks if it and the prefetch buffer have at most this many messages. With more, the jobs
#: already share their requests.
CARRY_MESSAGES_MAX = 4
#: If a message has waited in a worker for this long, the worker asks whether it was cancelled before its job starts.
#: The job waits at most this long for the response.
CHECK_SECONDS = 1.0
#: Redelivery delay of a message that the client's codec cannot decode.
UNDECODABLE_DELAY_SECONDS = 30.0
#: Initial and maximum backoff after a lease request has timed out. The pause doubles each time.
PAUSE_SECONDS = 0.2
PAUSE_SECONDS_MAX = 5.0

_log = RateLimitedLog(Log("raftq.client"))


class LeasingClient(Protocol):
    """The part of `AsyncClient` that a consumer uses."""

    @property
    def lease(self) -> Callable[..., Awaitable[list[LeasedMessage]]]: ...

    @property
    def _lease_with_ack(self) -> Callable[..., Awaitable[list[LeasedMessage]]]: ...

    @property
    def _caller(self) -> RequestSender: ...

    @property
    def leases(self) -> Leases: ...


class Consumer:
    """An iterator over the messages of one queue, as they arrive. The `consume` method of a queue returns it, and
    describes its options.

    Prefetched messages that the tasks are too slow to take are released. The leases of the others are extended
    too. Nothing is prefetched from a queue with a rate limit or `max_leased`, so that no worker uses up the limit
    with messages that it cannot start.

    Unhandled messages are released when the iteration ends: when this object is garbage collected, as after
    `break`, or when it or the client is closed. `async with` waits for the release.

    The iteration continues across leader changes and broken connections. If a node refuses a request, the iteration
    ends and raises the error: `NotFound`, `Unauthorized` or `Forbidden`.
    """

    def __init__(
        self,
        client: LeasingClient,
        queue: str,
        *,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        wait_for_queue: bool = False,
    ) -> None:
        check_seconds(lease_seconds=lease_seconds)
        check_list("groups", groups, '["ada"]')
        if not isinstance(prefetch, int | None):
            raise TypeError(f"prefetch is a number of messages, not {prefetch!r}")
        if (prefetch or 0) < 0 or lease_seconds <= 0:
            raise ValueError("prefetch must be 0 or more, and lease_seconds more than 0")
        self._prefetcher = Prefetcher(client, queue_name(queue), prefetch, lease_seconds, groups, wait_for_queue)
        self._loop: asyncio.AbstractEventLoop | None = None

    def __aiter__(self) -> Consumer:
        return self

    def __iter__(self) -> NoReturn:
        raise TypeError("write `async for message in queue.consume():`, or use raftq.Client, which needs no asyncio")

    async def __anext__(self) -> Delivery:
        loop = running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            raise RuntimeError("the consumer was started in another event loop: call consume() in each loop")
        delivery = await self._prefetcher.next()
        if delivery is None:
            raise StopAsyncIteration
        return delivery

    @staticmethod
    def _take_back(delivery: Delivery) -> None:
        """Called by the blocking client to release a delivery whose caller was interrupted before it got it."""
        lease_of(delivery).take_back()

    def serve(self, work: WorkSpec, *, is_shared: bool = False) -> None:
        """Called by a worker to set the name and timeout of the handler that processes the messages.

        is_shared: the jobs of other consumers may take the worker's slots. A fixed `prefetch` is then only an upper
        bound for the adaptive one, since its messages could wait for any length of time.
        """
        self._prefetcher.work = work
        if is_shared:
            self._prefetcher.size.is_adaptive = True

    def next_prefetched(self) -> Delivery | None:
        """Called by a worker to take the next message, if that needs no waiting."""
        return self._prefetcher.next_prefetched()

    def peek_prefetched(self) -> list[Delivery]:
        """Called by the transport for Celery to find suspected poison messages before it starts other tasks."""
        return self._prefetcher.buffer.peek()

    async def next_of_many(self, count: int) -> Delivery:
        """Called by a worker that collects a list. Like `anext`, but a lease request asks for `count` messages."""
        self._prefetcher.request_size_min = count
        return await anext(self)

    @property
    def max_leased(self) -> int | None:
        """The queue's `max_leased`, as of the last lease response. Only the worker reads this."""
        return self._prefetcher.max_leased

    def suspend_prefetch(self) -> None:
        """Release the prefetched messages except the next one, and lease only for waiting tasks until
        `resume_prefetch`.

        Called by a worker whose circuit breaker has slowed down the handler.
        """
        self._prefetcher.suspend()

    def release_prefetched(self) -> None:
        """Release all prefetched messages.

        Called by a worker that has paused the queue, so that no job starts during the pause.
        """
        self._prefetcher.release_all()

    def resume_prefetch(self) -> None:
        """Called by a worker to undo `suspend_prefetch`."""
        self._prefetcher.size.resume()

    async def close(self) -> None:
        """End the iteration and release the prefetched messages.

        Deliveries that tasks already have stay leased until they are settled.
        """
        await asyncio.shield(self.close_soon())

    def close_soon(self) -> asyncio.Task[None]:
        """Start `close` in a task, and return the task without waiting for it."""
        self._loop = None
        return self._prefetcher.close_soon()

    async def __aenter__(self) -> Consumer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        """Close the consumer when it is dropped, for example after a `break` out of `async for`.

        The garbage collector may call this in any thread.
        """
        loop = getattr(self, "_loop", None)
        if loop is not None:
            with suppress(RuntimeError):  # the event loop is already closed
                loop.call_soon_threadsafe(self._prefetcher.close_soon)


class _Request(NamedTuple):
    #: Arguments of `AsyncClient.lease`, including the request id.
    arguments: dict[str, Any]
    #: Event loop time at which the request was first sent. Its leases begin no earlier than this.
    sent_at: float
    #: The value of `Leases.check_suspension` at that time.
    suspended_seconds: float
    acks: CarriedAcks | None
    #: No other cluster gets the request, so its leases belong to this one.
    cluster: ClusterIdentity


class _Poll(NamedTuple):
    """A call of `Prefetcher.poll`."""

    wait_seconds: float
    #: An empty response makes this timeout expire.
    timeout: asyncio.Timeout


class Prefetcher:
    """Leases and buffers messages for a `Consumer`.

    The prefetcher must not refer to its `Consumer`. After a `break` out of `async for`, the `Consumer` has to be
    garbage collected, because its `__del__` releases the buffered messages.
    """

    def __init__(
        self,
        client: LeasingClient,
        queue: str,
        prefetch: int | None,
        lease_seconds: float,
        groups: Sequence[str] | None,
        wait_for_queue: bool,
    ) -> None:
        self._client = client
        self._queue = queue
        self._lease_seconds = lease_seconds
        self._wait_seconds_max = min(WAIT_SECONDS, lease_seconds * WAIT_FRACTION)
        self._groups = groups
        self._wait_for_queue = wait_for_queue
        self.work = WorkSpec(f"the work on {queue}")
        self.size = PrefetchSize(prefetch)
        self.buffer = MessageBuffer()
        #: See `Consumer.next_of_many` and `Consumer.max_leased`.
        self.request_size_min = 1
        self.max_leased: int | None = None
        self._needs_messages = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._close_requested = asyncio.Event()
        self._checking = asyncio.Lock()
        self._poll: _Poll | None = None
        #: The lease request in flight, if any.
        self._request: _Request | None = None
        #: The releases that the next lease request waits for. While there are any, the request in flight may have been
        #: handled before them.
        self._releases: list[asyncio.Future[str]] = []

    def next(self) -> Awaitable[Delivery | None]:
        """Wait for the next delivery.

        Return None once the consumer is closed. Raises the error that ended the iteration.
        """
        return self.buffer.take(self.work, self._fetch_if_needed)

    def next_prefetched(self) -> Delivery | None:
        """Like `next`, but return None instead of waiting, and at the end of the iteration."""
        return self.buffer.take_nowait(self.work, self._fetch_if_needed)

    async def poll(self, next_message: Awaitable[Delivery], wait_seconds: float) -> Delivery | None:
        """Await the consumer's `anext`, but return None after an empty response. No other task may be waiting.

        wait_seconds: limits the long poll, unless a request is already in flight.
        """
        timeout = asyncio.timeout(None)
        self._poll = _Poll(wait_seconds, timeout)
        try:
            async with timeout:
                return await next_message
        except TimeoutError:
            if not timeout.expired():
                raise
            return None
        finally:
            self._poll = None

    async def skip_poll(self, wait_seconds: float) -> None:
        """Wait as long as `poll` would wait for an empty queue, but without a request."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(wait_seconds, self._wait_seconds_max)):
                await self._close_requested.wait()

    async def release_unstarted(self, delivery: Delivery) -> None:
        """Called by a worker that cannot start a message. The prefetched messages are released with it, since they
        would otherwise start first. Raises RaftqError if a release fails.
        """
        lease_of(delivery).leave_release_to_consumer()
        releases = self.release_all(delivery)
        await asyncio.wait(releases)
        for release in releases:
            if not release.cancelled():
                release.result()

    async def drop_obsolete(self, deliveries: Sequence[Delivery]) -> None:
        """Called by a worker to mark as lost, and to release, the messages that were cancelled or have expired while
        they waited. The prefetched messages share the request.
        """
        leases = self._client.leases
        waiting = [lease_of(delivery) for delivery in deliveries]
        now = asyncio.get_running_loop().time
        with suppress(TimeoutError, RaftqError):  # without a response, the jobs run
            async with asyncio.timeout(CHECK_SECONDS), self._checking:
                if any(lease.check_at <= now() < lease.expires_at for lease in waiting):
                    held = [lease for lease in (*waiting, *map(lease_of, self.buffer.peek())) if not lease.is_lost]
                    try:
                        await leases.extend(held)
                    finally:
                        for lease in held:
                            lease.schedule_check(now() + CHECK_SECONDS)

        for lease in waiting:
            if lease.expires_at <= now() and not lease.is_lost:
                lease.lose("it has expired before its job could start")
                leases.release([lease])

    def suspend(self) -> None:
        self.size.suspend()
        self._release_buffered(keep_count=self.buffer.waiting + 1)

    def release_all(self, *taken: Delivery) -> list[asyncio.Future[str]]:
        return self._release([*taken, *self._remove_buffered(keep_count=0)])

    def close_soon(self) -> asyncio.Task[None]:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
            self._close_requested.set()
        return self._closing

    async def close(self) -> None:
        await self.close_soon()

    async def _close(self) -> None:
        if self._task is None:  # nothing was leased, and the client may already be closed
            self.buffer.end()
            return
        self._task.cancel()
        await asyncio.wait([self._task])
        if self._request is not None and self._request.acks is not None:
            self._request.acks.send_alone(is_in_doubt=True)
        with suppress(Exception):  # on failure, the messages are redelivered after their leases expire
            async with asyncio.timeout(CLOSE_SECONDS):
                # The cancelled request may have leased messages. Repeat it with the same request id to get their
                # receipts, so that they are released below.
                if self._request is not None:
                    await self._receive(self._request, await self._lease(self._request, wait_seconds=0))
        self._release(self.buffer.close())
        if self._releases:
            await asyncio.wait(self._releases, timeout=CLOSE_SECONDS)
        self._client.leases.close_consumers.pop(self.close, None)

    def _fetch_if_needed(self) -> None:
        """Trigger a lease request if the prefetch buffer is at least half empty or a task is waiting.

        Refilling the buffer earlier would cause many small, inefficient requests.
        """
        if self._request is not None:  # `_run` makes this check when the response arrives
            return

        free = self._free_capacity()
        if free > 0 and (free * 2 >= self.size.count or not self.buffer):
            self._needs_messages.set()
            if self._task is None and self._closing is None:
                self._client.leases.close_consumers[self.close] = self._queue
                self._task = asyncio.create_task(self._run())

    @property
    def is_limited(self) -> bool:
        """Whether the queue has a rate limit or `max_leased`, as of the last lease response."""
        return self.size.is_limited

    @property
    def is_polling(self) -> bool:
        """Whether a lease request is in flight."""
        return self._request is not None

    @property
    def _cluster(self) -> ClusterIdentity:
        return self._client._caller.discovery.cluster  # noqa: SLF001 - `LeasingClient` declares it

    def _free_capacity(self) -> int:
        return self.size.count + self.buffer.waiting - len(self.buffer)

    async def _run(self) -> None:
        try:
            while True:
                await self._needs_messages.wait()
                while self._releases:
                    await asyncio.wait(self._releases)
                    self._releases = [release for release in self._releases if not release.done()]

                self._needs_messages.clear()
                self.size.before_request(asyncio.get_running_loop().time(), self.buffer.taken)
                if (free := self._free_capacity()) > 0:
                    acks = self._take_acks(free)
                    await self._fetch(min(max(free, self.request_size_min), self._request_size_max), acks)
                    if self._poll is None:
                        self._fetch_if_needed()
                    elif not self.buffer and not self._poll.timeout.expired():
                        self._poll.timeout.reschedule(0)
        except Exception as error:
            self.buffer.end(error)

    def _take_acks(self, count: int) -> CarriedAcks | None:
        """Return the acks that a lease request for `count` messages should carry, if any."""
        if self.max_leased is not None:  # the request would take the freed lease from the long poll whose turn it is
            return None
        is_small = max(count, self.request_size_min, self.size.count) <= CARRY_MESSAGES_MAX
        if is_small:
            return self._client.leases.take_acks(self._queue, self._cluster)
        return None

    async def _fetch(self, count: int, acks: CarriedAcks | None) -> None:
        """Lease up to `count` messages, retrying with the same request id until a node responds. Raises Refused."""
        arguments = {
            "max": count,
            "lease_seconds": self._lease_seconds,
            "groups": self._groups,
            "request_id": unique_id(),
            "request_seconds": REQUEST_SECONDS,
        }
        if self._wait_for_queue:
            arguments["wait_for_queue"] = True
        suspended_seconds = self._client.leases.check_suspension()
        sent_at = asyncio.get_running_loop().time()
        request = self._request = _Request(arguments, sent_at, suspended_seconds, acks, self._cluster)
        wait_seconds = self._wait_seconds_max
        if self._poll is not None:
            wait_seconds = min(wait_seconds, self._poll.wait_seconds)
        with self._client.leases.guard_request(self._queue, request.sent_at, arguments):
            messages = None
            if acks is not None:
                messages = await self._lease_with_acks(request, acks)
            if messages is None:
                messages = await self._lease_persistently(request, wait_seconds)

        seconds = asyncio.get_running_loop().time() - request.sent_at
        self.size.on_response(seconds, is_full=len(messages) == count)
        if messages:
            size_max = next_request_size_max(self._request_size_max, len(messages), seconds, self._lease_seconds)
            self._limit_request_size(size_max)
        await self._receive(request, messages)
        self._request = None

    async def _lease_persistently(self, request: _Request, wait_seconds: float) -> list[LeasedMessage]:
        """Repeat the request until it has a response, or until its leases have expired while the response arrived."""
        pause_seconds = PAUSE_SECONDS
        transfer_seconds = 0.0
        while transfer_seconds < self._lease_seconds:
            try:
                return await self._lease(request, wait_seconds=wait_seconds)
            except (Unavailable, OutcomeUnknown) as error:
                _log.warning(f"cannot lease messages of {self._queue}, retrying: {error}")
                if isinstance(error.__cause__, SlowTransfer):
                    transfer_seconds += error.__cause__.seconds
            await asyncio.sleep(pause_seconds)
            pause_seconds = min(pause_seconds * 2, PAUSE_SECONDS_MAX)

        self._limit_request_size(1)
        return []

    @property
    def _request_size_max(self) -> int:
        return self._client.leases.request_sizes.get(self._queue, MESSAGES_MAX)

    def _limit_request_size(self, count: int) -> None:
        if count < MESSAGES_MAX:
            self._client.leases.request_sizes[self._queue] = count
        else:
            self._client.leases.request_sizes.pop(self._queue, None)

    @property
    def _budget(self) -> LeaseBudget:
        budgets = self._client.leases.budgets
        key = self._queue, self._lease_seconds
        if key not in budgets:
            budgets[key] = LeaseBudget(self._lease_seconds)
        return budgets[key]

    async def _lease(self, request: _Request, *, wait_seconds: float) -> list[LeasedMessage]:
        with suppress(ClusterLeft), only_in(request.cluster), self._budget.applied():
            return await self._client.lease(self._queue, wait_seconds=wait_seconds, **request.arguments)
        return []

    async def _lease_with_acks(self, request: _Request, acks: CarriedAcks) -> list[LeasedMessage] | None:
        """Return None if the lease must be repeated. The acks never wait for that: they succeed, fail or go alone."""
        lease_with_ack = self._client._lease_with_ack  # noqa: SLF001 - `LeasingClient` declares it
        try:
            with only_in(request.cluster), self._budget.applied():
                return await lease_with_ack(self._queue, acks.receipts, acks.confirm, **request.arguments)
        except (Unavailable, OutcomeUnknown) as error:
            acks.fail(error)
        except RaftqError:  # a refusal of one half must not fail the other
            acks.send_alone(is_in_doubt=False)
        except Exception as error:
            acks.fail(error)
            raise
        return None

    async def _receive(self, request: _Request, messages: Sequence[LeasedMessage]) -> None:
        """Add the messages of a lease response to the buffer, or release them."""
        if request.cluster is not self._cluster:  # the client has left it meanwhile, so the leases are lost
            return

        now = asyncio.get_running_loop().time()
        sent_at = request.sent_at - (self._client.leases.check_suspension() - request.suspended_seconds)
        was_late = is_late(now - sent_at, self._lease_seconds)

        # True if this request leased extra messages to prefetch, but the response shows that `max_leased` has been set
        # on the queue meanwhile. The extra messages would use up that limit, so they are released below.
        has_surplus = False
        if messages:
            has_surplus = self.size.count > 0 and messages[0].max_leased is not None
            self.size.on_messages(is_limited=messages[0].rate_limited)
            self.max_leased = messages[0].max_leased

        deliveries = self._hold(messages, request.cluster, now, leased_at=now if was_late else sent_at)
        if was_late and not await self._extend_or_release(deliveries):
            return
        if self._releases:
            self._release(deliveries)
            return

        self._buffer_decodable(deliveries)
        if has_surplus:
            self._release_buffered(keep_count=self.buffer.waiting)
        self.buffer.start_idle_timer(self._release_idle)

    def _hold(
        self, messages: Sequence[LeasedMessage], cluster: ClusterIdentity, now: float, *, leased_at: float
    ) -> list[Delivery]:
        """Build the lease and the delivery of each message. From now on, the client extends these leases."""
        leases = self._client.leases
        until = leased_at + self._lease_seconds
        new_leases = [Lease(message, leases, self._queue, self._lease_seconds, until, cluster) for message in messages]
        deliveries = list(map(Delivery, messages, new_leases, strict=False))

        check_at = now + CHECK_SECONDS
        for message, lease in zip(messages, new_leases, strict=True):
            if message.expires_at_ms is not None:
                # Count from the node's time of the lease, since this machine's wall clock may be wrong. A message
                # that the node has delivered after its expiry runs, because a release might bring it back at once.
                left_seconds = (message.expires_at_ms - messages[0].deadline_ms) / 1000 + self._lease_seconds
                if left_seconds > 0:
                    lease.expire_at(now + left_seconds)
            lease.schedule_check(check_at)
        leases.hold(new_leases)
        return deliveries

    async def _extend_or_release(self, deliveries: Sequence[Delivery]) -> bool:
        """Extend the leases of a late response, before any task gets a message. Return False if they were released."""
        leases = self._client.leases
        late_leases = [lease_of(delivery) for delivery in deliveries]
        try:
            if late_leases:
                await leases.extend(late_leases)
        except RaftqError:
            leases.release(late_leases)
            return False
        return True

    def _buffer_decodable(self, deliveries: Sequence[Delivery]) -> None:
        """Add the messages to the buffer, and release those that this client cannot decode."""
        coding = self._client.leases.coding
        for delivery in deliveries:
            decode_error = coding.decode_error(delivery.body)
            if decode_error is None and delivery.progress is not None:
                decode_error = coding.decode_error(encoded_checkpoints(delivery.progress))
            if decode_error is None and delivery.signal is not None:  # a ciphertext would count as a true value
                decode_error = coding.decode_error(delivery.signal)
            if delivery.needs_result and NEEDS_CODEC in delivery.attributes and coding.codec is None:
                decode_error = "their results go to a worker with a codec, and this program has no codec"

            if decode_error is None:
                self.buffer.put(delivery)
            else:
                self._release_undecodable(delivery, decode_error)

    def _release_undecodable(self, delivery: Delivery, decode_error: str) -> None:
        """Release a message that this client cannot decode, so that another consumer can take it.

        No failure is counted.
        """
        blocking = "" if delivery.group is None else ", which can block its group"
        _log.warning(
            f"cannot decode messages of {self._queue}: {decode_error}. They stay in the queue, and are tried again "
            f"every {UNDECODABLE_DELAY_SECONDS:g} s: give this program the codec and the key with which they were "
            "sent. If their data is lost for good, remove them with `raftq messages delete`.",
            example=f" One of them is {delivery.id}{blocking}.",
        )
        self._client.leases.release([lease_of(delivery)], UNDECODABLE_DELAY_SECONDS)

    def _release_idle(self, newly_taken: int) -> None:
        """Keep only as many prefetched messages as the tasks have taken during the idle timer, since another worker may
        be free. A fixed `prefetch` is kept too.
        """
        if self._closing is not None or not self.buffer:
            return

        keep_count = max(newly_taken + self.buffer.waiting, self.size.fixed_count)
        if keep_count < len(self.buffer):
            self._release_buffered(keep_count)
        if keep_count > self.size.fixed_count:
            self.buffer.start_idle_timer(self._release_idle)

    def _release_buffered(self, keep_count: int) -> None:
        """Release all prefetched messages after the first `keep_count`."""
        self._release(self._remove_buffered(keep_count))

    def _remove_buffered(self, keep_count: int) -> list[Delivery]:
        """Remove and return all prefetched messages after the first `keep_count`."""
        removed = self.buffer.remove_after(keep_count)
        if self.buffer.waiting:
            self._fetch_if_needed()  # a task that was about to wake up for a removed message goes on waiting
        return removed

    def _release(self, deliveries: Sequence[Delivery]) -> list[asyncio.Future[str]]:
        """Release messages whose work has not started, before any further message is leased."""
        releases = self._client.leases.release(map(lease_of, deliveries))
        self._releases += releases
        return releases


#: Returns the prefetcher of a consumer, for the worker.
prefetcher_of: Callable[[Consumer], Prefetcher] = attrgetter("_prefetcher")
