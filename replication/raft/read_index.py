"""Linearizable reads that wait for their confirmation (ReadIndex: Ongaro's thesis, section 6.4).

A read may be answered when a majority has echoed a round of heartbeats that began after the read arrived, and this
node has applied the commit index of that moment. Each future given here ends, once.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from raftq.replication.replica import NotLeader


class ReadIndexRequest(NamedTuple):
    """A follower asks from which index on it may answer reads."""

    node: str
    number: int
    #: Called with node, number and index.
    respond: Callable[[str, int, int], None]


class PendingReads:
    def __init__(self) -> None:
        #: Reads without a round.
        self.waiting: list[asyncio.Future[Any] | ReadIndexRequest] = []
        #: (commit index when the round began, round, future), in growing order.
        self.in_flight: deque[tuple[int, int, asyncio.Future[Any] | ReadIndexRequest]] = deque()

    def add(self, future: asyncio.Future[Any] | ReadIndexRequest) -> None:
        self.waiting.append(future)

    def assign_round(self, commit_index: int, number: int) -> None:
        """Assign round `number` to all reads without a round. None of its messages may have left yet."""
        self.in_flight.extend((commit_index, number, future) for future in self.waiting)
        self.waiting = []

    def complete(self, confirmed_round: int, applied_index: int, view: Callable[[], Any]) -> None:
        """Answer the reads whose round a majority has echoed and whose index is applied."""
        while self.in_flight and self.in_flight[0][1] <= confirmed_round and self.in_flight[0][0] <= applied_index:
            index, _, future = self.in_flight.popleft()
            if isinstance(future, ReadIndexRequest):
                future.respond(future.node, future.number, index)
            elif not future.done():
                future.set_result(view())

    def refuse_pending(self, leader: str | None) -> None:
        futures = [future for _, _, future in self.in_flight] + self.waiting
        self.in_flight.clear()
        self.waiting = []
        for future in futures:
            # A follower notices the change of the leader by itself.
            if not isinstance(future, ReadIndexRequest) and not future.done():
                future.set_exception(NotLeader(leader))
