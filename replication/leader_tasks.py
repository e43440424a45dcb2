"""Proposes the commands that the leader issues itself: timer-driven commands of the state machine, and version
upgrades.

The state machine is polled only when a timer can be due, not in every cycle, and not while earlier such commands are in
flight.
"""

from collections.abc import Callable
from typing import Any

from raftq.replication import commands
from raftq.replication.disk_space import DiskSpace
from raftq.replication.entries import Clocks
from raftq.replication.proposals import LocalProposal, Proposals
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.state_machine import DueWork, StateMachine

NEVER = float("inf")
#: Pause before the state machine is polled again after it has raised an exception.
_RETRY_SECONDS = 0.5


class LeaderTasks:
    def __init__(
        self, config: ReplicaConfig, monotonic: Callable[[], float], disks: DiskSpace, proposals: Proposals
    ) -> None:
        self._config = config
        self._monotonic = monotonic
        self._disks = disks
        self._proposals = proposals
        #: Number of commands proposed here that are not applied yet.
        self._in_flight = 0
        #: Monotonic time at which to poll the state machine for due commands again.
        self.next_poll_at = NEVER

    @property
    def is_idle(self) -> bool:
        return not self._in_flight

    def propose(self, command: Any, weight: int) -> None:
        self._in_flight += 1
        self._proposals.add(commands.encode(command), weight, LocalProposal(command, None))

    def poll(self, machine: StateMachine[Any], clocks: Clocks | None, ahead_ms: int) -> None:
        """Propose the state machine's due commands, and schedule the next poll.

        `clocks` is None while this node may not append entries. `ahead_ms` is how far the cluster's wall time is ahead
        of the nodes' clocks; until they catch up, wall time runs at half speed.
        """
        now = self._monotonic()
        if clocks is None:
            self.next_poll_at = now + self._config.members_pause
            return
        self.next_poll_at = NEVER
        if self._in_flight:
            return
        has_room = not self._disks.low_nodes()
        if (due := self._propose_due(machine, clocks, has_room=has_room)) is None:
            self.next_poll_at = now + _RETRY_SECONDS
            if has_room and not self._in_flight:
                # A defect in the work that adds data, such as one schedule, must not stop all other timers.
                self._propose_due(machine, clocks, has_room=False)
        elif not self._in_flight:
            self.next_poll_at = min(
                _to_monotonic(now, due.lease_ms, clocks.lease_ms),
                _to_monotonic(now, due.wall_ms, clocks.wall_ms, ahead_ms),
            )

    def _propose_due(self, machine: StateMachine[Any], clocks: Clocks, *, has_room: bool) -> DueWork | None:
        """Return None if the state machine has raised an exception."""
        method = "due"
        try:
            due = machine.due(clocks, has_room=has_room, pace=self._disks.rewrite_pace())
            method = "weight_of"
            for command in due.commands:
                self.propose(command, machine.weight_of(command))
        except Exception as error:
            self._proposals.errors.record(method, error)
            return None
        return due

    def poll_soon(self, now: float) -> None:
        """Schedule a poll within one tick. Called after entries were applied, because they may have set new timers."""
        if now + self._config.tick < self.next_poll_at:
            self.next_poll_at = now + self._config.tick

    def on_applied(self) -> None:
        """Called when a command that was proposed here is applied. After the last one, poll again at once."""
        self._in_flight -= 1
        if not self._in_flight:
            self.next_poll_at = 0.0

    def reset(self) -> None:
        """Forget the commands in flight and stop polling. Called when this node loses leadership."""
        self._in_flight = 0
        self.next_poll_at = NEVER


def _to_monotonic(now: float, due_ms: int | None, now_ms: int, ahead_ms: int = 0) -> float:
    """Return this node's monotonic time at which a timer at the cluster time `due_ms` fires, or NEVER for None.

    `now` and `now_ms` are the current time on the two clocks. While cluster time is `ahead_ms` ahead of the nodes'
    clocks, it runs at half speed. So the wait doubles, but grows by at most `ahead_ms`.
    """
    if due_ms is None:
        return NEVER
    left_ms = due_ms - now_ms
    return now + min(2 * left_ms, left_ms + ahead_ms) / 1000
