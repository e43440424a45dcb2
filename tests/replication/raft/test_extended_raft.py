"""The four rules that `ExtendedRaft` adds to Raft, with a controlled network and clock."""

import re
from pathlib import Path

import pytest

from raftq.replication import raft as raft_package
from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.raft import membership
from tests.replication.raft_harness import Member, Network

STANDBY = "dr"
LEARNER = "new"


@pytest.fixture
def network(tmp_path, monkeypatch):
    """Three voters and a standby, all caught up."""
    monkeypatch.setattr(Member, "raft_class", ExtendedRaft)
    network = Network(tmp_path)
    network.settle(1.0)
    network.add(STANDBY)
    leader = network[network.leader].raft
    network.change(
        leader.id, membership.add_member(leader.configuration, STANDBY, "dr:1", None, network.names, standby=True)
    )
    network.settle(0.3)
    assert network[STANDBY].raft.is_standby
    yield network
    network.close()


def followers(network):
    return [name for name in network.names if name not in (network.leader, STANDBY)]


def halt(network, *names):
    """The nodes keep voting and replicating, but apply nothing more."""
    for name in names:
        network[name].apply = lambda: None


def resume(network, *names):
    for name in names:
        del network[name].apply


def appends_to(network, name):
    return [message for _, target, message in network.wire if target == name and message["type"] == "append"]


def test_a_standby_commits_an_entry_only_when_a_majority_of_the_voters_has_applied_it(network):
    first, second = followers(network)
    halt(network, first, second)
    index = network.propose(network.leader, b"doubtful")
    network.settle(0.3)
    standby = network[STANDBY]
    assert network[network.leader].raft.applied_index == standby.journal.last_index == index
    assert standby.raft.commit_index == index - 1
    resume(network, first)
    network.settle(0.3)
    assert standby.raft.commit_index == index


def test_a_standby_stays_before_a_voided_range_until_the_void_is_settled(network):
    leader, voters = network[network.leader].raft, [network.leader, *followers(network)]
    halt(network, *voters)
    failed = network.propose(leader.id, b"fails")
    network.propose(leader.id, b"skipped")
    network.settle(0.3)
    leader.voided_index, leader.void_index = failed, network.propose(leader.id, b"void")
    for name in voters:
        network[name].raft.applied_to(leader.void_index - 1)
    network.settle(0.3)
    assert network[STANDBY].raft.commit_index == failed - 1
    resume(network, *voters)
    network.settle(0.3)
    assert network[STANDBY].raft.commit_index == leader.void_index


def test_a_standby_learns_the_real_commit_index_for_its_recovery_point(network):
    seen = []
    network[STANDBY].raft.on_standby_append = lambda message: seen.append(message["acknowledged"][0])
    halt(network, *followers(network))
    index = network.propose(network.leader, b"acknowledged")
    network.settle(0.3)
    assert seen[-1] == index > network[STANDBY].raft.commit_index


@pytest.mark.sweep
@pytest.mark.parametrize("role", ["voter", "standby"])
def test_a_node_that_lacks_a_voided_entry_needs_a_snapshot_instead(network, role):
    leader = network[network.leader].raft
    absent = STANDBY if role == "standby" else followers(network)[0]
    network.isolate(absent)
    failed = network.propose(leader.id, b"fails")
    leader.voided_index, leader.void_index = failed, network.propose(leader.id, b"void")
    network.settle(0.1)
    network.heal()
    network.settle(0.3)
    assert network[absent].journal.last_index < failed
    assert leader.snapshot_candidates() == [absent]


def test_a_paused_standby_gets_heartbeats_but_takes_part_in_no_other_round(network):
    leader = network[network.leader].raft
    leader.pause_replication(STANDBY, paused=True)
    network.settle(0.3)
    for number in range(5):
        index = network.propose(leader.id, b"%d" % number)
    network.cycle(leader.id)
    assert len(appends_to(network, STANDBY)) <= 1 < len(appends_to(network, followers(network)[0]))
    network.settle(1.5)
    assert (network[STANDBY].raft.leader, network[STANDBY].journal.last_index) == (leader.id, index - 5)
    leader.pause_replication(STANDBY, paused=False)
    network.settle(0.3)
    assert network[STANDBY].raft.commit_index == index


def add_learner(network, uuid=None):
    """Add an empty node as a learner, and wait until that is committed."""
    leader = network[network.leader].raft
    network.add(LEARNER)
    network.change(leader.id, leader.configuration.with_member(LEARNER, membership.Member("new:1", False, uuid)))
    network.settle(0.3)
    return leader


def record(network, uuid):
    leader = network[network.leader].raft
    return network.change(leader.id, membership.record_folders(leader.configuration, {LEARNER: uuid}))


def test_a_learner_is_sent_nothing_until_the_record_of_its_folder_is_committed(network):
    voters = followers(network)
    leader = add_learner(network)
    for name in voters:
        network.isolate(name)
    index = record(network, "first")
    network.unlink(leader.id, LEARNER)
    network.link(leader.id, LEARNER)
    network.settle(0.2)
    assert (leader.is_leader, network[LEARNER].raft.leader) == (True, None)

    network.heal()
    network.settle(0.3)
    assert network[LEARNER].raft.commit_index >= index


def test_a_learner_whose_record_was_truncated_waits_for_that_of_the_next_leader(network):
    deposed = add_learner(network)
    network.isolate(deposed.id)
    record(network, "first")
    network.settle(1.5)
    network.heal()
    network.settle(0.3)
    assert (deposed.configuration.members[LEARNER].uuid, network[LEARNER].raft.leader) == (None, None)

    index = record(network, "first")
    network.settle(0.3)
    assert network[LEARNER].raft.commit_index == index


def test_the_record_of_a_learner_does_not_count_for_its_next_folder(network):
    leader = add_learner(network, "first")
    last = network[LEARNER].journal.last_index
    assert last == leader.journal.last_index

    network.change(leader.id, membership.add_member(leader.configuration, LEARNER, "new:1", LEARNER, network.names))
    network.settle(0.3)
    assert network[LEARNER].journal.last_index == last

    index = record(network, "second")
    network.settle(0.3)
    assert network[LEARNER].raft.commit_index == index


def test_a_standby_that_is_cut_off_forgets_the_leader_and_never_campaigns(network):
    standby = network[STANDBY].raft
    term = standby.term
    network.isolate(STANDBY)
    standby.leader = network.leader  # as if the connection were still open
    network.settle(1.5)
    assert (standby.leader, standby.role, standby.term) == (None, "follower", term)


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["raft", "state", "elections", "leader", "follower"])
def test_the_core_of_raft_knows_neither_standbys_nor_voids(name):
    source = Path(raft_package.__file__).with_name(f"{name}.py").read_text()
    assert re.findall(r".*(?:standby|\bvoid|_void).*", source, re.IGNORECASE) == []


def test_recent_folders_keep_former_members_but_not_those_of_a_cluster_before_a_recovery(network):
    raft = network[network.leader].raft
    raft.folder = membership.Folder("own")

    def configure(*uuids):
        members = {name: membership.Member("x:1", uuid=uuid) for name, uuid in zip(network.names, uuids, strict=False)}
        network.change(raft.id, membership.Configuration(raft.configuration.members | members))
        network.settle(0.3)

    configure("old", "old2", "old3")
    assert raft.recent_folders == ()
    configure("own", "b", "c")
    configure("own", "b", "d")
    assert set(raft.recent_folders) == {"own", "b", "c", "d"}
