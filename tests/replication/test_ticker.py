"""A node wakes up when something is due, and otherwise once per heartbeat. The tests run in simulated time."""

import pytest
import structlog.testing

from raftq.chaos.simulation.run_results import Options
from raftq.chaos.simulation.simulation import Simulation
from raftq.queues.commands import VERSION_MAX, Enqueue, EnqueuePart
from raftq.replication.members.failure_detector import SILENT_SECONDS
from raftq.replication.raft.progress import Timing
from tests.queues.conftest import QUEUE, blob

HEARTBEAT = Timing().heartbeat
TICK = 0.01


class QuietCluster:
    """Three nodes with the product's timing, and without clients or faults."""

    def __init__(self, folder, heartbeat):
        self.simulation = Simulation(1, Options(nodes=3), folder, None)
        self.simulation._limits |= {"timing": Timing(heartbeat=heartbeat), "tick": TICK}
        self.nodes = [self.simulation.nodes[name] for name in ("n1", "n2", "n3")]
        for node in self.nodes:
            node.version = VERSION_MAX
            node.start()
        self.run(3)

    @property
    def now(self):
        return self.simulation.scheduler.now

    @property
    def leader(self):
        [leader] = [node for node in self.nodes if node.role == "leader"]
        return leader

    def run(self, seconds):
        self.simulation.scheduler.run(self.now + seconds)
        assert self.simulation.failure is None

    def run_until(self, condition):
        deadline = self.now + 10
        while not condition():
            assert self.now < deadline
            self.run(0.0005)

    def propose(self, node, command):
        node.loop.call_soon(lambda: node.replica.propose(command))


@pytest.fixture
def cluster(request, tmp_path):
    with structlog.testing.capture_logs():
        cluster = QuietCluster(tmp_path, getattr(request, "param", HEARTBEAT))
        yield cluster
        cluster.simulation.close()


def ticks(node):
    return sum(node.replica.stages.lag.counts)


@pytest.mark.sweep
def test_an_idle_node_ticks_once_per_heartbeat(cluster):
    before = [ticks(node) for node in cluster.nodes]
    first_round = cluster.leader.replica._raft.round

    cluster.run(100 * HEARTBEAT)

    for node, count in zip(cluster.nodes, before, strict=True):
        assert 90 <= ticks(node) - count <= 105
    assert cluster.leader.replica._raft.round - first_round >= 90


@pytest.mark.sweep
@pytest.mark.parametrize("delay_ms", range(200, 240, 7))
def test_an_idle_leader_ends_a_delay_on_time_between_two_heartbeats(cluster, delay_ms):
    leader = cluster.leader
    before = leader.last_index
    cluster.propose(leader, Enqueue(QUEUE, [EnqueuePart(0, delay_ms, blob(b"1"))]))
    cluster.run_until(lambda: leader.last_index == before + 1)
    enqueued_at = cluster.now

    cluster.run_until(lambda: leader.last_index == before + 2)

    assert cluster.now - enqueued_at == pytest.approx(delay_ms / 1000, abs=TICK / 2)


def test_a_follower_campaigns_at_its_election_deadline_and_not_at_the_next_tick(cluster):
    leader = cluster.leader
    leader.pause()
    cluster.run(2 * HEARTBEAT)
    followers = [node.replica._raft for node in cluster.nodes if node is not leader]
    first = min(followers, key=lambda raft: raft.election_at - raft.clock())
    deadline = first.election_at

    cluster.run_until(lambda: first.leader is None)

    assert 0 <= first.clock() - deadline < TICK / 2


def test_a_deadline_that_passes_during_a_log_write_causes_no_busy_loop(cluster):
    leader = cluster.leader
    leader.device.seconds_min = 0.3
    before = ticks(leader)
    cluster.propose(leader, Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"1"))]))

    cluster.run(0.25)

    assert leader.durable_index < leader.last_index
    assert 15 <= ticks(leader) - before <= 0.25 / TICK + 1


@pytest.mark.sweep
@pytest.mark.parametrize("offset_seconds", [0.0, 0.07, 0.14, 0.21])
def test_an_idle_leader_finds_a_silent_follower_within_a_quarter_of_a_second_after_the_limit(cluster, offset_seconds):
    failure_detector = cluster.leader.replica._members.failure_detector
    follower = next(node for node in cluster.nodes if node is not cluster.leader)
    cluster.run(offset_seconds)
    follower.pause()

    cluster.run(SILENT_SECONDS - 2 * HEARTBEAT)
    assert failure_detector.reachable(follower.id)

    cluster.run(2 * HEARTBEAT + 0.25)
    assert not failure_detector.reachable(follower.id)


@pytest.mark.sweep
def test_a_stall_inside_a_tick_counts_as_lag_of_the_event_loop(cluster, monkeypatch):
    leader = cluster.leader
    check_health = leader.replica._maintenance._check_health

    def block_once():
        monkeypatch.undo()
        check_health()
        leader.clock._monotonic += 0.2

    monkeypatch.setattr(leader.replica._maintenance, "_check_health", block_once)
    before = leader.replica.stages.lag.sum

    cluster.run(2)

    assert leader.replica.stages.lag.sum - before >= 0.2 - 2 * HEARTBEAT


@pytest.mark.sweep
@pytest.mark.parametrize("cluster", [0.005, HEARTBEAT], indirect=True)
def test_a_leader_whose_disk_hangs_steps_down_with_any_heartbeat(cluster):
    leader = cluster.leader
    leader.device.seconds_min = 60
    cluster.propose(leader, Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"1"))]))

    cluster.run(leader.replica.config.slow_commit + 0.1)

    assert leader.replica._applier.leading_term is None
