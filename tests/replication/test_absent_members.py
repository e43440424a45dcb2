"""The leader keeps the log for an absent member in proportion to the data, within limits of size, time and disk."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from raftq.replication import absent_members
from raftq.replication.absent_members import BYTES_MAX, SECONDS_MAX, AbsentMembers
from raftq.replication.raft.progress import Flow
from raftq.replication.snapshots.snapshot_receiver import SnapshotReceiver
from tests.replication.replicas import enqueue, replicas
from tests.replication.snapshots.helpers import same
from tests.support.waiting import until

MIB, GIB = 1 << 20, 1 << 30


class Leader:
    """Each entry of its log has 1 MiB, and n3 has none after the 10th."""

    def __init__(self, tables_bytes: int, last: int) -> None:
        self.term, self.is_leader, self.now, self.flow = 1, True, 0.0, Flow()
        self.others, self.standbys, self.last, self.first_index = ["n2", "n3"], set[str](), last, 5
        self.journal, self.absent_match = self, 10
        self.disks = SimpleNamespace(near_reserve={}, almost_full={})
        self.pinned = AbsentMembers(self, self.disks, lambda: tables_bytes).pinned_indexes

    @property
    def log_bytes(self) -> int:
        return self.bytes_after(self.first_index)

    def bytes_after(self, index: int) -> int:
        return (self.last - index) * MIB

    def clock(self) -> float:
        return self.now

    def match_index(self, node: str) -> int:
        return self.absent_match if node == "n3" else self.last

    def snapshot_candidates(self) -> list[str]:
        return []


@pytest.mark.parametrize(
    ("tables_bytes", "missing_bytes", "is_kept"),
    [
        (GIB, 500 * MIB, True),
        (GIB, 520 * MIB, False),
        (200 * MIB, 90 * MIB, False),
        (100 * GIB, BYTES_MAX + MIB, False),
    ],
)
def test_the_log_is_kept_up_to_half_of_large_tables(tables_bytes: int, missing_bytes: int, is_kept: bool) -> None:
    assert Leader(tables_bytes, 10 + missing_bytes // MIB).pinned() == [10] * is_kept


def test_the_log_gives_way_near_the_disk_reserve_and_is_not_kept_for_a_standby() -> None:
    near, standby = Leader(GIB, 200), Leader(GIB, 200)
    near.disks.near_reserve["n2"] = 1
    standby.standbys.add("n3")
    assert near.pinned() == standby.pinned() == []


def test_a_new_leader_keeps_the_whole_log_for_a_limited_time_and_only_once() -> None:
    leader = Leader(GIB, 200)
    leader.absent_match = 0
    assert leader.pinned() == [5]
    leader.now = SECONDS_MAX
    assert leader.pinned() == []
    leader.first_index = 190
    assert leader.pinned() == []
    leader.last = 400
    assert leader.pinned() == []


@pytest.mark.sweep
async def test_a_member_catches_up_from_the_log_after_a_change_of_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(absent_members, "TABLES_BYTES_MIN", 0)
    async with replicas(tmp_path, flow=Flow(lag_bytes=64 * 1024), checkpoint_pause=0.01) as cluster:
        old = await cluster.leader()
        for _ in range(40):
            await old.propose(enqueue(bytes(50_000)))
        await same(cluster, ["n1", "n2", "n3"])
        await until(
            lambda: all(each._raft.compactable >= old.status().commit_index - 1 for each in cluster.running.values())
        )
        await cluster.kill(name := old.config.node_id)
        leader = await cluster.leader()
        for _ in range(10):
            index = (await leader.propose(enqueue(bytes(30_000)))).index
            await until(lambda index=index: leader._applier.checkpoints.index >= index)
        await until(lambda: leader._raft.pinned)
        returned = await cluster.start(name)
        await same(cluster, ["n1", "n2", "n3"])
        assert returned.snapshots_installed == 0


def test_the_log_is_kept_only_once_for_a_member_whose_copy_never_ends() -> None:
    leader = Leader(GIB, 200)
    leader.first_index, leader.snapshot_candidates = 50, lambda: ["n3"]
    assert leader.pinned() == [50]
    leader.now = SECONDS_MAX
    for leader.first_index, leader.last in ((50, 200), (190, 200), (190, 400)):
        assert leader.pinned() == []


@pytest.mark.slow
async def test_a_copy_is_not_repeated_if_the_leader_changes_while_the_member_loads_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_loading, ready = True, SnapshotReceiver.ready
    monkeypatch.setattr(SnapshotReceiver, "ready", lambda self: None if is_loading else ready(self))
    async with replicas(tmp_path, flow=Flow(lag_bytes=64 * 1024), checkpoint_pause=0.01) as cluster:
        leader = await cluster.leader()

        async def write(count: int, size: int) -> None:
            for _ in range(count):
                index = (await leader.propose(enqueue(bytes(size)))).index
                await until(lambda index=index: leader._applier.checkpoints.index >= index)

        await same(cluster, ["n1", "n2", "n3"])
        name, successor = (node for node in cluster.running if node != leader.config.node_id)
        await cluster.kill(name)
        await write(10, 400_000)
        monkeypatch.setattr(absent_members, "TABLES_BYTES_MIN", 0)
        returned = await cluster.start(name)
        await until(lambda: returned._snapshots._receiver._ready)
        await write(5, 70_000)
        await leader.transfer(successor)
        leader = await cluster.leader()
        await write(5, 70_000)
        is_loading = False
        await same(cluster, ["n1", "n2", "n3"])
        assert returned.snapshots_installed == 1
