"""Push delivery on a stream: the node leases messages and pushes them while a subscription has credit.

Each pushed message costs one credit, and settling the message on the same stream returns the credit. The next lease
begins when the last push has been written to the socket, so at most one push is buffered for a client that does not
read. If a lease fails because the node is overloaded or has lost the leader, or the queue is quarantined, it is
retried after the problem's Retry-After.
"""

import asyncio
import weakref
from contextlib import suppress

from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import milliseconds
from raftq.api.request import auth
from raftq.api.request.reads import linearizable_view, require_queue
from raftq.api.routes.messages import leases
from raftq.api.routes.messages.pending_lease import PendingLease, release_undelivered
from raftq.api.state.loop_throttle import wake
from raftq.api.streams.frames import CREDIT_MAX, AddCredit, Extend, Settlement, Subscribe, Unsubscribe
from raftq.api.streams.operation_context import OperationContext
from raftq.api.streams.stream_writer import StreamWriter
from raftq.queues import commands
from raftq.replication.replica import Committed, NotLeader, OutcomeUnknown, Overloaded, Quarantined

SUBSCRIPTIONS_MAX = 64
#: Maximum size of the bodies in one push, unless a single message is larger.
PUSH_BYTES_MAX = 1024 * 1024
#: Timeout of one long poll of a subscription. After it, the next long poll begins.
WAIT_SECONDS = 60.0
#: Maximum number of unsettled receipts that are remembered for each subscription. They are needed to give the
#: subscription one credit (prefetch slot) back when a pushed message is settled.
PUSHED_MAX = CREDIT_MAX


class Subscription:
    __slots__ = ("backoff_over", "credit", "credit_added", "ctx", "id", "task")

    def __init__(self, ctx: OperationContext, subscription_id: int | str, credit: int) -> None:
        self.ctx = ctx
        self.id = subscription_id
        self.credit = credit
        #: Future that is completed when the subscription gets credit, that is, may push more messages.
        self.credit_added: asyncio.Future[None] | None = None
        #: Future that is completed when the pause after a failed lease is over.
        self.backoff_over: asyncio.Future[None] | None = None
        self.task: asyncio.Task[None] | None = None

    def add(self, credit: int) -> None:
        self.credit = min(self.credit + credit, CREDIT_MAX)
        wake(self.credit_added)

    def end(self) -> None:
        """Wake the push task from waiting for credit or a retry, because the subscription or its stream is closing."""
        wake(self.credit_added)
        wake(self.backoff_over)

    async def wait_for_credit(self) -> None:
        self.credit_added = asyncio.get_running_loop().create_future()
        await self.credit_added

    async def wait(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the subscription ends."""
        if self.ctx.disconnected:
            return
        loop = asyncio.get_running_loop()
        self.backoff_over = loop.create_future()
        timer = loop.call_later(seconds, wake, self.backoff_over)
        try:
            await self.backoff_over
        finally:
            timer.cancel()


class Subscriptions:
    def __init__(self, stream: StreamWriter) -> None:
        #: Weak, because the stream owns this object. Each task that uses it holds the stream through its context.
        self._owner = weakref.ref(stream)
        self._all: dict[int | str, Subscription] = {}
        #: Receipt -> the subscription that pushed its message, the oldest first.
        self._pushed: dict[str, Subscription] = {}

    @property
    def _stream(self) -> StreamWriter:
        stream = self._owner()
        assert stream is not None
        return stream

    async def subscribe(self, payload: Subscribe) -> dict[str, int]:
        """Start a subscription, and return its credit. Raises Problem or ReplicaError."""
        ctx = OperationContext(self._stream, payload, "consume")
        queue = ctx.queue
        if payload.id in self._all:
            raise Problem("conflict", "This connection already has a subscription with this id: choose another id.")
        if len(self._all) >= SUBSCRIPTIONS_MAX:
            raise problems.too_large("id", f"A connection takes at most {SUBSCRIPTIONS_MAX} subscriptions.")
        subscription = self._all[payload.id] = Subscription(ctx, payload.id, payload.credit)
        try:
            require_queue(await linearizable_view(ctx), queue)
        except BaseException:
            del self._all[payload.id]
            raise
        subscription.task = asyncio.ensure_future(self._push_repeatedly(subscription))
        return {"credit": subscription.credit}

    def add_credit(self, payload: AddCredit) -> dict[str, int]:
        """Add credit to a subscription, and return its new credit. Raises Problem 422."""
        subscription = self._lookup(payload)
        subscription.add(payload.credit)
        return {"credit": subscription.credit}

    async def unsubscribe(self, payload: Unsubscribe) -> dict[str, int]:
        """End a subscription. Once this returns, it pushes nothing more. Raises Problem 422."""
        subscription = self._lookup(payload)
        subscription.ctx.unsubscribed = True
        subscription.end()
        self._stream.stop_waiting(subscription.ctx)
        if subscription.task is not None:
            await asyncio.wait([subscription.task])
        return {}

    def _lookup(self, payload: AddCredit | Unsubscribe) -> Subscription:
        subscription = self._all.get(payload.subscription)
        if subscription is None:
            raise problems.invalid("subscription", "this connection has no subscription with this id, or it has ended")
        return subscription

    def on_settled(self, settlement: Settlement) -> None:
        """Give one credit (room for one more push) back to the subscription of each message that this operation
        settled.
        """
        if not self._pushed or type(settlement) is Extend:
            return
        for receipt in settlement.receipts:
            subscription = self._pushed.pop(receipt, None)
            if subscription is not None:
                subscription.add(1)

    def end(self) -> None:
        """Wake all push tasks, because the stream is closing."""
        for subscription in self._all.values():
            subscription.end()

    async def _push_repeatedly(self, subscription: Subscription) -> None:
        """Lease and push while there is credit, until the subscription ends."""
        stream = self._stream
        ctx = subscription.ctx
        try:
            while not ctx.disconnected:
                if not subscription.credit:
                    await subscription.wait_for_credit()
                    continue
                try:
                    await self._lease_and_push(subscription)
                # Retry after a pause. If the leader has changed, the stream is closing, which ends this loop.
                except (NotLeader, Overloaded, OutcomeUnknown, Quarantined) as error:
                    await subscription.wait(problems.from_replica_error(error).retry_after or 1)
                except Problem as refusal:
                    if refusal.kind not in ("overloaded", "quarantined"):
                        raise
                    await subscription.wait(refusal.retry_after or 1)
        except ConnectionError:
            pass  # The subscription or its stream has ended.
        except Exception as error:
            problem = stream.to_problem(error)
            stream.send([stream.format.item(subscription.id, b"ended", stream.format.encode(problem.document()))])
        finally:
            self._all.pop(subscription.id, None)
            if stream.ending:
                self._pushed.clear()  # each subscription refers to the stream
            else:
                self._pushed = {receipt: item for receipt, item in self._pushed.items() if item is not subscription}

    async def _lease_and_push(self, subscription: Subscription) -> None:
        """Run one long poll, and push its messages.

        Raises Problem, ReplicaError, or ConnectionError if the subscription has ended.
        """
        ctx = subscription.ctx
        auth.check_partition_grant(ctx, ctx.queue)
        count = min(subscription.credit, ctx.node.limits.lease_messages)
        lease_ms = None if ctx.operation.lease_seconds is None else milliseconds(ctx.operation.lease_seconds)
        command = commands.LeaseBy(ctx.queue, count, lease_ms, max_bytes=PUSH_BYTES_MAX, worker=ctx.worker)
        try:
            committed = await leases.acquire(PendingLease(ctx, command, WAIT_SECONDS))
        finally:
            ctx.release_held_bytes()  # from here on, `deliver` charges the push to the memory budget
        if committed is not None and committed.details:
            await self._push(subscription, command, committed)

    async def _push(self, subscription: Subscription, command: commands.WorkerLease, committed: Committed) -> None:
        """Push the leased messages. If they cannot be written to the socket, release them and raise
        ConnectionResetError.
        """
        ctx = subscription.ctx
        reply = committed.reply
        stream = self._stream
        prefix = identifiers.receipt_prefix(reply)
        receipts = [f"{prefix}.{slot}" for slot, item in enumerate(committed.details or ()) if item is not None]
        subscription.credit -= len(receipts)
        self._pushed.update(dict.fromkeys(receipts, subscription))
        while len(self._pushed) > PUSHED_MAX * len(self._all):
            del self._pushed[next(iter(self._pushed))]
        lookahead = None
        with suppress(NotLeader):  # a snapshot is replacing the tables
            lookahead = ctx.node.replica.stale().lookahead(ctx.queue)
        response = await leases.lease_response(ctx, committed, lookahead=lookahead)
        item = stream.format.item(subscription.id, b"push", response.body)
        # Drop the messages, which `item` now contains in encoded form. Otherwise they would be in memory twice while a
        # slow client reads.
        committed.details = None
        del response
        try:
            await stream.deliver(item)
        except ConnectionError:
            release_undelivered(ctx, command, reply)
            raise
