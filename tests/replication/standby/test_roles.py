"""Adding, replacing, promoting and demoting standbys, on whole replicas."""

import asyncio
import shutil
from pathlib import Path

import pytest

from raftq.queues import versions
from raftq.replication.replica import ChangeRefused, NotLeader
from tests.replication.halts.faulty_machine import Put
from tests.replication.replicas import wall_time
from tests.replication.standby.standby_cluster import cluster_with_standby, peer
from tests.support.waiting import until


@pytest.mark.sweep
async def test_a_standby_gets_the_log_but_is_neither_promoted_nor_part_of_the_quorum(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 2) as cluster:
        leader, standby = cluster.running["n1"], cluster.running["dr1"]
        await leader.propose(Put("jobs", "second"))
        await cluster.agree_on("first", "second")
        assert not leader._applier.changes._append_next_step()
        assert (peer(leader, "dr1").role, peer(standby, "dr1").voter, standby.is_standby) == ("standby", False, True)
        with pytest.raises(ChangeRefused, match="does not vote"):
            await leader.transfer("dr1")
        await cluster.kill("n2")
        unconfirmed = leader.propose(Put("jobs", "third"))
        await until(lambda: standby.status().last_index > leader.status().commit_index)
        await cluster.kill("n1")
        assert isinstance(unconfirmed.exception(), Exception)
        standby._raft._start_prevote()
        assert (standby._raft._prevotes, standby.status().leader, standby.stale()) == (None, None, ["first", "second"])


async def test_a_standby_is_not_promoted_before_it_has_the_configuration_that_lets_it_vote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        raft = leader._raft
        await until(lambda: raft.configuration.members["dr1"].uuid and raft.memberships.index <= raft.applied_index)
        monkeypatch.setattr(leader._lags, "keeps_up", lambda _node: True)
        monkeypatch.setattr(raft, "match_index", lambda _node: raft.memberships.index - 1)
        monkeypatch.setattr("raftq.replication.standby.role_changes._WAIT_SECONDS", 0)
        with pytest.raises(ChangeRefused, match="lacks the last change"):
            await leader.promote(["dr1"])


async def test_an_older_release_is_not_admitted_to_a_cluster_with_standbys(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        await cluster.kill("dr1")
        refusals = []
        older = await cluster.start("dr1", machine_version=versions.VERSION_MAX - 1)
        older._members.on_refusal = refusals.append
        await until(lambda: bool(refusals))
        assert "upgrade it" in refusals[0].reason
        assert not refusals[0].final


@pytest.mark.sweep
async def test_a_new_machine_version_waits_for_a_standby_and_the_status_names_it(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        version = cluster.settings["machine_version"]
        await cluster.kill("n1")
        leader = await cluster.start("n1", machine_version=version + 1)
        await cluster.caught_up("dr1")
        assert (leader._applier.machine.version, leader.status().upgrade_waits_for) == (version, ["dr1"])
        await cluster.kill("dr1")
        await cluster.start("dr1", machine_version=version + 1)
        await until(lambda: leader._applier.machine.version == version + 1)
        assert leader.status().upgrade_waits_for == []


async def test_adding_a_member_in_another_role_names_the_command_that_changes_the_role(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        with pytest.raises(ChangeRefused, match="raftq cluster promote dr1"):
            await leader.add("dr1", cluster.voters["dr1"])
        with pytest.raises(ChangeRefused, match="raftq cluster demote n1"):
            await leader.add_standby("n1", cluster.voters["n1"])


@pytest.mark.sweep
async def test_a_replaced_standby_stays_a_standby(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        await cluster.kill("dr1")
        shutil.rmtree(tmp_path / "dr1")
        await leader.add("dr1", cluster.voters["dr1"], replaces="dr1")
        assert (peer(leader, "dr1").match_index, peer(leader, "dr1").lag_seconds) == (0, None)
        await until((await cluster.start("dr1", node_uuid="new")).has_rejoined)
        await cluster.agree_on("first")
        await cluster.kill("dr1")
        cluster.voters["dr2"] = cluster.voters.pop("dr1")
        await leader.add("dr2", cluster.voters["dr2"], replaces="dr1")
        await cluster.start("dr2")
        await until(
            lambda: [(node.id, node.role) for node in leader.status().peers] == [("dr2", "standby"), ("n1", "leader")]
        )


@pytest.mark.sweep
async def test_a_move_to_another_site_and_back_loses_nothing_and_fails_no_command(tmp_path: Path) -> None:
    # Without checkpoints, the tiny segments are not compacted. If the leader has just dropped entries that a standby
    # has not applied yet, it does not know their age, and asks the operator to try again.
    async with cluster_with_standby(tmp_path, checkpoint_pause=3600) as cluster:
        await cluster.add_standby("dr2")
        written, is_moving = ["first"], True

        async def write() -> None:
            while is_moving:
                try:  # any other error fails the test
                    written.append((await (await cluster.leader()).propose(Put("jobs", str(len(written))))).reply)
                except NotLeader:
                    continue

        writer = asyncio.create_task(write())
        try:
            for new, old in ((("dr1", "dr2"), ("n1", "n2", "n3")), (("n1", "n2", "n3"), ("dr1", "dr2"))):
                for name in new:
                    await until(lambda name=name: any(node._lags.keeps_up(name) for node in cluster.running.values()))
                await until(cluster.running[new[0]].accepts_commands)
                await cluster.running[new[0]].promote(new)
                await cluster.demote(*old)
                leader = await cluster.leader()
                assert (leader._raft.voters, leader._raft.standbys) == (new, old)
                assert await leader.promote(new) == await leader.demote(old) == leader._raft.memberships.index
        finally:
            is_moving = False
            await writer
        await cluster.agree_on(*written)


@pytest.mark.sweep
async def test_a_role_change_is_refused_as_a_whole(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path) as cluster:
        leader = cluster.running["n1"]
        before = leader._raft.configuration
        with pytest.raises(ChangeRefused, match="no voter would remain"):
            await leader.demote(["n1", "n2", "n3"])
        with pytest.raises(ChangeRefused, match="n9 is not a member"):
            await leader.promote(["dr1", "n9"])
        cluster.running["dr1"]._applier.apply = lambda _committed: None  # type: ignore[method-assign]
        await leader.propose(Put("jobs", "second"))
        leader._lags._wall_ms = lambda: leader.wall_ms() + 60_000
        with pytest.raises(ChangeRefused, match="dr1 has not caught up"):
            await leader.promote(["dr1"])
        await cluster.kill("n3")
        await until(lambda: "n3" not in leader._raft.active_nodes())
        with pytest.raises(ChangeRefused, match="bring back n3"):
            await leader.demote(["n2"])
        assert leader._raft.configuration is before
        await leader.demote(["n2", "n3"])
        assert (await leader.propose(Put("jobs", "alone"))).reply == "alone"


@pytest.mark.sweep
async def test_the_clock_of_a_demoted_voter_no_longer_counts(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 2, wall=lambda name: wall_time() - 0.9 * (name != "n1")) as cluster:
        leader = cluster.running["n1"]
        assert leader._clock._follower_offsets.keys() == {"n2"}
        await leader.demote(["n2"])
        await until(lambda: not leader._clock._follower_offsets)
        before_ms = int(wall_time() * 1000)
        assert (await leader.propose(Put("jobs", "second"))).wall_ms >= before_ms - 100


@pytest.mark.sweep
@pytest.mark.parametrize("seconds", [3600, -3600])
async def test_a_standby_with_a_wrong_clock_is_not_promoted(tmp_path: Path, seconds: int) -> None:
    async with cluster_with_standby(tmp_path, 1, wall=lambda name: wall_time() + seconds * (name == "dr1")) as cluster:
        leader = cluster.running["n1"]
        with pytest.raises(ChangeRefused, match="clock of dr1"):
            await leader.promote(["dr1"])
        seconds = 0
        await leader.propose(Put("jobs", "second"))
        await cluster.caught_up("dr1")
        await leader.promote(["dr1"])
        assert leader._raft.voters == ("dr1", "n1")
