"""Proposes the leader's own commands: those of the state machine that time has made due, and new versions of its rules.

It asks the state machine only when something can be due, not in each cycle, and not while such commands are on their
way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftq.replication import commands
from raftq.replication.disk_space import DiskSpace
from raftq.replication.entries import Clocks
from raftq.replication.proposals import LocalProposal, Proposals
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.state_machine import StateMachine

NEVER = float("inf")


class LeaderTasks:
    def __init__(
        self, config: ReplicaConfig, monotonic: Callable[[], float], disks: DiskSpace, proposals: Proposals
    ) -> None:
        self._config, self._monotonic, self._disks, self._proposals = config, monotonic, disks, proposals
        #: Number of own commands that are not applied yet.
        self._in_flight = 0
        #: Monotonic time of the next look.
        self.next_poll_at = NEVER

    def propose(self, command: Any, weight: int) -> None:
        self._in_flight += 1
        self._proposals.add(commands.encode(command), weight, LocalProposal(command, None))

    def poll(self, machine: StateMachine[Any], clocks: Clocks | None, ahead_ms: int) -> None:
        """Propose what is due, and note when the next thing is. `clocks` is None while this node makes no entries.

        ahead_ms: how far wall time is ahead of the nodes' clocks, and so runs at half speed."""
        now = self._monotonic()
        if clocks is None:
            self.next_poll_at = now + self._config.members_pause
            return
        self.next_poll_at = NEVER
        if self._in_flight:
            return
        due = machine.due(clocks, has_room=not self._disks.low_nodes())
        for command in due.commands:
            self.propose(command, machine.weight_of(command))
        if not self._in_flight:
            self.next_poll_at = min(
                _to_monotonic(now, due.lease_ms, clocks.lease_ms),
                _to_monotonic(now, due.wall_ms, clocks.wall_ms, ahead_ms),
            )

    def poll_soon(self, now: float) -> None:
        """Entries were applied, so something new may be due: look soon."""
        self.next_poll_at = min(self.next_poll_at, now + self._config.tick)

    def on_applied(self) -> None:
        """One of these commands was applied."""
        self._in_flight -= 1
        if not self._in_flight:
            self.next_poll_at = 0.0

    def reset(self) -> None:
        """This node stopped leading."""
        self._in_flight = 0
        self.next_poll_at = NEVER


def _to_monotonic(now: float, due_ms: int | None, now_ms: int, ahead_ms: int = 0) -> float:
    """Return the monotonic time of a moment by cluster time. None: never."""
    if due_ms is None:
        return NEVER
    left_ms = due_ms - now_ms
    return now + min(2 * left_ms, left_ms + ahead_ms) / 1000
