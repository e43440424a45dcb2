"""Verifications among real replicas, whose tables are changed while they are down."""

import asyncio
import errno
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from raftq.replication.raft import state_digests
from raftq.replication.raft.progress import Flow
from raftq.replication.verification.timing import VerificationTiming
from raftq.replication.verification_results import Verification
from raftq.storage.digest import TablesState
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged, TablesDiffer
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import cluster_in
from tests.replication.replicas import enqueue, lease, replicas
from tests.replication.verification.helpers import (
    enqueue_everywhere,
    restart_changed,
    result_after,
    with_valid_checksum,
    with_wrong_checksum,
)
from tests.support.waiting import until


@pytest.mark.sweep
async def test_all_nodes_learn_the_result_and_keep_it_over_a_restart(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        await enqueue_everywhere(cluster)
        index = await cluster.running["n2"].verify()
        assert [(await result_after(one, index)).result for one in cluster.running.values()] == ["passed"] * 3
        await cluster.kill("n3")
        leader = await cluster.leader()
        unfinished = await leader._verifier.run()
        assert (unfinished.result, unfinished.nodes["n3"]) == ("unfinished", "unfinished")
        await until(lambda: not leader._verifier.dirty)
        for name in list(cluster.running):
            await cluster.kill(name)
        restarted = await cluster.start(leader.config.node_id)
        assert restarted.status().verification.last == unfinished


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("change", "error", "outcome"),
    [(with_wrong_checksum, EnvironmentDamaged, "damaged"), (with_valid_checksum, TablesDiffer, "differs")],
)
@pytest.mark.parametrize("leads", [False, True])
async def test_a_changed_node_stops_and_the_others_know_why(
    tmp_path: Path, change: Callable[[bytes, bytes], bytes], error: type, outcome: str, leads: bool
) -> None:
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n3", change)
        if leads:
            await leader.transfer("n3")
        index = await (await cluster.leader()).verify()
        assert (await result_after(leader, index)).nodes == {"n1": "equal", "n2": "equal", "n3": outcome}
        await until(lambda: list(leader.status().verification.damaged) == ["n3"])
        assert {name: type(fatal) for name, fatal in cluster.fatal.items()} == {"n3": error}
        await cluster.kill("n3")
        await cluster.start("n3")  # as after a person has deleted the damage record
        await until(lambda: not leader.status().verification.damaged)
        assert not cluster.running["n3"]._closed


async def test_a_result_about_an_earlier_folder_does_not_stop_a_node(tmp_path: Path) -> None:
    """A new folder replays the log, and so computes a digest at the index at which the old one differed."""
    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        verifier = (await cluster.leader())._verifier
        own = await verifier.run()
        earlier = Verification(own.index, own.at_ms, {"n1": "differs"}, {"n1": "old-uuid/1"})
        for result in (earlier, own.merge(earlier), earlier.merge(own)):
            verifier.on_message("n1", {"type": "verified", "result": msgspec.msgpack.encode(result)})
        assert not cluster.fatal


@pytest.mark.sweep
async def test_a_node_that_returns_is_verified(tmp_path: Path) -> None:
    async with replicas(tmp_path, verify_settle=0.0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await until(lambda: leader.status().verification.passed_ms is not None)
        await restart_changed(cluster, "n3", with_valid_checksum)
        await until(lambda: isinstance(cluster.fatal.get("n3"), TablesDiffer))


async def test_a_single_node_verifies_its_checksums(tmp_path: Path) -> None:
    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        assert (await (await enqueue_everywhere(cluster))._verifier.run()).result == "passed"
        await restart_changed(cluster, "n1", with_wrong_checksum)
        await (await cluster.leader()).verify()
        await until(lambda: isinstance(cluster.fatal.get("n1"), EnvironmentDamaged))


@pytest.mark.sweep
async def test_a_differing_reply_starts_a_verification_which_alone_decides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas(tmp_path, verify_settle=3600.0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await cluster.running["n2"].propose(lease())
        index = (await leader.propose(enqueue(b"2"))).index
        compared = leader._applier.reply_hashes._compared
        await until(lambda: [last >= index for _first, last, _sum in compared.values()] == [True, True])
        assert leader.status().verification == type(leader.status().verification)(interval_seconds=86_400.0)
        hashes = cluster.running["n3"]._applier.reply_hashes
        add = hashes.add
        monkeypatch.setattr(hashes, "add", lambda index, _replies: add(index, ["wrong"]))
        index = (await leader.propose(enqueue(b"3"))).index
        assert (await result_after(leader, index)).result == "passed"
        assert not cluster.fatal


@pytest.mark.sweep
@pytest.mark.parametrize("interruption", ["full disk", "stop"])
async def test_a_long_digest_lets_entries_be_applied_and_can_be_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interruption: str
) -> None:
    monkeypatch.setattr(TablesState, "step", lambda _state, _chunks: None)
    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        leader = await cluster.leader()
        await leader.verify()
        await leader.propose(enqueue(b"1"))
        assert leader.status().verification.running
        if interruption == "stop":
            await cluster.stop("n1")
        else:
            monkeypatch.setattr(leader.environment, "free_bytes", lambda: 0)
            assert (await result_after(leader, 0)).result == "unfinished"
        assert not cluster.fatal


class Disk:
    """Replaces the free space of a node, and the running total of its freed pages."""

    def __init__(self, environment: Environment, monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
        self.free_bytes, self.freed_bytes, self.looks = free_bytes, 0, 0
        monkeypatch.setattr(environment, "free_bytes", lambda: self.free_bytes)
        monkeypatch.setattr(type(environment), "freed_bytes", property(self._look))

    def _look(self, _environment: Environment) -> int:
        self.looks += 1
        return self.freed_bytes

    async def until_noticed(self) -> None:
        looks = self.looks
        await until(lambda: self.looks > looks + 50)


@pytest.mark.sweep
async def test_a_verification_yields_if_it_keeps_more_than_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a purge, the data file does not grow."""
    monkeypatch.setattr(TablesState, "step", lambda _state, _chunks: None)
    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        leader = await cluster.leader()
        disk = Disk(leader.environment, monkeypatch, free_bytes=4 << 30)
        index = await leader.verify()
        await disk.until_noticed()
        disk.freed_bytes = 2 << 30
        await disk.until_noticed()
        assert leader.status().verification.running
        disk.freed_bytes = 7 << 30
        assert (await result_after(leader, index)).result == "unfinished"


@pytest.mark.sweep
async def test_the_comparison_for_a_repair_stops_only_before_it_exhausts_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas(tmp_path, verify_interval=0) as cluster:
        leader = await enqueue_everywhere(cluster)
        follower, step = next(node for node in cluster.running.values() if node is not leader), TablesState.step
        monkeypatch.setattr(
            TablesState, "step", lambda state, chunks: None if state._database is follower.environment else step(state)
        )
        disk = Disk(follower.environment, monkeypatch, free_bytes=4 << 30)
        comparison, digests = asyncio.create_task(leader._verifier.run()), follower._applier.digests
        await until(lambda: digests.newest == digests.required and digests.due is None)
        disk.freed_bytes, disk.free_bytes = 7 << 30, 1 << 30
        await disk.until_noticed()
        assert digests.newest is not None
        disk.free_bytes = 1 << 20
        await until(lambda: digests.newest is None)
        comparison.cancel()


async def test_the_throttle_ends_when_a_repair_has_waited_long(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_digests, "_REPAIR_WAIT_SECONDS", 0)
    monkeypatch.setattr(TablesState, "step", lambda _state, chunks: "digest" if chunks > 1 else None)
    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        leader = await cluster.leader()
        await leader.verify()  # the comparison waits behind this throttled digest
        async with asyncio.timeout(60):
            assert (await leader._verifier.run()).result == "passed"


@pytest.mark.sweep
async def test_no_scan_starts_by_itself_while_a_damaged_node_would_cost_the_majority(tmp_path: Path) -> None:
    async with replicas(tmp_path, verify_settle=3600.0) as cluster:
        leader = await enqueue_everywhere(cluster)
        await cluster.kill("n3")
        verifier = leader._verifier
        await until(lambda: len(verifier._reachable()) == 2)
        verifier._timing = VerificationTiming(86_400, 0, 0)
        verifier.tick()
        assert verifier._proposal is None
        await cluster.start("n3")
        assert (await result_after(leader, 0)).result == "passed"


@pytest.mark.sweep
async def test_a_digest_that_cannot_look_at_the_disk_is_dropped_and_the_next_one_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> int:
        raise OSError(errno.EIO, "Input/output error")

    async with replicas(tmp_path, size=1, verify_interval=0) as cluster:
        leader = await cluster.leader()
        with monkeypatch.context() as patch:
            patch.setattr(leader._applier.digests, "_room_bytes", fail)
            assert (await result_after(leader, await leader.verify())).result == "unfinished"
        assert (await leader._verifier.run()).result == "passed"


@pytest.mark.sweep
@pytest.mark.plants_defects
async def test_a_verification_passes_although_an_entry_is_voided_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster_in(tmp_path, verify_interval=0) as cluster:
        leader = cluster.running["n1"]
        with monkeypatch.context() as patch:
            patch.setattr(TablesState, "step", lambda _state, _chunks: None)
            index = await leader.verify()
            cluster.plant()
            await cluster.fail()
            await cluster.agree_on("first")
            await leader.propose(Put("other", "second"))
        assert (await result_after(leader, index)).result == "passed"
        assert (await leader._verifier.run()).result == "passed"
        await cluster.agree_on("first", "second")


@pytest.mark.sweep
async def test_a_snapshot_drops_a_running_digest_and_condemns_no_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster_in(
        tmp_path, verify_interval=0, flow=Flow(lag_bytes=64 * 1024), checkpoint_pause=0.01
    ) as cluster:
        leader, follower, step = cluster.running["n1"], cluster.running["n3"], TablesState.step

        def endless_on_follower(state: TablesState, chunks: int = 1) -> str | None:
            return None if state._database is follower.environment else step(state, chunks)

        with monkeypatch.context() as patch:
            patch.setattr(TablesState, "step", endless_on_follower)
            await leader.verify()
            await until(lambda: follower._applier.digests._hashing is not None)
            with monkeypatch.context() as deaf:
                deaf.setattr(follower._raft, "step", lambda _node, _message: None)
                end = leader.status().last_index
                while leader.status().first_index <= end + 1:
                    await leader.propose(Put("other", "x" * 8000))
            await until(lambda: follower.snapshots_installed == 1 and not follower.status().verification.running)
        assert (await result_after(follower, 0)).nodes == {"n1": "equal", "n2": "equal", "n3": "unfinished"}
        assert ((await leader._verifier.run()).result, cluster.fatal) == ("passed", {})
