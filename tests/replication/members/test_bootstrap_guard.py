"""Nodes with empty folders start a new cluster only if no member that they reach already belongs to one."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
import structlog.testing

from raftq.replication.network.wire import Refusal
from raftq.replication.raft.journal import CONFIGURATION
from raftq.replication.raft.membership import Configuration, Member
from tests.replication.members.bootstrap_guard_helpers import LONG, campaigns, grants, hello
from tests.replication.members.members_helpers import Rig, rig
from tests.replication.replicas import drain, enqueue, replicas, steady
from tests.support.waiting import until

OTHERS = ("n2", "n3", "n4", "n5")
ANOTHER_FOLDER = Refusal("node n1 has another data folder than before", final=True, config_index=3)


@asynccontextmanager
async def empty_node(folder: Path, *connected: str, **settings: bool) -> AsyncIterator[Rig]:
    """Start n1 of five nodes with an empty folder. The nodes `connected` have empty folders, too."""
    async with rig(folder, "n1", **settings) as node:
        for name in connected:
            assert node.peers.connect(hello(node, name)) is None
        await node.taken_in()
        yield node


async def test_empty_nodes_that_all_reach_each_other_do_not_wait(tmp_path: Path) -> None:
    async with empty_node(tmp_path, *OTHERS) as node:
        assert await campaigns(node, 1)
        assert await grants(node, "vote")


async def test_empty_nodes_wait_for_an_absent_member_and_then_start_without_it(tmp_path: Path) -> None:
    """The absent member may have the data, and need longer to start."""
    async with empty_node(tmp_path, "n2", "n3", "n4") as node:
        assert not await campaigns(node, 1)
        assert not await grants(node, "prevote")
        assert not await grants(node, "vote")
        assert await campaigns(node, LONG)
        assert await grants(node, "vote")


async def test_empty_nodes_that_need_all_members_never_start_without_one(tmp_path: Path) -> None:
    async with empty_node(tmp_path, "n2", "n3", "n4", bootstrap_needs_all=True) as node:
        for seconds in (LONG, 86_400):
            assert not await campaigns(node, seconds)
            assert not await grants(node, "vote")
        assert await grants(node, "vote", last_index=2)  # the first start was interrupted after the election
        node.peers.connect(hello(node, "n5"))
        assert await campaigns(node, LONG)


async def test_a_refused_empty_node_waits_until_that_member_admits_it(tmp_path: Path) -> None:
    async with empty_node(tmp_path, "n2", "n3", "n4") as node:
        node.peers.refuse("n5", ANOTHER_FOLDER)
        assert not await campaigns(node, LONG)
        assert not await grants(node, "vote")
        node.peers.connect(hello(node, "n5"))  # the operator has emptied it, too
        assert await campaigns(node, 1)


async def test_a_node_of_another_cluster_does_not_prevent_the_first_election(tmp_path: Path) -> None:
    async with empty_node(tmp_path, "n2", "n3", "n4") as node:
        node.peers.refuse("n5", Refusal("it belongs to cluster 'test', this node to 'other'"))
        assert await campaigns(node, LONG)


async def test_empty_nodes_elect_only_a_member_that_has_data(tmp_path: Path) -> None:
    """That member admits them if it never met their folders, as after a restore on only one node."""
    async with empty_node(tmp_path, "n3", "n4", "n5") as node:
        node.peers.connect(hello(node, "n2", last_index=9))
        assert not await campaigns(node, LONG)
        assert not await grants(node, "vote")
        assert await grants(node, "vote", last_index=9)


@pytest.mark.sweep
async def test_a_member_with_data_that_keeps_dialing_prevents_the_first_election(tmp_path: Path) -> None:
    """Its refusals are not final while its configuration is uncommitted."""
    async with empty_node(tmp_path, "n2", "n3", "n4") as node:
        for _ in range(5):
            node.peers._admit(hello(node, "n5", last_index=9))
            assert not await campaigns(node, 2)
        assert await campaigns(node, LONG)


@pytest.mark.sweep
@pytest.mark.parametrize("order", [("n1", "n2", "n3"), ("n3", "n2", "n1")], ids=["data first", "data last"])
async def test_two_emptied_nodes_leave_the_cluster_to_the_one_with_the_data(
    tmp_path: Path, order: tuple[str, ...]
) -> None:
    passed = 0.0
    async with replicas(tmp_path, monotonic=lambda _name: steady() + passed, bootstrap_wait=60.0) as cluster:
        await (await cluster.leader()).propose(enqueue(b"kept"))
        holder = cluster.running["n1"]._raft
        await until(lambda: all(member.uuid for member in holder.memberships.base.members.values()))
        await cluster.stop("n1")
        for name in ("n2", "n3"):
            await cluster.kill(name)
            (tmp_path / name).rename(tmp_path / f"{name}-unmounted")
        with structlog.testing.capture_logs() as logs:
            for name in order:
                await cluster.start(name, **({} if name == "n1" else {"node_uuid": f"empty-{name}"}))
            await until(lambda: sum("n1 already belongs to cluster test" in line["event"] for line in logs) == 2)
        emptied = [cluster.running[name]._raft for name in ("n2", "n3")]
        for _ in range(3):
            passed += 100
            await until(lambda: all(raft.election_at > raft.clock() for raft in emptied))
        assert [(raft.term, raft._prevotes) for raft in emptied] == [(0, None), (0, None)]

        for name in ("n2", "n3"):
            await cluster.kill(name)
            shutil.rmtree(tmp_path / name)
            (tmp_path / f"{name}-unmounted").rename(tmp_path / name)
        await cluster.start("n2")
        assert await drain(await cluster.leader()) == [b"kept"]


async def test_a_removed_peer_that_knows_an_earlier_folder_does_not_stop_the_last_member(tmp_path: Path) -> None:
    alone = (1, CONFIGURATION + Configuration({"n1": Member("", uuid="u1")}).encode())
    async with rig(tmp_path, "n1", alone, alone) as node:
        node.peers.connect(msgspec.structs.replace(node.hello("n2", "u2", 2), folders={"n1": "earlier"}))
        assert not node.replica._closed
