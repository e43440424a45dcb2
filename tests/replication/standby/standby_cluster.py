"""A cluster of whole replicas with standbys, for the tests in this folder."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import NotLeader, PeerStatus
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import Cluster
from tests.replication.replicas import free_addresses
from tests.support.waiting import until


class StandbyCluster(Cluster):
    async def start(self, name: str, **changed: Any) -> RaftReplica[Any]:
        return await super().start(name, join=name.startswith("dr"), **changed)

    async def add_standby(self, name: str, **changed: Any) -> RaftReplica[Any]:
        """Add and start a standby, and wait until it has caught up. Its name must begin with "dr"."""
        self.voters[name] = free_addresses(1)[0]
        leader = await self.leader()
        await until(lambda: not leader._raft.awaits_first_responses)
        await leader.add_standby(name, self.voters[name])
        standby = await self.start(name, **changed)
        await until(standby.has_rejoined)
        await self.caught_up(name)
        return standby

    async def caught_up(self, name: str) -> None:
        leader = await self.leader()
        await until(lambda: peer(leader, name).applied_index == leader.status().last_index)

    async def demote(self, *names: str) -> None:
        try:
            await (await self.leader()).demote(names)
        except NotLeader:
            await (await self.leader()).demote(names)

    def mute(self, name: str, *, muted: bool = True) -> None:
        """Let the node drop all messages, while its connections stay open."""
        node = self.running[name]
        node._members._on_message = (lambda _node, _message: None) if muted else node._on_message


def peer(node: RaftReplica[Any], name: str) -> PeerStatus:
    return next(member for member in node.status().peers if member.id == name)


@asynccontextmanager
async def cluster_with_standby(folder: Path, size: int = 3, **settings: Any) -> AsyncIterator[StandbyCluster]:
    """Yield a cluster that n1 leads, with the standby dr1. All nodes have applied the value "first"."""
    cluster = StandbyCluster(folder, size, members_pause=0.02, **settings)
    try:
        for name in cluster.voters:
            await cluster.start(name)
        await cluster.elect("n1")
        await (await cluster.leader()).propose(Put("other", "first"))
        await cluster.add_standby("dr1")
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)
