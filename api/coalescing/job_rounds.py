"""Coalesces requests that each ack one message and lease the next. A round proposes one ack and one lease for them all.

A round checks the queue and estimates the size of its messages once, and each request waits for one future. The
coalescers of acks and of leases join the commands and split the replies.

Invariant: a round refuses nothing. If a shared command has had no effect for a request, the request proposes its own.
"""

import asyncio
import sys
from collections.abc import Hashable, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from raftq.api.coalescing.coalescer import NO_EFFECT, REQUESTS_MAX, Coalescer, Outcome, Round, UnknownEffect
from raftq.api.http.responses import SMALL_BYTES
from raftq.api.interfaces import Node
from raftq.api.state.admission import LeaseSizeEstimator
from raftq.queues.commands import Ack, Attempt, WorkerLease
from raftq.queues.features.tokens import TokenRecord
from raftq.queues.views.next_lease_estimate import Lookahead
from raftq.replication.replica import Committed, ReplicaError


class JobOutcome(Struct):
    """The outcomes of the ack and the lease of one request in a job round."""

    ack: Outcome
    lease: Outcome
    #: The value of `Replica.ahead_ms`, by which the lease's deadline must be corrected.
    ahead_ms: int


class _JobRound(Round):
    """`commands` are the leases."""

    __slots__ = ("acks", "capacity")

    def __init__(self, key: Hashable, loop: asyncio.AbstractEventLoop, capacity: int) -> None:
        super().__init__(key, loop)
        self.acks: list[Ack] = []
        self.capacity = capacity

    def finish(self, acks: Sequence[Outcome], leases: Sequence[Outcome], ahead_ms: int = 0) -> None:
        for future, ack, lease in zip(self.futures, acks, leases, strict=True):
            if not future.done():
                future.set_result(JobOutcome(ack, lease, ahead_ms))

    def finish_all_with(self, outcome: Outcome) -> None:
        outcomes = [outcome] * len(self.futures)
        self.finish(outcomes, outcomes)


class JobRounds:
    def __init__(self, node: Node, acks: Coalescer, leases: Coalescer, sizes: LeaseSizeEstimator) -> None:
        self._node = node
        self._acks = acks
        self._leases = leases
        self._sizes = sizes
        self._loop = asyncio.get_running_loop()
        #: The rounds that are gathering, by what their requests have in common.
        self._rounds: dict[Hashable, _JobRound] = {}
        #: True if the latest round had several requests. Their workers tend to send their next requests together too.
        self.is_crowded = False

    def join(
        self,
        ack: Ack,
        lease: WorkerLease,
        lookahead: Lookahead,
        attempt: Attempt | None,
        client: str,
        token: TokenRecord | None,
    ) -> asyncio.Future[JobOutcome] | None:
        """Add a request with one receipt and a lease of one message. Return None if no round can take it."""
        sender = None if token is None else self._leases.sender(token)
        keep_ms = None if lease.request is None else lease.request.keep_ms
        key = (sender, lease.queue, ack.queue_number, lease.lease_ms, keep_ms)
        jobs = self._rounds.get(key) or self._open(key, lease.queue, lookahead)
        if jobs is None:
            return None
        jobs.acks.append(ack)
        future = self._loop.create_future()
        jobs.add(lease, attempt, client, token, future)
        if len(jobs.acks) >= jobs.capacity:
            self._propose(jobs)
        return future

    def _open(self, key: Hashable, queue: str, lookahead: Lookahead) -> _JobRound | None:
        if not (self.is_crowded or self._acks.has_pending_command()):  # a round of one costs more than no round
            return None
        if not self._leases.can_share(queue):
            return None
        # The consumers of a partition may have to take turns with the consumers of other partitions.
        parent_queue = queue.rpartition(".")[0]
        if self._node.replica.stale().partitions(parent_queue):
            return None
        # The messages of a round must fit into SMALL_BYTES, also if they have twice the average size.
        capacity = min(SMALL_BYTES // (2 * lookahead.average + 1), REQUESTS_MAX)
        jobs = self._rounds[key] = _JobRound(key, self._loop, capacity)
        jobs.timer = self._loop.call_soon(jobs.gather, self._propose, 1)
        return jobs

    def _propose(self, jobs: _JobRound) -> None:
        """Close the round, and propose its shared ack and its shared lease."""
        jobs.timer.cancel()
        del self._rounds[jobs.key]
        self.is_crowded = len(jobs.commands) > 1
        # The size of the messages is estimated as for one lease of them all.
        whole = replace(jobs.commands[0], max=len(jobs.commands), request=None)
        try:
            expected, size = self._sizes.begin(whole, self._node.replica.stale().lookahead(whole.queue), sys.maxsize)
        except ReplicaError:
            jobs.finish_all_with(NO_EFFECT)
            return
        except Exception as error:
            jobs.finish_all_with(UnknownEffect(error))
            return
        # Larger messages are charged to the memory budget of each client before they are leased.
        if size > SMALL_BYTES or not self._leases.may_act_for(jobs.tokens):
            self._sizes.end(whole, expected)
            jobs.finish_all_with(NO_EFFECT)
            return
        acked = self._acks.propose_shared(jobs, jobs.acks)
        leased = self._leases.propose_shared(jobs, jobs.commands)

        def on_outcome(_: asyncio.Future[Committed]) -> None:
            self._sizes.end(whole, expected)
            self._deliver(jobs, leased, acked)

        leased.add_done_callback(on_outcome)

    def _deliver(self, jobs: _JobRound, leased: asyncio.Future[Committed], acked: asyncio.Future[Committed]) -> None:
        """Called when the lease has its outcome. Complete the requests once the ack has its outcome too."""
        if acked.done():
            acks = self._acks.split(jobs, acked)
            leases = self._leases.split(jobs, leased)
            jobs.finish(acks, leases, self._node.replica.ahead_ms())
        else:
            acked.add_done_callback(partial(self._deliver, jobs, leased))
