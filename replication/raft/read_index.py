"""The leader's queue of linearizable reads that wait for confirmation (ReadIndex: Ongaro's thesis, section 6.4).

A read may be served when a majority has acknowledged a heartbeat round that started after the read arrived, and this
node has applied the commit index as of that round. The round shows that no later leader had committed anything when the
read arrived, so that index covers every write that was acknowledged before the read.

Invariant: every future passed in is completed exactly once.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from raftq.replication.replica import NotLeader


class ReadIndexRequest(NamedTuple):
    """A follower's request for the index that it must apply before it serves its reads."""

    node: str
    number: int
    #: Callback that sends the response. Called with (follower id, request number, read index).
    respond: Callable[[str, int, int], None]


class PendingReads:
    def __init__(self) -> None:
        #: Pending reads that wait for the next heartbeat round.
        self.waiting: list[asyncio.Future[Any] | ReadIndexRequest] = []
        #: (commit index at the start of the heartbeat round, round number, read), in increasing order.
        self.in_flight: deque[tuple[int, int, asyncio.Future[Any] | ReadIndexRequest]] = deque()

    def add(self, future: asyncio.Future[Any] | ReadIndexRequest) -> None:
        self.waiting.append(future)

    def assign_round(self, commit_index: int, number: int) -> None:
        """Make all waiting reads depend on heartbeat round `number`: they are confirmed once a majority has responded
        to it.

        The round must be sent after the reads arrived, so call this before any of its messages is sent.
        """
        self.in_flight.extend((commit_index, number, future) for future in self.waiting)
        self.waiting = []

    def complete(self, confirmed_round: int, applied_index: int, view: Callable[[], Any]) -> None:
        """Serve the reads whose heartbeat round a majority has acknowledged, and whose read index is applied."""
        while self.in_flight:
            read_index, round_number, read = self.in_flight[0]
            if round_number > confirmed_round or read_index > applied_index:
                return

            self.in_flight.popleft()
            if isinstance(read, ReadIndexRequest):
                read.respond(read.node, read.number, read_index)
            elif not read.done():
                read.set_result(view())

    def refuse_pending(self, leader: str | None) -> None:
        futures = [future for _, _, future in self.in_flight] + self.waiting
        self.in_flight.clear()
        self.waiting = []

        for future in futures:
            # A follower's request gets no error response, because the follower notices the leader change itself.
            if not isinstance(future, ReadIndexRequest) and not future.done():
                future.set_exception(NotLeader(leader))
