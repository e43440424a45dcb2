"""Makes a test node a follower whose tables stay behind those of its leader until it does a linearizable read."""

import asyncio
from typing import Any

from raftq.queues.machine import Machine
from raftq.queues.views.view import View
from raftq.storage.memory_transaction import MemoryTxn
from tests.api.fake_node import LocalNode, LocalReplica


class Lag:
    def __init__(self, follower: LocalNode, leader: LocalNode) -> None:
        """The follower starts with empty tables."""
        self._follower, self._leader = follower.replica, leader.replica
        self._old = self._follower.machine = Machine(MemoryTxn())
        #: Number of linearizable reads that the follower has done.
        self.reads = 0
        follower.follow(leader.url, leader)
        replica: Any = self._follower
        replica.propose, replica.read = self._leader.propose, self._read

    def _read(self) -> asyncio.Future[View]:
        self.reads += 1
        self._follower.take_over(self._leader)
        return self._leader.read()

    def stop_here(self) -> None:
        """Give the follower what the leader has applied so far, and nothing later."""
        copy = LocalReplica("copy", lambda _effects: None, lambda _ended: None)
        copy.clock_ms = self._leader.clock_ms
        for command in self._leader.applied:
            copy.apply(command)
        self._follower.take_over(copy)
        self._old = copy.machine

    def forget(self) -> None:
        """Reset the follower's tables to their state at `stop_here`, or to empty, undoing any catch-up by reads."""
        self._follower.machine = self._old
