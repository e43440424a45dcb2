"""Transfers leadership to another node and waits for the result, at an operator's request or when this
node shuts down.
"""

import asyncio
from collections.abc import Callable

from raftq.replication.raft.raft import Raft
from raftq.replication.replica import ChangeRefused, NotLeader, OutcomeUnknown

_POLL_SECONDS = 0.005


class LeadershipTransfer:
    def __init__(
        self,
        raft: Raft,
        reachable: Callable[[str], bool],
        clock: Callable[[], float],
        schedule: Callable[[], None],
    ) -> None:
        """`clock` returns monotonic seconds. `schedule` wakes the replication loop."""
        self._raft = raft
        self._reachable = reachable
        self._clock = clock
        self._schedule = schedule
        #: Set when the replica closes, to abort all waiting.
        self.closed = False

    async def transfer(self, target: str | None, within: float) -> str:
        """Transfer leadership to `target`, or to the most up-to-date follower. Return the id of the new leader.

        Raises NotLeader, ChangeRefused, or OutcomeUnknown if no node took over within `within` seconds.
        """
        raft = self._raft
        if not raft.is_leader:
            raise NotLeader(raft.leader)
        if target == raft.id:
            return raft.id
        if target is not None and target not in raft.voters:
            raise ChangeRefused(f"{target} does not vote, so it cannot lead: the voters are {', '.join(raft.voters)}")
        if target is not None and not raft.has_valid_clock(target):
            raise ChangeRefused(f"{target} cannot lead, since its clock is wrong: set it")

        chosen = target or raft.most_advanced()
        if chosen is None:
            raise OutcomeUnknown("no follower is connected that can lead")
        if not self._reachable(chosen):  # the transfer would block proposals in vain
            raise OutcomeUnknown(f"{chosen} does not answer")

        deadline = self._clock() + within
        while self._clock() < deadline and not self.closed:
            if raft.leader is not None and not raft.is_leader:
                return raft.leader
            if not any(self._reachable(node) for node in raft.voters if node != raft.id):
                raise OutcomeUnknown("no other node answers any more")

            # Raft gives up a transfer after an election timeout. Start it again, with a better target if there is one.
            chosen = target or raft.most_advanced() or chosen
            self._start_transfer(chosen)
            await asyncio.sleep(_POLL_SECONDS)

        raise OutcomeUnknown(f"{chosen} has not taken over within {within:.1f} s")

    async def wait_for_leader(self, node: str, within: float) -> bool:
        """Wait until this node sees `node` as the leader, which may be itself. Return False after `within` seconds."""
        deadline = self._clock() + within
        while self._raft.leader != node and self._clock() < deadline and not self.closed:
            await asyncio.sleep(_POLL_SECONDS)
        return self._raft.leader == node

    async def hand_over(self, within: float) -> None:
        """Try to transfer leadership to a connected follower before a shutdown.

        If all nodes stop at once, there is no such follower.
        """
        deadline = self._clock() + within
        while self._raft.is_leader and not self.closed and self._clock() < deadline:
            target = self._raft.most_advanced()
            if target is None:
                return
            self._start_transfer(target)
            await asyncio.sleep(_POLL_SECONDS)

    def _start_transfer(self, target: str) -> None:
        if self._raft.is_leader and not self._raft.transferring:
            self._raft.transfer(target)
            self._schedule()
