"""A node has caught up once its lag was small, in entries and in bytes."""

from contextlib import closing

import pytest

from raftq.replication.catch_up import CatchUp, follower_lags
from tests.replication.explorer.scripted_cluster import append
from tests.replication.members.members_helpers import rig
from tests.replication.raft_harness import Network
from tests.replication.replicas import replicas
from tests.support.waiting import until

MIB = 1024 * 1024


@pytest.fixture
def network(tmp_path):
    with closing(Network(tmp_path)) as found:
        yield found


class Follower:
    """n1, with a leader that sends one entry at a time."""

    def __init__(self, network):
        self._network, self._raft = network, network["n1"].raft
        self._catch_up = CatchUp(self._raft)

    def is_done_after(self, *, lacks, size=1, term=1, gap=0):
        last = self._raft.journal.last_index
        previous = {"prev_index": last + gap, "prev_term": self._raft.journal.last_term}
        fields = {"type": "append", "term": 1, "round": 1, "compact": 0, "commit": last + 1 + lacks, **previous}
        self._raft.step("n2", {**fields, "term": term, "entries": [(1, bytes(size))]})
        self._network.cycle("n1")
        self._catch_up.update()
        return self._catch_up.is_done


def test_a_follower_that_lacks_few_but_large_entries_has_not_caught_up(network):
    follower = Follower(network)
    assert not any(follower.is_done_after(lacks=3, size=MIB) for _ in range(8))
    assert any(follower.is_done_after(lacks=lacks) for lacks in (2, 1, 0))


def test_a_busy_follower_that_is_never_level_catches_up_and_stays_so(network):
    follower = Follower(network)
    assert [follower.is_done_after(lacks=3) for _ in range(4)] == [False, False, False, True]
    assert all(follower.is_done_after(lacks=100_000) for _ in range(3))


def test_a_restarted_follower_that_needs_a_snapshot_has_not_caught_up(network):
    assert Follower(network).is_done_after(lacks=0)
    network.crash("n1")
    network.restart("n1")
    assert not Follower(network).is_done_after(lacks=5, gap=5)


def test_the_outdated_commit_index_of_a_new_leader_does_not_count(network):
    assert not Follower(network).is_done_after(lacks=0, term=2)


def test_the_leader_measures_the_size_of_what_a_follower_lacks(network):
    network.settle()
    leader = network[network.leader].raft
    late, current = leader.others
    network.isolate(late)
    for _ in range(3):
        network.propose(leader.id, bytes(MIB))
    network.settle(0.2)
    lags = follower_lags(leader)
    assert (lags[current], lags[late].entries, lags[late].missing_bytes // MIB) == ((0, 0), 3, 3)


@pytest.mark.sweep
async def test_all_nodes_catch_up_after_all_were_stopped(tmp_path):
    async with replicas(tmp_path) as cluster:
        await cluster.leader()
        for name in cluster.voters:
            await cluster.kill(name)
        assert not (await cluster.start("n1")).status().has_caught_up
        for name in ("n2", "n3"):
            await cluster.start(name)
        await cluster.elect("n1")
        await until(lambda: all(replica.status().has_caught_up for replica in cluster.running.values()))


async def test_a_follower_that_cannot_send_to_its_leader_has_not_caught_up(tmp_path):
    async with rig(tmp_path, "n1") as node:
        node.peers.say("n2", append(1, "", "1", commit=2) | {"wall": 0, "lease": 0})
        await until(lambda: node.replica.status().applied_index == 2)
        assert not node.replica.status().has_caught_up
        node.peers.connect(node.hello("n2", "u2", 0))
        await until(lambda: node.replica.status().has_caught_up)
