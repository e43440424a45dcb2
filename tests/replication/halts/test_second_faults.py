"""A halt that meets something else: the leases of other queues, a lack of memory, or an earlier halt."""

import pytest

from raftq.replication import entries
from raftq.replication.reseed import conditions
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import BAD, cluster_in, voided
from tests.replication.replicas import steady
from tests.support.waiting import until

pytestmark = pytest.mark.plants_defects


@pytest.mark.sweep
async def test_the_time_of_a_halt_does_not_count_against_a_lease(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        leader = cluster.running["n1"]
        cluster.plant()
        await cluster.kill("n3")
        await cluster.fail()
        await cluster.halted("n1", "n2")
        before = leader._clock.now()
        await until(lambda: leader._clock.now().wall_ms > before.wall_ms + 100)
        await leader.transfer("n2")
        successor = cluster.running["n2"]
        await cluster.start("n3")
        await cluster.agree_on("first")
        [skipped] = voided(successor)
        void = entries.clocks(successor._raft.journal.entries(skipped.stop, 0, 1)[0][0], 1)
        assert (void.lease_ms, void.wall_ms > before.wall_ms + 100) == (before.lease_ms, True)
        await until(lambda: successor._clock.now().lease_ms > before.lease_ms)


async def test_the_time_that_an_entry_takes_to_fail_does_not_count_against_a_lease(tmp_path):
    skipped = [0.0]

    def fail_slowly(method, command):
        if method == "apply" and command.value == BAD:
            skipped[0] += 3600
            raise MemoryError

    async with cluster_in(tmp_path, 1, monotonic=lambda _name: steady() + skipped[0]) as cluster:
        cluster.defects["n1"].check = fail_slowly
        await cluster.fail()
        await cluster.halted("n1")
        assert cluster.running["n1"]._clock.now().lease_ms < 3_600_000


@pytest.mark.sweep
async def test_a_memory_error_halts_the_cluster_until_a_person_voids_the_entry(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        leader = cluster.running["n1"]
        cluster.plant(error=MemoryError)
        await cluster.fail()
        summary = await cluster.halted("n1", "n2", "n3")
        assert (summary.error, summary.command, voided(leader)) == ("MemoryError", "raftq cluster void", [])
        assert "Give n1, n2, n3 more memory" in summary.advice
        assert "None of them was acknowledged" in summary.risk
        await leader.void(summary.index)
        await cluster.agree_on("first")


@pytest.mark.sweep
async def test_one_node_that_lacks_memory_keeps_the_others_from_voiding(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        cluster.plant("n1", "n2")
        cluster.plant("n3", error=MemoryError)
        await cluster.fail()
        assert (await cluster.halted("n1", "n2", "n3")).reason == "n3 may only lack memory"


@pytest.mark.sweep
async def test_a_node_that_alone_lacks_memory_keeps_its_data_and_continues_after_a_restart(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        cluster.plant("n3", error=MemoryError)
        await cluster.running["n1"].propose(Put("jobs", BAD))
        status = cluster.running["n3"].status
        await until(lambda: status().halt is not None and "n1" in status().halt.passed)
        assert not conditions.is_halted_alone(status())
        cluster.fix("n3")
        await cluster.restart("n3")
        await cluster.agree_on("first", BAD)


async def test_memory_errors_that_pass_at_the_second_attempt_quarantine_nothing(tmp_path):
    async with cluster_in(tmp_path, 1) as cluster:
        leader = cluster.running["n1"]
        cluster.plant(method="deliveries", error=MemoryError)
        for _ in range(3):
            await cluster.fail()
        await leader.propose(Put("other", "last"))
        assert not leader._applier.machine.is_quarantined("jobs")


async def test_a_memory_error_in_the_timers_does_not_end_the_leader(tmp_path):
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant(method="due", error=MemoryError)
        await cluster.running["n1"].propose(Put("other", "second"))
        await until(lambda: cluster.running["n1"].machine_errors["due"] > 0 or bool(cluster.fatal))
        await cluster.agree_on("first", "second")


async def halt_n3_and_then_the_cluster(cluster, error=KeyError):
    def check(method, command):
        if method == "apply" and command.value in ("early", BAD):
            raise error

    cluster.plant()
    cluster.defects["n3"].check = check
    early = await cluster.running["n1"].propose(Put("jobs", "early"))
    await cluster.fail()
    return early.index, await cluster.halted("n1", "n2", "n3")


@pytest.mark.sweep
@pytest.mark.parametrize("at", ["n1", "n2"])
async def test_the_halt_of_the_leader_is_reported_rather_than_an_earlier_one(tmp_path, at):
    async with cluster_in(tmp_path) as cluster:
        early, _ = await halt_n3_and_then_the_cluster(cluster)
        summary = await cluster.halted(at, "n1", "n2", "n3")
        assert (summary.index > early, summary.halted, summary.missing) == (True, ["n1", "n2"], ["n3"])
        assert summary.advice.startswith("n3 has halted at an earlier entry")
        assert summary.command == "raftq cluster void --without n3"


@pytest.mark.sweep
async def test_a_node_that_passes_its_earlier_halt_after_a_restart_lets_the_cluster_void(tmp_path):
    """Its first promise shows that it has not applied the later entry before the restart."""
    async with cluster_in(tmp_path) as cluster:
        _, summary = await halt_n3_and_then_the_cluster(cluster, MemoryError)
        assert "Give n3 more memory" in summary.advice
        await until(lambda: cluster.running["n3"]._raft.journal.durable_index >= summary.index)
        cluster.plant("n3")
        await cluster.restart("n3")
        await cluster.agree_on("first", "early")
