"""The leader keeps the log for an absent member in proportion to the data, within limits of size, time and disk."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from raftq.replication import absent_members
from raftq.replication.absent_members import BYTES_MAX, SECONDS_MAX, AbsentMembers
from raftq.replication.raft.progress import Flow
from tests.replication.replicas import enqueue, replicas, until
from tests.replication.snapshots.test_snapshots import same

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
