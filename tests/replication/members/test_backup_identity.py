"""Real replicas whose folders were restored from the same backup, or from different ones."""

import shutil
from contextlib import asynccontextmanager, closing, suppress

import pytest

from raftq.node.offline import restore
from raftq.replication.members import backup_identity
from raftq.replication.network.wire import OTHER_BACKUP
from raftq.replication.raft import metadata_keys
from raftq.replication.replica import ChangeUnderway
from raftq.storage.environment import Environment
from tests.replication.replicas import Replicas, drain, enqueue, free_addresses, replicas
from tests.replication.snapshots.helpers import same
from tests.support.waiting import until


class Restored(Replicas):
    async def restore(self, name, backup, *, has_identity=True):
        folder = self.folder / name
        restore.restore_node(
            self.folder / backup, folder, cluster_id="c2", node_id=name, members=self.voters, wall_ms=0
        )
        if not has_identity:
            with closing(Environment(folder)) as environment:
                environment.append({metadata_keys.BACKUP: b""})
        return await self.start(name, node_uuid=f"{name}-{backup}")

    async def start(self, name, **changed):
        return await super().start(name, cluster_id="c2", **changed)

    async def elect_with(self, name, voter):
        one, other = self.running[name], self.running[voter]
        await until(lambda: one._peers.reachable(voter) and other._peers.reachable(name))
        one._raft._start_prevote()
        one._schedule()
        return await self.leader()

    def identity(self, name):
        return backup_identity.stored_in(self.running[name].environment.log.named)

    async def refusal(self, name, peer):
        failures = self.running[name]._peers.handshake_failures
        await until(lambda: OTHER_BACKUP in failures().get(peer, ""))
        return failures()[peer]


@asynccontextmanager
async def with_backups(folder):
    """Yield a cluster without running nodes. Its folder has the backups `early` and `late` of another cluster."""
    async with replicas(folder / "old", size=1) as old:
        leader = await old.leader()
        for name in ("early", "late"):
            await leader.propose(enqueue(name.encode()))
            await leader.backup(folder / name)
    cluster = Restored(folder, members_pause=0.02)
    try:
        yield cluster
        assert not cluster.fatal
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


@pytest.mark.sweep
async def test_a_node_from_another_backup_is_refused_until_it_is_restored_again(tmp_path):
    async with with_backups(tmp_path) as cluster:
        for name, backup in (("n1", "early"), ("n2", "early"), ("n3", "late")):
            await cluster.restore(name, backup)
        leader = await cluster.elect_with("n1", "n2")
        await leader.propose(enqueue(b"new"))
        for peer in ("n1", "n2"):
            reason = await cluster.refusal("n3", peer)
            assert all(part in reason for part in (cluster.identity(peer), cluster.identity("n3"), "raftq restore"))
        assert leader._raft.match_index("n3") == 0
        await cluster.kill("n3")
        shutil.rmtree(tmp_path / "n3")
        await cluster.restore("n3", "early")
        await same(cluster, ["n1", "n2", "n3"])
        assert await drain(leader) == [b"early", b"new"]


async def test_a_node_without_an_identity_is_admitted_and_then_refuses_what_its_leader_refuses(tmp_path):
    async with with_backups(tmp_path) as cluster:
        odd = await cluster.restore("n3", "early")
        odd._raft._start_prevote = lambda: None
        await cluster.restore("n1", "late")
        between = await cluster.restore("n2", "late", has_identity=False)
        between._raft._start_prevote = lambda: None
        await until(lambda: between._peers.reachable("n3"))
        leader = await cluster.elect_with("n1", "n2")
        await leader.propose(enqueue(b"new"))
        assert cluster.identity("n2") == cluster.identity("n1") != ""
        await cluster.refusal("n2", "n3")


@pytest.mark.sweep
@pytest.mark.parametrize(("name", "replaces"), [("n4", None), ("n3", "n3")])
async def test_a_new_folder_adopts_the_identity_of_the_cluster(tmp_path, name, replaces):
    async with with_backups(tmp_path) as cluster:
        for voter in cluster.voters:
            await cluster.restore(voter, "early")
        await cluster.elect("n1")
        leader = await cluster.leader()
        if replaces:
            await cluster.kill(name)
            shutil.rmtree(tmp_path / name)
        address = cluster.voters.setdefault(name, free_addresses(1)[0])
        index = None
        while index is None:
            with suppress(ChangeUnderway):
                index = await leader.add(name, address, replaces=replaces)
        await until((await cluster.start(name, join=True)).has_rejoined)
        await cluster.kill(name)
        await cluster.start(name, join=True)
        assert cluster.identity(name) == cluster.identity("n1") != ""
