"""Checks that a halt ends: all faults stop, and one leader follows `Decisions.decide` exactly."""

from tests.replication.halts.model import applying, deciding, sending
from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.invariants import Violation
from tests.replication.halts.model.log import CLIENT
from tests.replication.halts.model.node import (
    COMMITTED,
    NEWCOMER,
    NODES,
    STANDBY,
    VOTER,
    Checkpoint,
    is_member,
    is_voter,
)

_ROUNDS_MAX = 12


def check_progress(world, state, turn):
    """`turn` chooses the first leader."""
    if not _Recovery(world, state, turn, is_fixed=True).ends():
        raise Violation("progress: the halt does not end with a fix")
    if not _Recovery(world, state, turn, is_fixed=False).ends():
        raise Violation("progress: the halt does not end without a fix")


@cached
def _catch_up(world, node, log, commit, failing_bits):
    """Return the node when it has applied all that it can, and has synced."""
    while True:
        fails = bool(failing_bits & 1 << (node.applied + 1))
        stepped, _ = applying.step(world, node, log, commit, fails)
        after = applying.sync(world, stepped)
        if after == node:
            return node
        node = after


class _Recovery:
    """With a fix, each halted node restarts once, and nothing fails any more. Without a fix, the clients' entries that
    no node has ever applied fail everywhere and always.
    """

    def __init__(self, world, state, turn, *, is_fixed):
        log, _, ever_applied, *numbers = state
        self._world = world
        self._is_fixed = is_fixed
        self._log = tuple(log)
        self._nodes = [NODES[own] for own in numbers]

        if is_fixed:
            self._nodes = [applying.restart(world, node) if node.halt else node for node in self._nodes]
            self._failing_bits = 0
        else:
            client_bits = sum(1 << index for index, entry in enumerate(log, 1) if entry.kind == CLIENT)
            self._failing_bits = client_bits & ~ever_applied

        self._members = [position for position, node in enumerate(self._nodes) if is_member(node, log)]
        self._founders = [
            position for position, node in enumerate(self._nodes) if is_voter(node, log) and node.role != NEWCOMER
        ]
        self._leader_position = self._founders[turn % len(self._founders)]
        self._retried = {}

    @property
    def _leader(self):
        return self._nodes[self._leader_position]

    def ends(self):
        for _ in range(_ROUNDS_MAX):
            self._replicate()
            if not self._follow(self._decide(is_requested=False)) and not self._follow(self._ask_operator()):
                return self._is_at_rest()
        return False

    def _replicate(self):
        """The leader goes first, since it sends snapshots. A standby goes after the voters, since it waits for them."""
        order = sorted(self._members, key=lambda at: (at != self._leader_position, self._nodes[at].role != VOTER))
        for position in order:
            node = self._nodes[position]
            leader = self._leader
            may_record = leader.halt is None or self._world.has("halted-records")
            if node.role == NEWCOMER and may_record:
                node = node._replace(record=COMMITTED)
            if sending.awaits_record(self._world, node):
                continue

            voided, void = sending.last_void(leader, self._log)
            commit = self._standby_commit(node, voided, void) if node.role == STANDBY else len(self._log)

            needs_snapshot = position != self._leader_position and node.last < max(voided, leader.first)
            if needs_snapshot:
                if leader.applied < void or leader.applied <= node.last:
                    continue
                node = sending.install(node, Checkpoint(leader.applied, leader.tables))

            node = node._replace(last=len(self._log))
            self._nodes[position] = _catch_up(self._world, node, self._log, commit, self._failing_bits)

    def _standby_commit(self, standby, voided, void):
        applied = sorted(self._nodes[position].applied for position in self._founders)
        settled = applied[(len(applied) - 1) // 2]
        return max(standby.commit, min(settled, voided - 1) if settled < void else settled)

    def _decide(self, *, is_requested):
        return deciding.decide(
            self._world, self._log, self._nodes, self._leader, self._retried, is_requested=is_requested
        )

    def _ask_operator(self):
        """With a fix, the halt must end without `raftq cluster void`."""
        return deciding.Decision(()) if self._is_fixed else self._decide(is_requested=True)

    def _follow(self, decision):
        """Return whether the decision changes anything."""
        self._log += decision.entries
        if decision.successor is not None:
            self._leader_position = decision.successor
            self._retried = {}
        return decision != deciding.Decision(())

    def _is_at_rest(self):
        """Return whether the state in which the leader does nothing more is acceptable."""
        self._replicate()
        members = [self._nodes[position] for position in self._members]
        if all(node.applied == len(self._log) for node in members):
            return True
        if self._is_fixed:
            return False

        halts = [node.halt for node in members if node.halt]
        if self._leader.halt is None:  # the cluster serves, and a halted member waits for its fix
            return self._leader.applied == len(self._log) and bool(halts)

        # Unless the entry has failed in the same way everywhere, the manual asks for a restart.
        entry = self._leader.halt.entry
        fails_everywhere = self._failing_bits & 1 << entry and all(halt.entry >= entry for halt in halts)
        return deciding.is_undecided(self._world, self._leader, self._log) and not fails_everywhere
