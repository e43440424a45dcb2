"""The small clusters that the explorer searches, and the moves that are possible in each state."""

from itertools import combinations
from typing import NamedTuple

from tests.replication.explorer.cluster import Budget, Cluster, History
from tests.replication.explorer.node import empty

_FOUNDED = (("elect", "a", "bcde"), ("settle", "a"))
_WITH_STANDBY = (*_FOUNDED, ("change", "a", "standby", "d"), ("settle", "a"))
_GROWN = (*_FOUNDED, ("change", "a", "add", "b"), ("settle", "a"), ("change", "a", "add", "c"), ("settle", "a"))
#: The log has a configuration without the uuid of c, and b has no later one.
_LATE_FOUNDER = (
    *(("elect", "a", "b"), ("replicate", "a", "b"), ("change", "a", "standby", "d"), ("replicate", "a", "b")),
    *(("next_step", "a"), ("replicate", "a", "c")),
)


class World(NamedTuple):
    founders: str
    budget: Budget
    #: The kinds of `engine.change` that an operator may request.
    changes: tuple = ()
    #: Nodes that begin with an empty folder, and wait to be added.
    spares: str = ""
    #: The moves before the search begins.
    past: tuple = _FOUNDED

    def start(self):
        nodes = [empty(name, name, self.founders) for name in self.founders]
        nodes += [empty(name, name) for name in self.spares]
        cluster = Cluster(nodes, self.budget, None, History()).play(self.past)
        cluster.budget = self.budget
        return cluster

    def moves(self, cluster):
        budget = cluster.budget
        holds = (None, "request", "response") if budget.delays and not cluster.held else (None,)
        if cluster.held:
            yield ("deliver_held",)
        for name, node in cluster.nodes.items():
            voters = [voter for voter in node.voters if voter != name]
            if node.term < budget.term:
                needed = len(node.voters) // 2 + (name not in node.voters)
                yield from (("elect", name, reached) for reached in ((), *combinations(voters, needed)))
            if node.request:
                yield from (("ask_for_vote", name, other, hold) for other in voters for hold in holds)
            if budget.restarts:
                yield "restart", name
            if budget.lost_disks:
                yield "lose_disk", name
            if budget.reseeds:
                yield from (("reseed", name, other) for other in cluster.nodes if other != name)
            if node.is_leader:
                yield from self._leader_moves(cluster, node, holds)
                for other in node.others:
                    yield from _moves_with_follower(budget, node, other, holds)

    def _leader_moves(self, cluster, node, holds):
        name, budget = node.name, cluster.budget
        if budget.proposals:
            yield "propose", name
        if self.changes:
            yield "next_step", name
        if budget.changes:
            yield from (("change", name, kind, other) for kind in self.changes for other in cluster.nodes)
        if node.may_read and node.commit < len(cluster.history.committed):
            yield "read", name
        if node.is_transferring:
            yield "abandon_transfer", name
            yield from (("send_timeout_now", name, bool(hold)) for hold in holds[:2])


def _moves_with_follower(budget, leader, other, holds):
    yield "replicate", leader.name, other
    yield from (("replicate", leader.name, other, 1, hold) for hold in holds)
    if budget.proposals and budget.restarts and len(leader.voters) > 1:
        yield "crash_before_own_write", leader.name, other
    if budget.snapshots:
        yield "snapshot", leader.name, other
    if budget.transfers:
        yield "begin_transfer", leader.name, other


WORLDS = {
    "restarts": World("abc", Budget(term=2, restarts=2)),
    "delays": World("abc", Budget(term=3, delays=1)),
    "logs": World("abc", Budget(term=4, proposals=2)),
    "crashes": World("abc", Budget(term=2, proposals=2, restarts=1, snapshots=1)),
    "five": World("abcde", Budget(term=3, proposals=2)),
    "shrinking": World("abc", Budget(term=2, changes=2, restarts=1), ("remove", "demote")),
    "four": World("abcd", Budget(term=3, changes=2), ("remove",)),
    "standby": World("abc", Budget(term=2, changes=2), ("promote", "demote"), "d", _WITH_STANDBY),
    "new-name": World("abc", Budget(term=2, changes=1, transfers=1), ("replace the leader",), "d"),
    "transfers": World("abc", Budget(term=2, proposals=1, transfers=2, delays=1, changes=1), ("remove",)),
    "late-transfer": World("abc", Budget(proposals=1, transfers=1, delays=1)),
    "reseeds": World("abc", Budget(term=2, changes=2, reseeds=2, snapshots=1), ("replace",)),
    "new-disk": World(
        "abc", Budget(term=2, changes=2, proposals=1, lost_disks=1), ("replace", "remove"), "d", _WITH_STANDBY
    ),
    "late-founder": World("abc", Budget(term=2, changes=1, lost_disks=1), ("replace",), "d", _LATE_FOUNDER),
    "grown": World(
        "a",
        Budget(term=3, changes=1, lost_disks=1),
        ("replace",),
        "bc",
        (*_GROWN, ("elect", "b", "ac"), ("settle", "b")),
    ),
}
