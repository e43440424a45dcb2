"""A lease request that waits for messages. `state/long_poll_waiters.py` decides when it is woken.

Invariant: an empty response follows a linearizable read. Such a read needs no log entry, and a deposed leader cannot
complete it, so stale state never causes an empty response. The same read shows whether an earlier attempt with this
request id has leased messages, whose response was lost.
"""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from raftq.api.http import problems
from raftq.api.request import attempts, auth, leader_redirect
from raftq.api.request.context import WAITS_LIMIT
from raftq.api.request.reads import linearizable_view
from raftq.api.routes.messages.pending_lease import PendingLease
from raftq.api.routes.messages.unfit_offers import UnfitOffers
from raftq.api.state.long_poll_waiters import Waiter
from raftq.queues import commands
from raftq.queues.views.view import View
from raftq.replication.replica import Committed, NothingReady, NotLeader, Overloaded

#: A read also fails if the connection to the leader was lost, and is already restored.
READ_RETRIES = 2


class LongPoll:
    __slots__ = ("_ctx", "_deadline", "_offers", "_request", "_waiter")

    def __init__(self, request: PendingLease) -> None:
        self._request = request
        self._ctx = request.ctx
        self._offers = UnfitOffers(request)
        self._waiter = Waiter(request.command, self._offers.release)
        self._deadline = 0.0

    async def run(self) -> Committed | None:
        """Wait for messages, and lease them. Return None on timeout.

        Meanwhile, the request counts against the limit on long polls, instead of the limit on requests in flight.
        """
        ctx = self._ctx
        waiter = self._waiter
        wait_seconds = self._request.wait_seconds
        waits = ctx.shared.admission.long_polls
        if wait_seconds and not waits.try_acquire(ctx.client):
            # Refuse with 429: after an immediate empty response, the client would poll again in a busy loop.
            share = f"your share of the {ctx.node.limits.waits:,} leases that may wait"
            detail = f"There is no message now, and {share} is used: retry later."
            raise ctx.limit_problem(WAITS_LIMIT, detail, retry_after=1)
        ctx.release_permit()
        ctx.arrived_at = 0.0
        with ctx.on_disconnect(waiter.abandon):
            try:
                if ctx.disconnected:  # the client disconnected before the callback was registered
                    waiter.abandon()
                with suppress(NotLeader):  # the poll waits for a leader
                    await attempts.revoke_earlier(ctx)  # so that no earlier attempt takes the messages of this poll
                self._deadline = asyncio.get_running_loop().time() + wait_seconds
                return await self._poll()
            finally:
                ctx.shared.waiters.leave(waiter)
                if self._offers.are_pending():
                    ctx.shared.waiters.on_unfit_job(self._request.command.queue)
                if wait_seconds:
                    waits.release(ctx.client)

    async def _poll(self) -> Committed | None:
        """Repeat until the deadline: read a confirmed view, lease if it is this poll's turn, or wait to be woken."""
        ctx = self._ctx
        waiter = self._waiter
        command = self._request.command
        if self._can_wait_without_read():
            await ctx.shared.waiters.wait(waiter, self._deadline)
        has_just_replayed = False
        while True:
            self._check_redirect()
            if waiter.is_early and (committed := await self._lease_early()):
                return committed
            if (view := await self._confirmed_view()) is None:
                continue
            self._check_redirect()  # a change of leader wakes no poll that is waiting for its turn
            if not has_just_replayed and self._request.is_retry(view):
                if committed := await self._lease(replace(command, replay_only=True), view):
                    return committed
                has_just_replayed = True  # the cached reply has expired: continue as a new request, with a fresh view
                continue
            has_just_replayed = False
            has_turn = self._has_queue(view) and (
                waiter.awake or self._has_timed_out() or not ctx.shared.waiters.needs_turn(command)
            )
            if has_turn and self._is_ready(view) and (committed := await self._lease(command, view)):
                return committed
            unfit = self._offers.command(ctx.node.replica.stale()) if has_turn else None
            if unfit is not None and (committed := await self._lease(unfit, view)):
                return committed
            if self._has_timed_out():
                return None
            # There is no await between this check and the wait, so no wake-up can be lost.
            if not (has_turn and self._is_ready(ctx.node.replica.stale())):
                await ctx.shared.waiters.wait(waiter, self._next_look())

    def _next_look(self) -> float:
        """Return the event loop time at which the poll looks for messages again, unless it is woken earlier."""
        if not self._offers.are_pending():
            return self._deadline
        return min(asyncio.get_running_loop().time() + self._offers.next_pause_seconds(), self._deadline)

    def _can_wait_without_read(self) -> bool:
        """Return whether this node leads, and has neither a message nor an error for the new poll.

        Waiting tells the client nothing, so it needs no confirmation. A leader that is deposed wakes its polls.
        """
        ctx = self._ctx
        request = self._request
        replica = ctx.node.replica
        if not request.wait_seconds:
            return False
        is_established_leader = ctx.node.leads() and not ctx.shared.elected_term and replica.accepts_commands()
        if not is_established_leader or self._offers.are_pending():
            return False
        view = replica.stale()
        try:
            return self._has_queue(view) and not self._is_ready(view) and not request.is_retry(view)
        except problems.Problem:  # only a confirmed view may refuse the request
            return False

    async def _lease(self, command: commands.WorkerLease, view: View) -> Committed | None:
        """Return None if the lease got no message."""
        try:
            committed = await self._request.propose(command, view.lookahead(command.queue))
        except NothingReady:
            return None
        return committed if committed.reply.ranges else None

    async def _lease_early(self) -> Committed | None:
        ctx = self._ctx
        command = self._request.command
        self._waiter.is_early = False
        auth.check_token_still_valid(ctx)
        try:
            auth.check_partition_grant(ctx, command.queue)
            return await self._lease(command, ctx.node.replica.stale())
        except NotLeader, Overloaded:  # the lease has had no effect, so the poll continues
            return None

    async def _confirmed_view(self, retries: int = READ_RETRIES) -> View | None:
        """Return a linearizable view. Without a leader, wait for one and return None.

        Raises NotLeader on timeout, or if this node has a leader and yet cannot read, as before a copy of the data.
        """
        ctx = self._ctx
        try:
            await linearizable_view(ctx)
            await ctx.shared.throttle.wait_turn()  # one round trip completes the reads of thousands of polls at once
            auth.check_token_still_valid(ctx)
            return ctx.node.replica.stale()
        except NotLeader:
            has_leader = ctx.node.replica.accepts_commands()
            if self._has_timed_out() or (has_leader and not retries):
                raise
        if has_leader:
            return await self._confirmed_view(retries - 1)
        await ctx.shared.waiters.wait(self._waiter, self._deadline)  # a new leader wakes the waiter
        return None

    def _has_queue(self, view: View) -> bool:
        """Return False if the poll waits for its queue to be created. Raises Problem if it may not lease from it."""
        command = self._request.command
        settings = view.settings(command.queue)  # `require_queue` would read the statistics of all partitions
        if settings is None:
            if self._request.wait_for_queue:
                return False
            raise problems.unknown("queue", command.queue)
        auth.check_partition_grant(self._ctx, command.queue)
        if (quarantine := view.queue_quarantine(command.queue)) is not None:
            raise problems.quarantined(quarantine.owner)
        if command.groups is not None and settings.max_leased_per_group is None:
            raise problems.invalid("groups", commands.WITHOUT_GROUPS)
        return True

    def _is_ready(self, view: View) -> bool:
        command = self._request.command
        return bool(view.lookahead(command.queue).ready_for(command))

    def _has_timed_out(self) -> bool:
        return asyncio.get_running_loop().time() >= self._deadline

    def _check_redirect(self) -> None:
        """Raises NotLeader if the poll belongs on another node, so that the dispatcher redirects the client."""
        ctx = self._ctx
        if not ctx.node.leads() and leader_redirect.should_redirect(ctx) and ctx.node.leader_url() is not None:
            raise NotLeader(None)
