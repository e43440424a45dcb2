"""A voter whose digest, snapshot or backup finds a wrong checksum keeps voting until it can be re-seeded."""

import shutil

import pytest

from raftq.replication.network import peers
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.snapshot import SnapshotError
from tests.replication.replicas import enqueue, replicas
from tests.replication.reseed.helpers import ask
from tests.replication.verification.helpers import enqueue_everywhere, restart_changed, with_wrong_checksum
from tests.support.waiting import until


def corrupt(node):
    return sorted(node.status().verification.corrupt)


@pytest.mark.sweep
async def test_a_repair_does_not_stop_a_second_voter_and_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(peers, "REFUSED_SECONDS", 0.05)
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n2", with_wrong_checksum)
        config, second, reasons = cluster.running["n3"].config, cluster.running["n2"], []
        await cluster.kill("n3")
        asking = ask(config, reasons)
        await until(lambda: "the data of n2 is damaged too" in reasons)
        await leader.propose(enqueue(b"still served"))
        assert (corrupt(leader), list(leader.status().verification.damaged), cluster.fatal) == (["n2"], ["n3"], {})
        with pytest.raises(SnapshotError, match="damaged"):
            await second.backup(tmp_path / "backup")

        await leader.add("n3", config.peer_address, replaces="n3")
        await asking
        shutil.rmtree(tmp_path / "n3")
        await until((await cluster.start("n3", node_uuid="new", join=True)).has_rejoined)
        await leader.verify()
        await until(lambda: isinstance(cluster.fatal.get("n2"), EnvironmentDamaged))


async def test_of_two_voters_that_find_corruption_in_one_digest_neither_stops(tmp_path):
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        for name in ("n2", "n3"):
            await restart_changed(cluster, name, with_wrong_checksum)
        await leader.verify()
        await until(lambda: all(corrupt(node) == ["n2", "n3"] for node in cluster.running.values()))
        await until(lambda: (last := leader.status().verification.last) is not None and last.result == "failed")
        for node in cluster.running.values():
            node._verifier.tick()
        await leader.propose(enqueue(b"still served"))
        assert not cluster.fatal


@pytest.mark.sweep
async def test_a_leader_whose_snapshot_finds_corruption_hands_over_to_an_intact_voter(tmp_path):
    async with replicas(tmp_path, verify_interval=0) as cluster:
        first = await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n2", with_wrong_checksum)
        await first.transfer("n2")
        leader = await cluster.leader()
        await cluster.kill("n3")
        await until(lambda: not leader._raft.awaits_first_responses)
        await leader.add("n3", cluster.voters["n3"], replaces="n3")
        leader._raft.voided_index = leader._raft.void_index = 2  # so the empty folder needs a snapshot
        shutil.rmtree(tmp_path / "n3")
        learner = await cluster.start("n3", node_uuid="new", join=True)
        await until(learner.has_rejoined)
        assert (first.status().role, leader.snapshot_bytes_sent) == ("leader", 0)


@pytest.mark.sweep
async def test_a_backup_that_finds_corruption_stops_the_node_only_after_the_others_are_verified(tmp_path):
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n3", with_wrong_checksum)
        with pytest.raises(SnapshotError, match="damaged"):
            await cluster.running["n3"].backup(tmp_path / "backup")
        assert not cluster.fatal
        await until(lambda: isinstance(cluster.fatal.get("n3"), EnvironmentDamaged))
        await until(lambda: leader.status().verification.last is not None)
        assert leader.status().verification.last.nodes == {"n1": "equal", "n2": "equal", "n3": "damaged"}


@pytest.mark.slow  # waits for several health checks
async def test_a_corrupt_voter_keeps_its_vote_until_it_has_room_for_a_reseed(tmp_path):
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n3", with_wrong_checksum)
        node = cluster.running["n3"]
        node.keep_vote_while(lambda: "no room")
        await leader.verify()
        await until(lambda: leader.status().reseed_obstacles == {"n3": "no room"})
        await until(lambda: (last := node.status().verification.last) is not None and last.nodes["n2"] == "equal")
        node._verifier.tick()
        assert not cluster.fatal
        node.keep_vote_while(str)
        await until(lambda: isinstance(cluster.fatal.get("n3"), EnvironmentDamaged))
