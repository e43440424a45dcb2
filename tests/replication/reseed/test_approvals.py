"""Real replicas decide on the requests of a damaged node and of a node with an empty folder."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftq.replication.network import peers
from raftq.replication.replica import EmptyFolderRefused
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.reseed import conditions
from raftq.replication.reseed.damaged_node import ReseedRefused
from raftq.storage.checksums import add_checksum
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import BAD, cluster_in
from tests.replication.replicas import Replicas, drain, enqueue, free_addresses, replicas
from tests.replication.reseed.helpers import DAMAGED, ask
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _ask_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "REFUSED_SECONDS", 0.05)


@asynccontextmanager
async def without_n3(folder: Path) -> AsyncIterator[tuple[Replicas, ReplicaConfig]]:
    """Yield a cluster with one message whose node n3 has stopped, and the settings of n3."""
    async with replicas(folder) as cluster:
        await (await cluster.leader()).propose(enqueue(b"kept"))
        config = cluster.running["n3"].config
        await cluster.kill("n3")
        yield cluster, config


async def start_empty(cluster: Replicas, **settings: Any) -> None:
    shutil.rmtree(cluster.folder / "n3")
    await cluster.start("n3", node_uuid="new", **settings)


def states(cluster: Replicas) -> list[str]:
    return [reseed.state for reseed in cluster.running["n1"].status().reseeds]


@pytest.mark.sweep
async def test_a_damaged_node_is_approved_once_its_folder_is_fenced_and_votes_again(tmp_path: Path) -> None:
    async with without_n3(tmp_path) as (cluster, config):
        # The node knows no address, and learns the leader's when that dials it.
        await ask(replace(config, members={}), [])
        member = cluster.running["n1"]._raft.memberships.base.members["n3"]
        assert (member.voter, member.uuid, member.void, states(cluster)) == (False, None, "uuid-n3", ["copying"])
        await ask(config, [])  # as after a crash before the marker was written
        await start_empty(cluster, join=True)
        await until(cluster.running["n3"].has_rejoined)
        assert states(cluster) == ["done"]
        assert await drain(cluster.running["n3"]) == [b"kept"]


@pytest.mark.sweep
async def test_a_damaged_node_waits_while_the_others_differ_until_an_operator_decides(tmp_path: Path) -> None:
    async with without_n3(tmp_path) as (cluster, config):
        environment, reasons = cluster.running["n2"].environment, []
        with environment.begin_write() as txn:
            txn.put(b"\xfeonly here", add_checksum(b"\xfeonly here", b"value"), db=environment.tables)
        asking = ask(config, reasons)
        await until(lambda: any("do not agree" in reason for reason in reasons))
        leader = cluster.running["n1"]
        [report] = leader.status().reseeds
        assert (report.state, report.cause, report.reason) == ("waiting", "checksum", reasons[-1])
        assert report.command == f"raftq cluster replace n3 n3 --peer-address {config.peer_address}"
        assert (leader._raft.voters, asking.done()) == (("n1", "n2", "n3"), False)
        await leader.add("n3", config.peer_address, replaces="n3")
        await asking


async def test_a_damaged_folder_that_is_not_the_members_changes_nothing(tmp_path: Path) -> None:
    async with without_n3(tmp_path) as (cluster, config):
        with pytest.raises(ReseedRefused, match="has another data folder"):
            await ask(config, [], uuid="another")
        assert (cluster.running["n1"]._raft.voters, states(cluster)) == (("n1", "n2", "n3"), [])


@pytest.mark.sweep
async def test_a_follower_that_has_missed_the_promotion_of_a_member_does_not_approve_its_reseed(tmp_path: Path) -> None:
    """The follower still has the configuration in which the member was added, and waited for its first folder."""
    async with replicas(tmp_path) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        [address] = free_addresses(1)
        await until(lambda: not leader._raft.awaits_first_responses)
        await leader.add("n4", address)
        await until(lambda: "n4" in follower._raft.memberships.base.members)
        hello = replace(follower._members.hello_of("n2"), node_id="n4", node_uuid="", peer_address=address)
        request = replace(DAMAGED, uuid="uuid-n4")
        await until(lambda: leader.reseeds.decide(hello, request).state == "approved")  # after a heartbeat round
        assert follower.reseeds.decide(hello, request).state == "not-leader"


@pytest.mark.sweep
async def test_an_empty_folder_is_taken_back_only_with_the_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conditions, "ABSENT_SECONDS", 0.0)
    async with without_n3(tmp_path) as (cluster, _):
        await start_empty(cluster, join=True)
        await until(lambda: states(cluster) == ["waiting"])
        assert "reseed_empty" in cluster.running["n1"].status().reseeds[0].reason
        await cluster.kill("n3")
        await start_empty(cluster, join=True, reseed_empty=True)
        await until(cluster.running["n3"].has_rejoined)
        assert await drain(cluster.running["n3"]) == [b"kept"]


@pytest.mark.sweep
async def test_an_empty_folder_that_started_without_join_can_still_join(tmp_path: Path) -> None:
    async with without_n3(tmp_path) as (cluster, config):
        await start_empty(cluster)
        cluster.running["n3"].fail_if_folder_is_empty()
        await until(lambda: "n3" in cluster.fatal)
        assert isinstance(cluster.fatal.pop("n3"), EmptyFolderRefused)
        await cluster.kill("n3")
        await cluster.start("n3", node_uuid="new", join=True)
        await cluster.running["n1"].add("n3", config.peer_address, replaces="n3")
        await until(cluster.running["n3"].has_rejoined)


@pytest.mark.sweep
async def test_a_new_folder_does_not_count_as_a_voter_while_it_replays_the_time_of_the_old_one(tmp_path: Path) -> None:
    async with without_n3(tmp_path) as (cluster, config):
        leader, seen = cluster.running["n1"], []
        await leader.add("n3", config.peer_address, replaces="n3")
        leader._raft.flow = replace(leader._raft.flow, window_appends=1, append_entries=1)
        await start_empty(cluster, join=True)
        learner = cluster.running["n3"]
        step = learner._raft.step

        def observed_step(*arguments: Any) -> None:
            step(*arguments)
            if (member := learner._raft.configuration.members.get("n3")) and member.voter and member.uuid != "new":
                seen.extend(peer.voter for peer in learner.status().peers if peer.id == "n3")

        learner._raft.step = observed_step
        await until(learner.has_rejoined)
        assert set(seen) == {False}


@pytest.mark.sweep
@pytest.mark.plants_defects
async def test_a_node_that_alone_fails_at_an_entry_gets_the_data_of_those_that_have_passed_it(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        cluster.plant("n3")
        await cluster.running["n1"].propose(Put("jobs", BAD))
        halted = cluster.running["n3"]
        await until(lambda: conditions.is_halted_alone(halted.status()))
        assert not conditions.is_halted_alone(cluster.running["n2"].status())
        assert halted.reported_applied_index("n1") > halted.status().applied_index
        await cluster.kill("n3")
        await ask(halted.config, [], cause="digest")
        cluster.fix("n3")  # the exception came from its data
        await start_empty(cluster, join=True)
        await until(cluster.running["n3"].has_rejoined)
        await cluster.agree_on("first", BAD)
