"""The leadership moves away from a disk that stays much slower than the others, and does not flap."""

import random
from types import SimpleNamespace

import pytest

from raftq.replication.disk_latency import DiskLatency
from raftq.replication.stage_metrics import Histogram
from tests.replication.replicas import enqueue, replicas
from tests.support.waiting import until


class Cluster:
    """Three voters, of which `a` leads at first. `attempts` has the target of each transfer."""

    def __init__(self):
        self.now, self.leader, self.attempts, self.unfit, self.transfers_work = 0, "a", [], (), True
        self.active = ["a", "b", "c"]
        common = {"voters": "abc", "transferring": False, "majority": lambda: 2, "can_succeed": bool}
        self.rafts = {
            name: SimpleNamespace(id=name, active_nodes=self.active.copy, transfer=self.transfer, **common)
            for name in "abc"
        }
        self.nodes = {name: (DiskLatency(raft), Histogram()) for name, raft in self.rafts.items()}

    def transfer(self, target):
        self.attempts.append(target)
        if self.transfers_work:
            self.leader = target

    def run(self, seconds, *write_ms):
        """Return the voters that the leader finds slow afterwards. A duration of 0 means no write."""
        for _ in range(seconds):
            self.now += 1
            leader = self.nodes[self.leader][0]
            for (name, (node, writes)), ms in zip(self.nodes.items(), write_ms, strict=True):
                self.rafts[name].is_leader = node is leader
                if ms:
                    writes.observe(ms / 1000)
                node.update(self.now, writes)
                leader.on_report(name, {"write_us": node.own})
            leader.transfer_if_slow(self.now, self.unfit)
        return sorted(leader.slow_voters())


def test_the_fastest_voter_takes_over_and_reports_the_slow_one_until_it_recovers():
    cluster = Cluster()
    assert cluster.run(20, 1, 2, 1) == cluster.run(7, 100, 2, 1) == cluster.attempts == []
    assert (cluster.run(2, 100, 2, 1), cluster.attempts, cluster.nodes["a"][0].transfers) == (["a"], ["c"], 1)
    assert (cluster.run(3, 1, 2, 1), cluster.attempts) == ([], ["c"])


@pytest.mark.parametrize(
    ("write_ms", "slow"),
    [((300, 200, 100), []), ((10, 0.1, 0.1), []), ((100, 100, 1), ["a", "b"]), ((1, 100, 1), ["b"]), ((100, 0, 0), [])],
)
def test_the_leader_stays_unless_a_majority_is_known_to_be_much_faster(write_ms, slow):
    cluster = Cluster()
    assert (cluster.run(30, *write_ms), cluster.attempts) == (slow, [])


def test_disks_that_slow_down_and_recover_together_cause_no_transfer():
    cluster, dice = Cluster(), random.Random(1)
    for _ in range(20):
        cluster.run(dice.randint(10, 20), 1, 1, 1)
        cluster.run(2, 300, 1, 1)
        cluster.run(dice.randint(1, 20), 300, 300, 300)
        cluster.run(2, 300, 1, 1)
    assert cluster.attempts == []


def test_transfers_become_rare_if_leading_makes_every_disk_slow():
    cluster = Cluster()
    for _ in range(3600):
        cluster.run(1, *(100 if name == cluster.leader else 1 for name in "abc"))
    assert 2 <= len(cluster.attempts) <= 12


def test_a_failed_transfer_is_repeated_but_never_to_an_unfit_node_or_without_a_fast_majority():
    cluster = Cluster()
    cluster.transfers_work, cluster.unfit = False, ["c"]
    cluster.run(30, 100, 2, 1)
    cluster.active.remove("c")
    assert (cluster.run(30, 100, 2, 1), cluster.attempts) == (["a"], ["b", "b"])
    assert cluster.run(600, 0, 0, 0) == [], "old samples expire"


@pytest.mark.sweep
async def test_a_leader_whose_disk_is_slow_during_a_copy_keeps_leading(tmp_path, monkeypatch):
    async with replicas(tmp_path) as cluster:
        leader, attempts = await cluster.leader(), []
        await leader.propose(enqueue(b"1"))
        raft = leader._raft
        with monkeypatch.context() as patched:
            patched.setattr(leader.disk_latency, "slow_voters", lambda: {raft.id: (90, list(raft.others))})
            patched.setattr(leader._snapshots, "is_loaded_by", bool)
            patched.setattr(type(raft), "transfer", lambda _raft, target: attempts.append(target))
            leader._maintenance._check_health()
            assert attempts == []
            leader.disk_latency.transfer_if_slow(raft.clock() + 60, ())
            assert len(attempts) == 1


@pytest.mark.slow
async def test_replicas_exchange_their_latencies_and_the_slow_leader_hands_over(tmp_path, monkeypatch):
    monkeypatch.setattr(DiskLatency, "update", lambda *_: None)
    monkeypatch.setattr("raftq.replication.disk_latency._RETRY_SECONDS", 0.0)
    async with replicas(tmp_path) as cluster:
        slow = await cluster.leader()
        await slow.propose(enqueue(b"1"))
        for node in cluster.running.values():
            node.disk_latency.own = (90_000, 99_000) if node is slow else (900, 990)
        others = [node for node in cluster.running.values() if node is not slow]
        expected = "disk-slow", slow.config.node_id, 90
        await until(lambda: expected in [(p.kind, p.node, p.amount) for n in others for p in n.status().troubles])
