"""The lag of a standby, its recovery point, and that a standby in trouble does not harm the cluster."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftq.replication.entries import Clocks
from raftq.replication.members.member_changes import LAG_ENTRIES_MAX
from raftq.replication.network import peers
from raftq.replication.network.wire import ReseedRequest
from raftq.replication.raft.progress import Flow
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import ChangeRefused
from raftq.replication.reseed.damaged_node import DamagedNode
from raftq.replication.standby import recovery_point
from tests.replication.halts.faulty_machine import Put
from tests.replication.replicas import wall_time
from tests.replication.standby.standby_cluster import cluster_with_standby, peer
from tests.support.waiting import until

LAG_BYTES = 32 * 1024


def stored_point_ms(node: RaftReplica[Any]) -> int:
    return recovery_point.stored_ms(node.environment.log.named, Clocks(0, 0)) or 0


async def write_until_compacted(leader: RaftReplica[Any], index: int) -> None:
    """Write until the log no longer has the entry `index`."""
    while leader.status().first_index <= index:
        await leader.propose(Put("jobs", "x" * 2000))


@pytest.mark.sweep
async def test_an_idle_standby_has_no_lag_and_its_recovery_point_advances_despite_its_clock(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1, wall=lambda name: wall_time() + 3600 * (name == "dr1")) as cluster:
        leader, standby = cluster.running["n1"], cluster.running["dr1"]
        last_index, now_ms = leader.status().last_index, leader.wall_ms()
        await until(lambda: stored_point_ms(standby) > now_ms and peer(standby, "dr1").lag_seconds == 0)
        assert stored_point_ms(standby) <= leader.wall_ms() <= wall_time() * 1000 + 1
        await cluster.kill("dr1")
        assert (peer(leader, "dr1").lag_seconds, leader.status().last_index) == (0, last_index)


@pytest.mark.sweep
async def test_a_new_leader_knows_the_lag_of_a_standby_that_is_down_after_compaction(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 2, flow=Flow(lag_bytes=LAG_BYTES), checkpoint_pause=0.02) as cluster:
        old, new = cluster.running["n1"], cluster.running["n2"]
        await cluster.kill("dr1")
        missed = await old.propose(Put("jobs", "missed"))
        just_before = (missed.wall_ms - 1, missed.wall_ms)
        await until(lambda: bool(peer(new, "dr1").lag_seconds) and peer(new, "dr1").recovery_point_ms in just_before)
        await write_until_compacted(old, missed.index)
        await until(lambda: new.status().first_index > missed.index)
        await old.transfer("n2")
        leader = await cluster.leader()
        before_ms, status = leader.wall_ms(), peer(leader, "dr1")
        assert status.recovery_point_ms in just_before
        assert (status.lag_seconds or 0) >= (before_ms - missed.wall_ms) / 1000 > 0
        standby = await cluster.start("dr1")
        await until(lambda: peer(leader, "dr1").lag_seconds == 0)
        assert standby.snapshots_installed == 1


@pytest.mark.sweep
async def test_a_standby_with_a_full_disk_gets_no_entries_and_does_not_stop_enqueues(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader, standby = cluster.running["n1"], cluster.running["dr1"]
        standby._disks._reserve_bytes = 1 << 60
        await until(lambda: peer(leader, "dr1").disk_low)
        missed = await leader.propose(Put("jobs", "second"))
        assert not leader._disks.almost_full
        assert not leader._raft.is_sent("dr1", missed.index)
        with pytest.raises(ChangeRefused, match="disk of dr1 is almost full"):
            await leader.promote(["dr1"])
        standby._disks._reserve_bytes = 0
        await cluster.agree_on("first", "second")


@pytest.mark.sweep
async def test_the_log_stays_bounded_while_a_standby_never_finishes_its_snapshot(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1, flow=Flow(lag_bytes=LAG_BYTES), checkpoint_pause=0.02) as cluster:
        leader = cluster.running["n1"]
        leader._snapshots._retention._measure_tables = lambda: LAG_BYTES
        await cluster.kill("dr1")
        await write_until_compacted(leader, leader.status().last_index + 1)
        standby = await cluster.start("dr1")
        standby._registry.cycle_handlers["snapshot_chunk"].clear()
        await until(lambda: leader.snapshot_bytes_sent > 0)
        pinned = leader._snapshots._sender.pinned_index
        assert pinned is not None
        await write_until_compacted(leader, pinned)
        assert (leader.status().last_index - pinned) * 2000 > 1.5 * LAG_BYTES, "the standby had its chance"
        assert leader._snapshots._retention._paused_until > 0


@pytest.mark.sweep
async def test_digests_and_verifications_do_not_wait_for_a_standby_that_hangs(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        _, digests = await leader.digest()
        assert digests["dr1"] == digests["n1"] is not None
        cluster.mute("dr1")
        result = await leader._verifier.run()
        assert (result.result, result.nodes) == ("passed", {"n1": "equal"})
        await cluster.kill("dr1")
        await until(lambda: "dr1" not in leader._raft.active_nodes())
        assert list((await leader.digest())[1]) == ["n1"]


@pytest.mark.sweep
async def test_a_standby_is_reseeded_as_a_standby_and_does_not_delay_the_reseed_of_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "REFUSED_SECONDS", 0.05)
    async with cluster_with_standby(tmp_path) as cluster:
        request = ReseedRequest("checksum", boot=1, spare_bytes=1 << 40)
        for name in ("dr1", "n3"):
            config, own = cluster.running[name].config, replace(request, uuid=f"uuid-{name}")
            await cluster.kill(name)
            await DamagedNode(config, {}, lambda own=own: own, lambda _reason: None).wait_for_approval()
        members = cluster.running["n1"]._raft.configuration.members
        assert (members["dr1"].standby, members["dr1"].void, members["n3"].is_learner) == (True, "uuid-dr1", True)


@pytest.mark.sweep
async def test_the_recovery_point_follows_a_clock_that_was_ahead_and_is_corrected(tmp_path: Path) -> None:
    ahead_seconds = 0
    async with cluster_with_standby(tmp_path, 1, wall=lambda _name: wall_time() + ahead_seconds) as cluster:
        standby = cluster.running["dr1"]
        ahead_seconds, future_ms = 3600, (wall_time() + 1800) * 1000
        await until(lambda: stored_point_ms(standby) > future_ms)
        ahead_seconds = 0
        await until(lambda: stored_point_ms(standby) < future_ms)


async def test_a_clock_that_was_ahead_does_not_hide_the_lag_of_a_standby_that_is_down(tmp_path: Path) -> None:
    ahead_seconds = 0
    async with cluster_with_standby(tmp_path, 1, wall=lambda _name: wall_time() + ahead_seconds) as cluster:
        leader = cluster.running["n1"]
        await cluster.kill("dr1")
        ahead_seconds = 3600
        leader._lags.report()
        ahead_seconds = 0
        missed = await leader.propose(Put("jobs", "missed"))
        assert peer(leader, "dr1").recovery_point_ms == missed.wall_ms - 1
        assert peer(leader, "dr1").lag_seconds


@pytest.mark.sweep
async def test_a_voter_that_lacks_only_a_few_entries_gets_its_snapshot_while_a_disk_is_low(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, flow=Flow(lag_bytes=LAG_BYTES), checkpoint_pause=0.02) as cluster:
        leader = cluster.running["n1"]
        await cluster.kill("n3")
        missed = await leader.propose(Put("jobs", "missed"))
        for _ in range(8):
            await leader.propose(Put("jobs", "x" * LAG_BYTES))
        await until(lambda: leader._raft.compactable > missed.index + 4)
        await leader.propose(Put("jobs", "starts a checkpoint"))
        await until(lambda: leader.status().first_index > missed.index)
        leader._snapshots._retention._low_disks = lambda: ["n2"]
        voter = await cluster.start("n3")
        await until(lambda: voter.snapshots_installed == 1)


@pytest.mark.sweep
async def test_a_voter_that_lags_does_not_retain_the_snapshot_of_a_standby(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, flow=Flow(lag_bytes=LAG_BYTES), checkpoint_pause=0.02) as cluster:
        leader = cluster.running["n1"]
        await cluster.kill("dr1")
        await write_until_compacted(leader, leader.status().last_index + 1)
        standby = await cluster.start("dr1")
        standby._registry.cycle_handlers["snapshot_chunk"].clear()
        await until(lambda: leader.snapshot_bytes_sent > 0)
        cluster.running["n3"]._raft._send_append_response = lambda *_, **__: None  # type: ignore[method-assign]
        leader._snapshots._reachable = lambda _node: True
        for _ in range(LAG_ENTRIES_MAX + 1):
            await leader.propose(Put("jobs", "x"))
        leader._snapshots._retention._low_disks = lambda: ["n2"]
        await until(lambda: leader._snapshots._sender.pinned_index is None)
