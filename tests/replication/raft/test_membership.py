"""Changes of the members in Raft: uncommitted, truncated, or skipped by a snapshot, and random ones under
random faults.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftq.replication.raft.journal import CONFIGURATION, NO_OP
from raftq.replication.raft.membership import Configuration, Member, bootstrap
from raftq.replication.raft.progress import Flow
from raftq.replication.replica import ChangeUnderway
from tests.replication.raft.raft_helpers import Faults
from tests.replication.raft_harness import SEEDS, Message, Network, Snapshot

Maker = Callable[..., Network]

VOTER, LEARNER = Member(""), Member("", voter=False)


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Maker]:
    made: list[Network] = []

    def make(size: int = 3, seed: int = 1, flow: Flow | None = None) -> Network:
        made.append(Network(tmp_path, size=size, seed=seed, flow=flow))
        return made[-1]

    yield make
    for network in made:
        network.close()


def of(*names: str) -> Configuration:
    return bootstrap(dict.fromkeys(names, ""))


def append(network: Network, name: str, prev: int, *entries: tuple[int, bytes], term: int, commit: int = 0) -> Message:
    """Return an append of a leader of `term` to `name`, whose log holds `prev`."""
    return {
        "type": "append",
        "term": term,
        "round": 1,
        "prev_index": prev,
        "prev_term": network[name].journal.term_at(prev),
        "commit": commit,
        "compact": 0,
        "entries": list(entries),
    }


def test_a_configuration_that_overwrites_another_at_the_same_index_counts(network: Maker) -> None:
    """n3 has an entry with a change that no other node has. Another leader overwrites the log, with another change
    at the same index."""
    cluster = network(5)
    n3 = cluster["n3"].raft
    committed = n3.commit_index
    n3.step("n1", append(cluster, "n3", 1, (1, NO_OP), (1, b"\0x"), term=1))
    n3.step("n1", append(cluster, "n3", 3, (1, CONFIGURATION + of("n1", "n2", "n3", "n4").encode()), term=1))
    cluster.cycle("n3")
    assert (n3.memberships.index, n3.voters) == (4, ("n1", "n2", "n3", "n4"))
    others = of("n1", "n3", "n4", "n5")
    n3.step("n2", append(cluster, "n3", 2, (2, NO_OP), (2, CONFIGURATION + others.encode()), term=2))
    cluster.cycle("n3")
    assert n3.commit_index == committed
    assert n3.configuration == others
    assert n3.voters == others.voters
    assert sorted(n3.others) == ["n1", "n4", "n5"]


def test_a_truncated_change_is_undone(network: Maker) -> None:
    cluster = network(3)
    cluster.settle()
    old = cluster.leader
    cluster.isolate(old)
    cluster.change(old, of("n1", "n2", "n3", "n4"))
    cluster.cycle(old)
    assert len(cluster[old].raft.voters) == 4
    cluster.settle()
    cluster.heal()
    cluster.settle()
    assert cluster.leader != old
    assert cluster[old].raft.voters == ("n1", "n2", "n3")


def test_a_change_waits_for_the_one_before_it(network: Maker) -> None:
    """A leader that is cut off could otherwise remove the others one by one, and commit alone."""
    cluster = network(3)
    cluster.settle()
    leader = cluster.leader
    first, second = (name for name in cluster.names if name != leader)
    cluster.isolate(leader)
    raft = cluster[leader].raft
    cluster.change(leader, raft.configuration.without(first))
    with pytest.raises(ChangeUnderway):
        raft.change(raft.configuration.without(second))


def test_a_restarted_node_knows_the_members(network: Maker) -> None:
    cluster = network(3)
    cluster.settle()
    leader = cluster.leader
    removed, follower = (name for name in cluster.names if name != leader)
    cluster.change(leader, cluster[leader].raft.configuration.without(removed))
    cluster.settle()
    cluster[follower].commit()
    cluster.crash(follower)
    cluster.restart(follower)
    assert sorted(cluster[follower].raft.voters) == sorted([leader, follower])


def test_votes_from_before_a_snapshot_do_not_count(network: Maker) -> None:
    """A candidate has a vote of n4. Then it installs a snapshot by whose configuration n4 is not a voter."""
    cluster = network(5)
    n1 = cluster["n1"].raft
    cluster.now += 1
    n1.tick()
    for name in ("n4", "n5"):
        n1.step(name, {"type": "prevote_answer", "term": 0, "asked": 1, "granted": True})
    assert n1.role == "candidate"
    cluster.cycle("n1")
    n1.step("n4", {"type": "vote_answer", "term": 1, "asked": 1, "granted": True})
    assert n1.role == "candidate"
    assert cluster["n1"].install(Snapshot(50, 1, (40, of("n1", "n2", "n3", "n6", "n7"))))
    n1.step("n2", {"type": "vote_answer", "term": 1, "asked": 1, "granted": True})
    cluster.cycle("n1")
    assert not n1.is_leader


def test_a_new_leader_changes_no_members_before_its_term_is_committed(network: Maker) -> None:
    """Another leader may have undone the change that this one believes to be committed (Ongaro's erratum)."""
    cluster = network(3)
    cluster.settle()
    old = cluster.leader
    cluster.crash(old)
    follower = next(name for name in cluster.names if cluster[name].up)
    while not cluster[follower].raft.is_leader:
        cluster.tick(names=[follower])
        while cluster.wire and not cluster[follower].raft.is_leader:
            cluster.deliver()
    raft = cluster[follower].raft
    assert raft.memberships.index <= raft.commit_index
    with pytest.raises(ChangeUnderway):
        raft.change(of("n1", "n2"))
    cluster.settle(0.1)
    assert raft.change(of("n1", "n2")) > raft.commit_index


def test_a_voter_with_a_new_folder_starts_without_entries(network: Maker) -> None:
    """Acknowledgements of the old folder do not count, even if they arrive after the change."""
    cluster = network(3)
    cluster.settle()
    leader = cluster.leader
    node = next(name for name in cluster.names if name != leader)
    raft = cluster[leader].raft
    cluster.propose(leader, b"x")
    cluster.cycle(leader)
    assert raft.match_index(node)
    cluster.change(leader, raft.configuration.with_member(node, LEARNER))
    assert raft.match_index(node) == 0
    cluster.settle(0.1)
    assert raft.match_index(node) == raft.commit_index
    cluster.unlink(leader, node)
    assert raft.match_index(node) == 0


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["prevote", "vote"])
def test_a_folder_that_waits_to_be_added_does_not_vote(network: Maker, kind: str) -> None:
    """It may be the new folder of a voter that has forgotten its promises. With a configuration it votes, even as a
    learner: a newer configuration may make it a voter."""
    cluster = network(3)
    cluster.settle()
    cluster.add("n4")
    raft = cluster["n4"].raft
    request = {"type": kind, "term": 9, "last_index": 50, "last_term": 99, "transfer": False}
    raft.step("n1", request)
    assert [message["granted"] for _, message in raft.after_sync] == [False]
    cluster.cycle("n4")
    cluster.change(cluster.leader, cluster[cluster.leader].raft.configuration.with_member("n4", LEARNER))
    cluster.settle(1)
    assert raft.configuration.members["n4"] == LEARNER
    cluster.now += 1
    raft.step("n1", request | {"term": raft.term + 1})
    assert [message["granted"] for _, message in raft.after_sync] == [True]


def test_a_change_of_members_and_a_transfer_exclude_each_other(network: Maker) -> None:
    cluster = network(3)
    cluster.settle()
    leader = cluster.leader
    raft = cluster[leader].raft
    target, other = (name for name in cluster.names if name != leader)
    cluster.change(leader, raft.configuration.without(target))
    raft.transfer(target)
    assert not raft.transferring
    cluster.settle(0.2)
    raft.transfer(other)
    assert raft.transferring
    with pytest.raises(ChangeUnderway):
        raft.change(raft.configuration.without(other))


def test_a_leader_that_removed_itself_leads_until_that_is_committed(network: Maker) -> None:
    """It does not count itself for that entry (thesis, 4.2.2)."""
    cluster = network(3)
    cluster.settle()
    leader = cluster.leader
    raft = cluster[leader].raft
    others = [name for name in cluster.names if name != leader]
    cluster.isolate(others[1])
    index = cluster.change(leader, raft.configuration.without(leader))
    cluster.cycle(leader)
    while cluster.wire:
        cluster.deliver()
    assert raft.is_leader
    assert (raft.commit_index < index, raft.match_index(others[0])) == (True, index)
    cluster.heal()
    cluster.settle(1)
    assert not raft.is_leader
    assert cluster.leader in others
    assert cluster[cluster.leader].raft.commit_index > index
    assert raft.due_at - raft.clock() < 1  # it lets time pass
    cluster.settle(2)
    assert cluster.leader in others


class Unrest(Faults):
    """`Faults` with changes of the members: nodes are added, promoted, demoted and removed, the leader too. Nodes
    that lag behind the log get a snapshot some time later."""

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self.changes = self.installed = 0
        self._snapshots: list[tuple[str, Snapshot]] = []

    def step(self, number: int) -> None:
        super().step(number)
        network = self.network
        if len(network.names) < 8 and self._chance(0.003):
            network.add(f"n{len(network.names) + 1}")
        for name in network.names:
            if network[name].up and name not in network.paused:
                self._begin_changes(name)
                self._offer(name)
        self._install()

    def _begin_changes(self, name: str) -> None:
        """Several at once, as far as they are taken; sometimes by a leader that nobody hears from now on."""
        raft = self.network[name].raft
        if not raft.is_leader or not self._chance(0.02):
            return
        if self._chance(0.1):
            self.network.isolate(name)
        self._change(name)
        while raft.is_leader and self._chance(0.7):
            self._change(name)

    def _change(self, name: str) -> None:
        raft = self.network[name].raft
        now = raft.configuration
        node = self.dice.choice(self.network.names)
        member = now.members.get(node)
        if member is None:
            after = now.with_member(node, LEARNER)
        elif member.voter:
            after = self.dice.choice([now.without(node), now.with_member(node, LEARNER)])
        elif (raft.match_index(node) or 0) >= raft.memberships.index:  # else it may be empty, and does not vote
            after = now.with_member(node, VOTER)
        else:
            return
        if not after.voters:
            return
        with suppress(ChangeUnderway):
            self.network.change(name, after)
            self.changes += 1
            self.network.cycle(name, commit=name not in self.slow and self._chance(0.7))

    def _offer(self, name: str) -> None:
        member = self.network[name]
        for node in member.raft.snapshot_candidates():
            if self._chance(0.1) and (name, node) in self.network.linked:
                self._snapshots.append((node, member.snapshot()))

    def _install(self) -> None:
        if self._snapshots and self._chance(0.2):
            node, snapshot = self._snapshots.pop(self.dice.randrange(len(self._snapshots)))
            member = self.network[node]
            free = member.up and node not in self.network.paused and not member.journal.dirty
            if free and not member.raft.is_leader:
                self.installed += member.install(snapshot)
                self.network.cycle(node)

    def settle(self, seconds: float) -> None:
        """Let time pass without faults; snapshots are installed at once."""
        end = self.network.now + seconds
        while self.network.now < end:
            self.network.settle(0.1)
            for name in self.network.names:
                for node in self.network[name].raft.snapshot_candidates():
                    self.installed += self.network[node].install(self.network[name].snapshot())
                    self.network.cycle(node)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_random_changes_of_members_under_random_faults(network: Maker, seed: int) -> None:
    """Then the faults end, and all members agree on the log and on the members."""
    cluster = network([3, 5, 2][seed % 3], seed=1000 + seed, flow=Flow(lag_bytes=1))
    unrest = Unrest(cluster)
    for number in range(2500):
        unrest.step(number)
    unrest.heal()
    unrest.settle(5)
    cluster.propose(cluster.leader, b"end")
    unrest.settle(1)
    assert unrest.changes > 0
    leader = cluster[cluster.leader]
    members = [cluster[name] for name in leader.raft.configuration.members]
    assert leader.raft.memberships.index <= leader.raft.commit_index
    assert {member.raft.commit_index for member in members} == {leader.journal.last_index}
    assert all(member.raft.configuration == leader.raft.configuration for member in members)
    for index in range(max(member.journal.first_index for member in members) + 1, leader.journal.last_index + 1):
        assert len({member.journal.entries(index, 0, 1)[0] for member in members}) == 1
    final = {index: command for index, (_, command) in cluster.committed.items()}
    assert all(final[index] == command for index, command in unrest.acknowledged)
