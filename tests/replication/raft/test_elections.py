"""The backoff of elections, with disks whose syncs take longer than the election timeout."""

from contextlib import closing

import pytest

from raftq.replication.raft.progress import Timing
from tests.replication.raft_harness import Network


@pytest.fixture
def network(tmp_path):
    with closing(Network(tmp_path)) as network:
        network.settle(1)
        yield network


def seconds_to_elect(network, sync_seconds):
    """Run the nodes in `sync_seconds` until one of them leads. A node is not stepped while it writes."""
    began, writes = network.now, {}
    while not any(network[name].raft.is_leader for name in sync_seconds) and network.now < began + 40:
        network.now += 0.005
        for name, seconds in sync_seconds.items():
            raft = network[name].raft
            if name in writes:
                if network.now < writes[name][0]:
                    continue
                _, ready = writes.pop(name)
                network[name].write(ready.record)
                network.post(ready.after_sync, name)
            for item in [item for item in network.wire if item[1] == name]:
                network.wire.remove(item)
                raft.step(item[0], item[2])
            raft.tick()
            ready = raft.ready()
            network.post(ready.messages, name)
            if ready.record is not None:
                writes[name] = (network.now + seconds, ready)
    return network.now - began


def followers(network):
    return [name for name in network.names if name != network.leader]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("candidate_sync", "voter_sync", "limit"), [(0, 0, 0.1), (0.5, 0.5, 1.2), (1.9, 1.9, 4), (0, 1.9, 10)]
)
def test_slow_disks_elect_a_leader(network, candidate_sync, voter_sync, limit):
    candidate, voter = followers(network)
    network[voter].raft.may_lead = False
    network.crash(network.leader)
    assert seconds_to_elect(network, {candidate: candidate_sync, voter: voter_sync}) < limit


@pytest.mark.sweep
@pytest.mark.parametrize(("size", "seed"), [(size, seed) for size in (3, 5) for seed in range(3)])
def test_competing_candidates_with_slow_disks_elect_a_leader(tmp_path, size, seed):
    with closing(Network(tmp_path, size, seed)) as network:
        assert seconds_to_elect(network, dict.fromkeys(network.names, 0.5)) < 5


def fail_elections(network, name, count, sync_seconds=0):
    """Return how long the node would wait for the result of each election."""
    waits = []
    for _ in range(count):
        network[name].raft._campaign(transfer=False)
        network.now += sync_seconds
        network[name].commit()
        waits.append(election_in(network[name].raft))
    return waits


def election_in(raft):
    return raft.due_at - raft.clock()


def test_the_backoff_has_a_limit(network):
    name, _ = followers(network)
    network[name].raft.rand = lambda: 0
    assert fail_elections(network, name, 6) == pytest.approx([0.3, 0.6, 1.2, 2.4, 2.4, 2.4])
    assert fail_elections(network, name, 1, sync_seconds=600) == pytest.approx([2.4])


def test_the_backoff_ends_at_the_first_contact_with_a_leader(network):
    name, leader = followers(network)
    raft = network[name].raft
    fail_elections(network, name, 5)
    heartbeat = network[leader].raft._append_message(raft.journal.last_index + 1, 0)
    raft.step(leader, heartbeat | {"term": raft.term})
    assert election_in(raft) <= Timing().election_max
    assert fail_elections(network, name, 1)[0] <= Timing().election_max


def test_a_node_that_is_cut_off_keeps_asking_at_the_normal_pace(network):
    name, _ = followers(network)
    network.isolate(name)
    network.tick(fail_elections(network, name, 5)[-1] + 0.01, [name])
    assert 0 < election_in(network[name].raft) <= Timing().election_max
