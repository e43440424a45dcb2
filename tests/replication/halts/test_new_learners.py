"""A halt that begins before the leader has recorded the data folder of a learner, on whole replicas."""

import pytest

from raftq.replication.raft.journal import FIRST_INDEX
from tests.replication.halts.halts_helpers import BAD, cluster_in, voided
from tests.replication.replicas import free_addresses
from tests.support.waiting import until

pytestmark = pytest.mark.plants_defects


async def halt_with_an_absent_learner(cluster):
    """Add n4, which does not run yet, and halt the voters. Return the leader."""
    leader = cluster.running["n1"]
    cluster.plant()
    cluster.voters = cluster.voters | {"n4": free_addresses(1)[0]}
    await until(lambda: not leader._raft.awaits_first_responses)
    await leader.add("n4", cluster.voters["n4"])
    await cluster.fail()
    assert (await cluster.halted("n1", "n2", "n3")).missing == ["n4"]
    return leader


@pytest.mark.sweep
async def test_a_halted_leader_records_a_new_learner_and_voids_with_its_promise(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        leader = await halt_with_an_absent_learner(cluster)
        cluster.plant("n4")
        await cluster.start("n4", join=True)
        await cluster.agree_on("first")
        assert voided(leader)
        await until(lambda: "n4" in leader._raft.voters)


async def test_a_learner_applies_the_failed_entry_only_with_a_recorded_folder_and_is_not_promoted(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        leader = await halt_with_an_absent_learner(cluster)
        raft = leader._raft
        changes = leader._applier.changes
        changes._next_step_at = float("inf")
        learner = await cluster.start("n4", join=True)
        await until(lambda: "n4" in raft._connected)
        connected_round = raft.round
        await until(lambda: raft.confirmed_round() > connected_round + 3)
        assert learner.status().last_index == FIRST_INDEX

        changes._next_step_at = 0.0
        await until(lambda: leader.status().halt.passed == ["n4"])
        assert learner.stale() == ["first", BAD]
        assert raft.memberships.at(raft.commit_index).members["n4"].uuid == "uuid-n4"

        await until(lambda: raft.match_index("n4") == raft.journal.last_index)
        checked_at = changes._next_step_at
        await until(lambda: changes._next_step_at > checked_at)
        assert (raft.voters, voided(leader)) == (("n1", "n2", "n3"), [])
