"""A standby never applies an entry that the voters void, and a void never waits for a standby."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftq.replication import commands, entries
from raftq.replication.commands import Incarnate, Void
from raftq.replication.halts import promises
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.replica import NotLeader, OutcomeUnknown
from raftq.replication.reseed import conditions
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import BAD, voided
from tests.replication.standby.standby_cluster import StandbyCluster, cluster_with_standby, peer
from tests.storage.data_folders import SmallSegments, append
from tests.support.waiting import until

pytestmark = pytest.mark.plants_defects

VOTERS = ("n1", "n2", "n3")


async def halt_without_n3(cluster: StandbyCluster) -> int:
    """Halt n1 and n2 at an entry that the standby has and could apply. Return its index."""
    await cluster.kill("n3")
    cluster.plant(*VOTERS)
    await cluster.fail()
    index = (await cluster.halted("n1", "n2")).index
    await until(lambda: (peer(cluster.running["n1"], "dr1").match_index or 0) >= index)
    return index


@pytest.mark.sweep
async def test_a_standby_skips_a_voided_entry_that_it_could_apply_also_after_restarts(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, checkpoint_pause=3600.0) as cluster:
        index = await halt_without_n3(cluster)
        assert (await cluster.halted("n1")).missing == ["n3"]
        standby = await cluster.restart("dr1")
        await until(lambda: standby.status().applied_index == index - 1 and standby.status().ready)
        await cluster.start("n3")
        await cluster.agree_on("first")
        await cluster.running["n1"].propose(Put("other", "after"))
        await cluster.agree_on("first", "after")
        await cluster.restart("dr1")
        await cluster.agree_on("first", "after")
        assert BAD not in cluster.defects["dr1"].effects
        assert cluster.running["dr1"]._applier.machine.is_quarantined("jobs")


@pytest.mark.sweep
async def test_a_void_does_not_wait_for_a_standby_that_is_down(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        await cluster.kill("dr1")
        cluster.plant("n1")
        await cluster.fail()
        await cluster.agree_on("first")
        await cluster.running["n1"].propose(Put("other", "after"))
        await cluster.start("dr1")
        await cluster.agree_on("first", "after")


@pytest.mark.sweep
async def test_a_standby_waits_before_a_voided_range_while_the_void_itself_fails(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader, standby = cluster.running["n1"], cluster.running["dr1"]
        run_commands = leader._applier._run_commands

        def fail_in_void(meta, encoded, waiters):  # type: ignore[no-untyped-def]
            is_first_void = encoded[0][1] == Void.__struct_config__.tag and len(voided(leader)) == 1
            return run_commands(meta, [commands.encode(Put("", BAD))] if is_first_void else encoded, waiters)

        leader._applier._run_commands = fail_in_void  # type: ignore[method-assign]
        cluster.plant("n1")
        await cluster.fail()
        await until(lambda: (halt := leader.status().halt) is not None and halt.owner is None and not halt.missing)
        [skipped] = voided(leader)
        await until(lambda: standby.status().last_index == skipped.stop)
        standby._raft.commit_index = skipped.stop - 1  # as from a leader that does not remember this range
        standby._applier.apply(skipped.stop - 1)
        assert standby.status().applied_index == skipped.start - 1
        await leader.void(skipped.stop)
        await leader.propose(Put("other", "after"))
        await cluster.agree_on("first", "after")


async def test_a_standby_that_halts_alone_does_not_stop_the_cluster_and_continues_with_a_fix(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        cluster.plant("dr1")
        await leader.propose(Put("jobs", BAD))
        await cluster.halted("dr1")
        await until(lambda: cluster.running["dr1"].status().halt.passed == ["n1"])
        last = await leader.propose(Put("jobs", "after"))
        await until(lambda: (peer(leader, "dr1").match_index or 0) >= last.index)
        cluster.fix("dr1")
        await cluster.restart("dr1")
        await cluster.agree_on("first", BAD, "after")


@pytest.mark.sweep
async def test_a_demotion_is_not_appended_behind_an_entry_that_then_fails(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path) as cluster:
        leader = cluster.running["n1"]
        await leader.demote(["dr1"])  # changes nothing, and waits until the leader is established
        cluster.plant(*VOTERS)
        cluster.mute("n2")
        cluster.mute("n3")
        failing = leader.propose(Put("jobs", BAD))
        await until(lambda: leader.status().last_index > leader.status().commit_index)
        demotion = asyncio.create_task(leader.demote(["n3"]))
        await until(lambda: leader._applier.changes.is_draining)
        cluster.mute("n2", muted=False)
        cluster.mute("n3", muted=False)
        with pytest.raises(OutcomeUnknown):
            await failing
        with pytest.raises(NotLeader):
            await demotion
        await cluster.agree_on("first")
        assert leader._raft.voters == VOTERS


@pytest.mark.sweep
async def test_a_demoted_voter_that_may_have_applied_the_failed_entry_is_waited_for(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path) as cluster:
        cluster.plant("n2", "n3")
        await cluster.running["n1"].propose(Put("jobs", BAD))
        await cluster.halted("n2", "n3")
        await cluster.running["n1"].demote(["n3"])
        await until(lambda: "n3" in cluster.running["n2"]._raft.standbys)
        await cluster.kill("n3")
        await until(lambda: (halt := cluster.running["n2"].status().halt) is not None and halt.halted == ["n2"])
        assert (await cluster.halted("n2")).missing == ["n1", "n3"]
        assert cluster.running["dr1"].stale() == ["first"]


@pytest.mark.sweep
async def test_recovery_applies_the_acknowledged_entries_of_a_standby_and_skips_the_voided(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path) as cluster:
        leader = cluster.running["n1"]
        leader._raft.settled_index = lambda: 0  # type: ignore[method-assign]
        await halt_without_n3(cluster)
        await cluster.start("n3")
        await until(lambda: bool(voided(leader)) and not leader.status().halts)
        last = await leader.propose(Put("other", "acknowledged"))
        await until(lambda: (peer(leader, "dr1").match_index or 0) >= last.index)
        assert cluster.running["dr1"].stale() == ["first"]
        term, clocks = leader.status().term + 1, leader._applier._clocks
        for name in list(cluster.running):
            await cluster.kill(name)
        environment = SmallSegments(tmp_path / "dr1", map_bytes=1 << 30)
        assert not promises.stored(environment.log.named)
        alone = Configuration({"dr1": Member(cluster.voters["dr1"], uuid="uuid-dr1")})
        incarnate = entries.encode(clocks, [commands.encode(Incarnate())], REGULAR)
        first = environment.log.last + 1
        append(environment, (first, term, CONFIGURATION + alone.encode()), (first + 1, term, incarnate))
        environment.close()
        recovered = await cluster.start("dr1")
        await cluster.agree_on("first", "acknowledged", "incarnate")
        assert recovered._raft.void_index == voided(recovered)[0].stop, "a new member must not get the voided entries"


@pytest.mark.sweep
async def test_a_standby_that_is_halted_elsewhere_does_not_delay_the_repair_of_a_halted_voter(tmp_path: Path) -> None:
    async with cluster_with_standby(tmp_path) as cluster:
        leader, voter = cluster.running["n1"], cluster.running["n3"]
        cluster.plant("n3")
        await leader.propose(Put("jobs", BAD))
        await until(lambda: conditions.is_halted_alone(voter.status()))
        status = voter.status()
        of_standby = replace(status.halts[0], node="dr1", index=status.halts[0].index - 1, restarted=True)
        assert conditions.is_halted_alone(replace(status, halts=[*status.halts, of_standby]))
