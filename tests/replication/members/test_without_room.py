"""A member without disk space neither harms the cluster nor claims to serve."""

import pytest
from structlog.testing import capture_logs

from raftq.replication.forwarding import follower_side
from raftq.replication.raft.progress import Flow
from raftq.replication.replica import NotLeader
from tests.replication.replicas import enqueue, free_addresses, replicas
from tests.replication.standby.standby_cluster import peer
from tests.support.waiting import until


@pytest.mark.sweep
async def test_a_learner_with_a_full_disk_stops_no_enqueue_and_replaces_no_node_until_it_has_room(tmp_path):
    async with replicas(tmp_path, members_pause=0.02) as cluster:
        leader = await cluster.leader()
        cluster.voters["n4"] = free_addresses(1)[0]
        learner = await cluster.start("n4", join=True)
        learner._disks._reserve_bytes = learner.environment.free_bytes() * 3 // 2  # low, but it still gets entries
        learner._maintenance.poll_disk()
        await until(lambda: not leader._raft.awaits_first_responses)
        await leader.add("n4", cluster.voters["n4"], replaces="n3")
        await until(lambda: peer(leader, "n4").disk_low and leader._raft.memberships.base.members["n4"].uuid)
        written = await leader.propose(enqueue(b"1"))
        await until(lambda: peer(leader, "n4").match_index >= written.index)
        assert not leader._applier.changes._append_next_step()
        assert leader._raft.voters == ("n1", "n2", "n3")
        learner._disks._reserve_bytes = 0
        await until(lambda: leader._raft.voters == ("n1", "n2", "n4"))


async def test_a_learner_with_a_full_disk_does_not_log_that_the_cluster_refuses_enqueues(tmp_path):
    async with replicas(tmp_path) as cluster:
        cluster.voters["n4"] = free_addresses(1)[0]
        learner = await cluster.start("n4", join=True)
        learner._disks._reserve_bytes = learner.environment.free_bytes() * 2
        learner._maintenance.poll_disk()
        with capture_logs() as logs:
            learner._health.check(0, learner._raft, 0)
        assert [line["event"].partition(":")[0] for line in logs] == ["this node cannot become a voter"]


@pytest.mark.sweep
async def test_a_follower_without_room_for_its_snapshot_is_not_ready_and_refuses_reads(tmp_path):
    async with replicas(tmp_path, flow=Flow(lag_bytes=20_000), checkpoint_pause=0.02) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n3"]
        await until(lambda: follower.status().has_caught_up)
        receiver, handler = follower._snapshots._receiver, follower._members._on_message
        receiver._has_room, follower._members._on_message = lambda _size: False, lambda _node, _message: None
        while leader.status().first_index <= follower.status().last_index + 1:
            await leader.propose(enqueue(bytes(5_000)))
        follower._members._on_message = handler
        await until(lambda: follower.refused_snapshot_bytes() and not follower.status().has_caught_up)
        with pytest.raises(NotLeader):
            await follower.read()
        del receiver._has_room
        receiver._paused_until = 0
        await until(lambda: follower.status().has_caught_up)
        assert (await follower.read()).index > 1


async def test_a_follower_that_applies_nothing_refuses_the_reads_that_wait(tmp_path, monkeypatch):
    monkeypatch.setattr(follower_side, "_STALLED_SECONDS", 0.0)
    async with replicas(tmp_path) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n3"]
        await until(follower.accepts_commands)
        follower._applier.apply = lambda _index: None
        await leader.propose(enqueue(b"1"))
        read = follower.read()
        await until(lambda: follower._applier.forwarder.tick() or read.done())
        assert isinstance(read.exception(), NotLeader)
