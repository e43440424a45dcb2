"""Snapshots between whole replicas: a follower that is new or lags too far gets one while the cluster works."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftq.replication.replica import ChangeUnderway
from raftq.storage import snapshot
from raftq.storage.snapshot import SnapshotError
from tests.replication.replicas import enqueue, free_addresses, replicas
from tests.replication.snapshots.helpers import SHORT, same, write_until_cut
from tests.support.waiting import until


@pytest.mark.sweep
async def test_a_follower_that_lags_too_far_gets_a_snapshot(tmp_path: Path) -> None:
    async with replicas(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        name = next(name for name in cluster.running if name != leader.config.node_id)
        await cluster.kill(name)
        written = await write_until_cut(leader)
        assert written > 30
        follower = await cluster.start(name)
        told: list[str] = []
        follower._on_notification = lambda _node, message: told.append(message["type"])
        await until(lambda: follower.status().first_index > 1)
        await same(cluster, ["n1", "n2", "n3"])
        assert "missed" in told, "leases that wait look again: the snapshot may have messages for them"
        assert follower.status().first_index > written // 2
        assert (follower.snapshots_installed, leader.snapshots_installed) == (1, 0)
        assert leader.snapshot_bytes_sent > 0 == follower.snapshot_bytes_sent
        await cluster.kill(name)  # it starts from the installed snapshot
        follower = await cluster.start(name)
        await same(cluster, ["n1", "n2", "n3"])


@pytest.mark.sweep
async def test_a_node_joins_by_a_snapshot_while_others_write(tmp_path: Path) -> None:
    async with replicas(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        await write_until_cut(leader)
        cluster.voters["n4"] = free_addresses(1)[0]
        joiner = await cluster.start("n4", join=True)
        while "n4" not in leader._raft.configuration.members:
            with suppress(ChangeUnderway):  # the leader still notes the uuids of the first members
                await leader.add("n4", cluster.voters["n4"])
            await asyncio.sleep(0.01)
        while "n4" not in leader._raft.voters:
            await leader.propose(enqueue(bytes(500)))
        await same(cluster, ["n1", "n2", "n3", "n4"])
        assert joiner.status().first_index > 1


@pytest.mark.sweep
async def test_a_follower_goes_on_after_a_snapshot_that_came_while_a_digest_was_due(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        await leader.propose(enqueue(b"1"))
        tables = follower._applier.checkpoints._writer
        commit, withheld = tables.submit, list[Any]()
        tables.submit = lambda *arguments: withheld.append(arguments)  # type: ignore[method-assign]
        digest = asyncio.create_task(leader.digest(within=0.1))
        await until(lambda: follower._applier.digests.due and bool(withheld))
        step = follower._raft.step
        follower._raft.step = lambda node, message: None if message["type"] == "append" else step(node, message)
        for number in range(20):
            await leader.propose(enqueue(b"%d" % number))
        await leader._checkpoint_now()
        snapshot.write(leader.environment, tmp_path / "snapshot", "test")
        head = snapshot.load(tmp_path / "snapshot", follower.environment.incoming)
        follower._snapshots._receiver._ready, follower._lineage._offered[head.index] = head, set()
        tables.submit = commit  # type: ignore[method-assign]
        for arguments in withheld:
            commit(*arguments)
        follower._schedule()
        await until(lambda: follower.snapshots_installed == 1)
        follower._raft.step = step
        index = (await leader.propose(enqueue(b"2"))).index
        await until(lambda: follower.status().applied_index >= index)
        await digest


@pytest.mark.slow
async def test_a_leader_keeps_the_log_after_a_snapshot_that_it_sends(tmp_path: Path) -> None:
    """Otherwise the snapshot would be useless on arrival."""
    async with replicas(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        name = next(name for name in cluster.running if name != leader.config.node_id)
        await cluster.kill(name)
        await write_until_cut(leader)
        leader._snapshots._sender._start_creating()
        await until(lambda: leader._snapshots._sender._snapshot is not None)
        pinned = leader._snapshots._sender.pinned_index
        assert pinned is not None
        for _ in range(100):
            await leader.propose(enqueue(bytes(2000)))
        assert leader.status().first_index <= pinned
        await cluster.start(name)
        await same(cluster, ["n1", "n2", "n3"])


@pytest.mark.sweep
async def test_a_backup_of_a_follower_equals_the_leaders_tables(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        for number in range(20):
            await leader.propose(enqueue(str(number).encode()))
        follower = next(replica for replica in cluster.running.values() if replica is not leader)
        index, head = 0, None
        while head is None or head.index != index:  # the leader can propose something by itself in between
            index, digests = await leader.digest()
            await until(lambda at=index: follower.status().applied_index >= at)
            folder = tmp_path / f"backup {index}"
            head = await follower.backup(folder)
        assert snapshot.check(folder) == head
        assert head.digest == digests[leader.config.node_id]


async def test_a_backup_ends_when_the_node_fails_or_closes_its_tables(tmp_path: Path) -> None:
    """No checkpoint comes any more, so the backup would wait forever."""
    async with replicas(tmp_path, size=1, checkpoint_pause=60.0) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        leader._applier.checkpoints.is_due = lambda *_arguments, **_named: False  # type: ignore[method-assign]
        waiting = asyncio.create_task(leader.backup(tmp_path / "backup"))
        await asyncio.sleep(0)
        leader.fail(OSError("broken"))
        async with asyncio.timeout(10):
            with pytest.raises(SnapshotError):
                await waiting
            with pytest.raises(SnapshotError):
                await leader.backup(tmp_path / "backup")
