"""Nodes whose peer addresses change find each other, also after a restart of all."""

from pathlib import Path

import pytest

from raftq.replication.raft.membership import Configuration, Member, update_addresses
from tests.replication.replicas import Replicas, drain, enqueue, free_addresses, replicas
from tests.support.waiting import until


async def addresses_are_applied(cluster: Replicas) -> None:
    """Wait until each node has applied a configuration with all folders, and the addresses at which they listen."""

    def is_applied(base: Configuration) -> bool:
        return base.addresses() == cluster.voters and all(member.uuid for member in base.members.values())

    await until(lambda: all(is_applied(replica._raft.memberships.base) for replica in cluster.running.values()))


def test_only_the_folder_of_a_member_moves_it() -> None:
    now = Configuration({"n1": Member("h:1", uuid="u1"), "n2": Member("h:2", voter=False, void="u2")})
    after = update_addresses(now, uuids={"n1": "u1"}, addresses={"n1": "h:9"})
    assert after == now.with_member("n1", Member("h:9", uuid="u1"))
    assert update_addresses(now, uuids={"n1": "u1"}, addresses={"n1": "h:1"}) is None
    assert update_addresses(now, uuids={"n1": "u1"}, addresses={}) is None
    assert update_addresses(now, uuids={"n1": "guest", "n2": "u2"}, addresses={"n1": "h:9", "n2": "h:8"}) is None


@pytest.mark.sweep
async def test_nodes_that_moved_one_by_one_find_each_other_after_a_restart_of_all(tmp_path: Path) -> None:
    """Their setting `members` still has the first addresses."""
    async with replicas(tmp_path) as cluster:
        first = dict(cluster.voters)
        await (await cluster.leader()).propose(enqueue(b"kept"))
        for name in first:
            await cluster.stop(name)
            [cluster.voters[name]] = free_addresses(1)
            await cluster.start(name, members=first)
            await addresses_are_applied(cluster)
        for name in first:
            await cluster.kill(name)
        for name in first:
            await cluster.start(name, members=first)
        leader = await cluster.leader()
        assert {peer.id: peer.peer_address for peer in leader.status().peers} == cluster.voters
        assert await drain(leader) == [b"kept"]


@pytest.mark.sweep
async def test_nodes_that_all_moved_at_once_find_each_other_by_their_settings(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        await (await cluster.leader()).propose(enqueue(b"kept"))
        await addresses_are_applied(cluster)
        for name in cluster.voters:
            await cluster.stop(name)
        cluster.voters = dict(zip(cluster.voters, free_addresses(3), strict=True))
        for name in cluster.voters:
            await cluster.start(name)
        await addresses_are_applied(cluster)  # also that of the leader itself
        assert await drain(await cluster.leader()) == [b"kept"]


async def test_an_announced_address_that_no_peer_reaches_is_not_stored(tmp_path: Path) -> None:
    """As behind NAT, where a node knows only its inner address."""
    async with replicas(tmp_path) as cluster:
        await addresses_are_applied(cluster)
        await cluster.stop("n2")
        hidden = await cluster.start("n2", peer_address=free_addresses(1)[0])
        await until(lambda: hidden._raft.caught_up and all(map(hidden._peers.reachable, ("n1", "n3"))))
        for replica in cluster.running.values():
            assert replica._members.confirmed_address("n2") is None
        await addresses_are_applied(cluster)
