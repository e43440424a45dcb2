"""An exception in the state machine: rollback, second attempt, promise, `Void` and `Retry`, on whole replicas."""

import asyncio
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftq.queues.commands import VERSION_MAX
from raftq.replication import commands, entries
from raftq.replication.commands import Incarnate, UnknownCommand
from raftq.replication.halts import promises
from raftq.replication.raft.follower import Diverged
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.raft.progress import Flow
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import ChangeRefused, CheckFailed, Excluded, Halted, OutcomeUnknown
from raftq.storage.errors import EnvironmentDamaged
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import BAD, cluster_in, voided
from tests.replication.replicas import free_addresses
from tests.storage.data_folders import SmallSegments
from tests.support.waiting import until

pytestmark = pytest.mark.plants_defects


@pytest.mark.sweep
@pytest.mark.parametrize(("size", "at", "method"), [(3, "n1", "apply"), (3, "n2", "end_entry"), (1, "n1", "apply")])
async def test_a_failed_entry_is_voided_as_a_whole_and_none_of_its_commands_is_answered(
    tmp_path: Path, size: int, at: str, method: str
) -> None:
    async with cluster_in(tmp_path, size) as cluster:
        cluster.plant(method=method)
        node = cluster.running[at]
        with capture_logs() as logs:
            both = node.propose(Put("other", "before")), node.propose(Put("jobs", BAD))
            outcomes = await asyncio.gather(*both, return_exceptions=True)
            assert [type(outcome) for outcome in outcomes] == [OutcomeUnknown] * 2
            await cluster.agree_on("first")
        await node.propose(Put("other", "after"))
        await cluster.agree_on("first", "after")
        for name, replica in cluster.running.items():
            assert replica._applier.machine.is_quarantined("jobs")
            assert cluster.defects[name].effects == ["first", "after"]
        line = next(line for line in logs if line["event"].startswith("halted"))
        assert (line["entry"], line["error"], line["machine_version"]) == (
            voided(node)[0].start,
            "KeyError",
            VERSION_MAX,
        )
        assert "faulty_machine.py" in line["traceback"]
        assert BAD not in repr(logs)


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "at"), [("deliveries", "n1"), ("deliveries", "n2"), ("end_entry", "n1")])
async def test_an_entry_that_fails_once_is_applied_and_a_digest_follows(tmp_path: Path, method: str, at: str) -> None:
    async with cluster_in(tmp_path) as cluster:
        cluster.plant(at, method=method, times=1)
        leader = cluster.running["n1"]
        leader._applier.forward_handler.nodes_missing = lambda _index: []  # type: ignore[method-assign]
        await cluster.fail(at=at)
        await cluster.agree_on("first", BAD)
        assert cluster.defects[at].effects == ["first", BAD]
        assert cluster.running[at].machine_errors == {"apply": 1}
        cluster.running[at]._applier.second_runs.tick()
        await until(lambda: commands_in(leader, commands.TakeDigest()))


@pytest.mark.sweep
@pytest.mark.parametrize("at", ["n1", "n2"])
async def test_an_owner_whose_deliveries_keep_failing_is_quarantined(tmp_path: Path, at: str) -> None:
    async with cluster_in(tmp_path) as cluster:
        cluster.plant(method="deliveries")
        cluster.running["n1"]._applier.forward_handler.nodes_missing = lambda _index: []  # type: ignore[method-assign]
        for owner in ("other", "jobs", "jobs"):
            await cluster.fail(owner, at)
        await until(lambda: all(node._applier.machine.is_quarantined("jobs") for node in cluster.running.values()))
        await cluster.agree_on("first", BAD, BAD, BAD)
        assert not cluster.running["n1"]._applier.machine.is_quarantined("other")
        assert not voided(cluster.running["n1"])


async def test_failing_deliveries_quarantine_only_three_owners_in_an_hour(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant(method="deliveries")
        node = cluster.running["n1"]
        for owner in "aabbccdd":
            await cluster.fail(owner)
        await node.propose(Put("other", "after"))
        assert [node._applier.machine.is_quarantined(owner) for owner in "abcd"] == [True, True, True, False]


async def test_an_incarnation_that_fails_in_two_owners_passes_when_both_are_quarantined(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.defects["n1"].fail_incarnation = ("a", "b")
        with pytest.raises(OutcomeUnknown):
            await cluster.running["n1"].propose(Incarnate())
        await cluster.agree_on("first", "incarnate")


async def test_timers_run_although_polling_the_schedules_fails(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant(method="ticks")
        cluster.defects["n1"].due = [Put("other", "timer")]
        cluster.running["n1"]._applier.leader_tasks.poll_soon(0.0)
        await cluster.agree_on("first", "timer")


def commands_in(node: RaftReplica[Any], command: Any) -> bool:
    journal = node._raft.journal
    log = promises.read_entries(journal, journal.first_index + 1, journal.last_index)
    return any(entry[:1] == REGULAR and commands.encode(command) in entries.decode(entry, 1)[1] for entry, _, _ in log)


async def test_a_rollback_keeps_the_changes_of_a_running_checkpoint(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        node = cluster.running["n1"]
        checkpoints, withheld = node._applier.checkpoints, []
        submit, checkpoints._writer.submit = checkpoints._writer.submit, lambda *job: withheld.append(job)  # type: ignore[method-assign]
        await node.propose(Put("other", "flushing"))
        await until(lambda: bool(withheld))
        await node.propose(Put("other", "buffered"))
        cluster.plant()
        await cluster.fail()
        await cluster.agree_on("first", "flushing", "buffered")
        await cluster.fail("more")  # this rollback replays the log across the first voided entry
        await cluster.agree_on("first", "flushing", "buffered")
        submit(*withheld[0])


@pytest.mark.sweep
async def test_the_cluster_waits_for_an_unreachable_member_and_serves_no_client(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.kill("n3")
        cluster.plant()
        await cluster.fail()
        summary = await cluster.halted("n2", "n1")
        assert (summary.missing, summary.command) == (["n3"], "raftq cluster void --without n3")
        assert "acknowledged enqueues are lost" in summary.risk
        for node in cluster.running.values():
            assert not node.status().ready
            assert node.stale() == ["first"]
            for request in (node.read, partial(node.propose, Put("other"))):
                with pytest.raises(Halted):
                    request()
        with pytest.raises(Halted):
            await cluster.running["n1"].remove("n3")
        await cluster.running["n1"].transfer("n2")
        await cluster.start("n3")
        await cluster.agree_on("first")


@pytest.mark.sweep
async def test_a_member_that_restarts_with_a_fix_keeps_its_promise(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        leader = cluster.running["n1"]
        decide, leader._applier.decisions.decide = leader._applier.decisions.decide, lambda _clock: None  # type: ignore[method-assign]
        cluster.plant()
        await cluster.fail()
        await cluster.halted("n1", "n2", "n3")
        cluster.fix("n3")
        await cluster.restart("n3")
        await cluster.halted("n3")
        await cluster.halted("n1", "n2", "n3")
        leader._applier.decisions.decide = decide  # type: ignore[method-assign]
        await cluster.agree_on("first")


async def test_a_node_that_replays_its_log_skips_the_voided_entries(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1, checkpoint_pause=3600.0) as cluster:
        cluster.plant()
        await cluster.fail()
        await cluster.agree_on("first")
        await cluster.running["n1"].propose(Put("other", "after"))
        cluster.fix()
        node = await cluster.restart("n1")
        assert node.environment.applied() < voided(node)[0].start
        await cluster.agree_on("first", "after")


@pytest.mark.sweep
async def test_a_halted_leader_hands_over_to_a_member_that_has_passed_and_retries_after_its_upgrade(
    tmp_path: Path,
) -> None:
    async with cluster_in(tmp_path) as cluster:
        cluster.plant("n1", "n2")
        await cluster.fail()
        await until(lambda: cluster.running["n3"].status().role == "leader")
        leader = await cluster.leader()
        await leader.propose(Put("other", "after"))
        await until(lambda: len(leader.status().halts) == 2)
        summary = leader.status().halt
        assert summary is not None
        assert (summary.passed, summary.command) == (["n3"], "")
        with pytest.raises(ChangeRefused, match="is not halted"):
            await leader.void(summary.index, ["n3"])
        cluster.fix()
        for name in ("n1", "n2"):
            await cluster.restart(name)
        await cluster.agree_on("first", BAD, "after")
        assert not voided(leader)


@pytest.mark.sweep
async def test_promises_from_before_a_retry_do_not_count(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        cluster.plant()
        await cluster.fail(owner="")
        await cluster.halted("n1", "n2", "n3")
        leader = cluster.running["n1"]
        old = leader._applier.halts.reports["n3"]
        await cluster.kill("n3")
        await cluster.restart("n2")
        await until(lambda: [bool(halt.since and halt.promised) for halt in leader.status().halts] == [True, True])
        leader._applier.halts.reports["n3"] = old
        leader._applier.halts._reported_at["n3"] = float("inf")
        with pytest.raises(ChangeRefused, match="n3 has not promised"):
            await leader.void(old.index)


@pytest.mark.sweep
async def test_a_person_voids_without_an_unreachable_member_whose_folder_is_then_fenced(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.kill("n3")
        cluster.plant("n1", "n2")
        await cluster.fail()
        index, follower = (await cluster.halted("n1", "n2")).index, cluster.running["n2"]
        for wrong_index, without, text in [(0, [], "n3 has not"), (0, ["n2", "n3"], "n2 has"), (1, ["n3"], "not ")]:
            with pytest.raises(ChangeRefused, match=text):
                await follower.void(index + wrong_index, without)
        assert await follower.void(index, ["n3"]) > index
        await cluster.agree_on("first")
        assert [peer.id for peer in follower.status().peers] == ["n1", "n2"]
        await cluster.start("n3")
        await until(lambda: "n3" in cluster.fatal)
        assert isinstance(cluster.fatal["n3"], Excluded)


@pytest.mark.sweep
async def test_a_member_that_was_removed_after_the_entry_must_be_named_and_an_incarnation_is_kept(
    tmp_path: Path,
) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.kill("n3")
        cluster.plant()
        leader = cluster.running["n1"]
        raft = leader._raft
        await until(lambda: leader._write_started_at is None)
        clocks = leader._applier._last_clocks()
        index = raft.propose(entries.encode(clocks, [commands.encode(Put("jobs", BAD))], REGULAR))
        raft.change(raft.configuration.without("n3"))
        raft.propose(entries.encode(clocks, [commands.encode(Incarnate())], REGULAR))
        assert (await cluster.halted("n1", "n2")).missing == ["n3"]
        await leader.void(index, ["n3"])
        await cluster.agree_on("first", "incarnate")


async def test_a_version_switch_among_the_voided_commands_is_proposed_again(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant()
        node = cluster.running["n1"]
        failing = node.propose(Put("jobs", BAD))
        node._members.machine_version = lambda **_: 99  # type: ignore[method-assign]
        node._applier.switch_version()
        with pytest.raises(OutcomeUnknown):
            await failing
        await cluster.agree_on("first")
        assert node._applier.machine.version == 99


@pytest.mark.sweep
async def test_a_recovered_node_keeps_its_promise_and_needs_a_decision_about_the_lost_members(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.kill("n3")
        cluster.plant()
        await cluster.fail()
        index = (await cluster.halted("n1", "n2")).index
        term, clocks = cluster.running["n1"].status().term + 1, cluster.running["n1"]._applier._last_clocks()
        for name in ("n2", "n1"):
            await cluster.kill(name)
        alone = Configuration({"n1": Member(cluster.voters["n1"], uuid="recovered")})
        incarnation = entries.encode(clocks, [commands.encode(Incarnate())], REGULAR)
        with closing(SmallSegments(tmp_path / "n1", map_bytes=1 << 30)) as environment:
            environment.append({}, [(term, CONFIGURATION + alone.encode()), (term, incarnation)])
        node = await cluster.start("n1", node_uuid="recovered")
        await until(lambda: any(halt.since and halt.promised for halt in node.status().halts))
        summary = await cluster.halted("n1")
        assert summary.missing == ["n2", "n3"]
        assert summary.advice.startswith("n2, n3 left the cluster")
        await node.void(index, ["n2", "n3"])
        await cluster.agree_on("first", "incarnate")


@pytest.mark.sweep
async def test_a_snapshot_from_a_leader_that_has_passed_ends_a_promise(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, flow=Flow(lag_bytes=64 * 1024), checkpoint_pause=0.01) as cluster:
        cluster.plant("n3")
        leader = cluster.running["n1"]
        values = ["first", (await leader.propose(Put("jobs", BAD))).reply]
        await cluster.halted("n3")
        await cluster.kill("n3")
        end = leader.status().last_index
        while leader.status().first_index <= end + 1:
            values.append((await leader.propose(Put("other", "x" * 8000))).reply)
        follower = await cluster.start("n3")
        await cluster.agree_on(*values)
        assert follower.snapshots_installed == 1
        follower._applier.halts.tick(follower.wall_ms())
        assert not follower._applier.halts.promises


async def test_a_node_that_has_applied_a_voided_entry_stops(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        node = cluster.running["n1"]
        node.propose(commands.Void(node.status().applied_index, None, "KeyError", "")).cancel()
        await until(lambda: "n1" in cluster.fatal)
        assert isinstance(cluster.fatal["n1"], Diverged)


@pytest.mark.sweep
async def test_a_member_that_is_added_later_starts_from_a_snapshot_past_the_void(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant()
        await cluster.fail()
        await cluster.agree_on("first")
        await cluster.restart("n1")
        leader = await cluster.leader()
        assert voided(leader)
        cluster.voters = cluster.voters | {"n2": free_addresses(1)[0]}
        added = await cluster.start("n2", join=True)
        await until(lambda: not leader._raft.awaits_first_responses)
        await leader.add("n2", cluster.voters["n2"])
        await cluster.agree_on("first")
        assert added.snapshots_installed == 1


async def test_an_entry_that_may_have_been_answered_before_a_restart_is_not_voided_automatically(
    tmp_path: Path,
) -> None:
    async with cluster_in(tmp_path, 1, checkpoint_pause=3600.0) as cluster:
        await cluster.running["n1"].propose(Put("jobs", BAD))
        cluster.plant()
        await cluster.restart("n1")
        assert "n1 may have applied" in (await cluster.halted("n1")).reason
        await cluster.restart("n1")
        await until(lambda: any(halt.since and halt.promised for halt in cluster.running["n1"].status().halts))
        assert "n1 may have applied" in (await cluster.halted("n1")).reason
        cluster.fix()
        await cluster.restart("n1")
        await cluster.agree_on("first", BAD)


async def test_a_follower_applies_only_entries_that_are_on_its_disk(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        slow, applied = cluster.running["n3"], []
        cluster.defects["n3"].check = lambda *_: applied.append(slow._raft.journal.durable_index)
        slow._run, run = lambda: None, slow._run  # type: ignore[method-assign]
        index = (await cluster.running["n1"].propose(Put("other", "second"))).index
        await until(lambda: any(message.get("commit", 0) >= index for _, message in slow._inbox))
        slow._run = run  # type: ignore[method-assign]
        run()
        await cluster.agree_on("first", "second")
        assert min(applied) >= index


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("owners", "reason"),
    [([""], "unknown what"), (["a", "a"], "already quarantined"), (["a", "b", "c", "d"], "3 entries were")],
)
async def test_a_person_decides_where_a_void_would_not_help(tmp_path: Path, owners: list[str], reason: str) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant()
        for owner in owners:
            await cluster.agree_on("first")
            await cluster.fail(owner)
        summary = await cluster.halted("n1")
        assert reason in summary.reason
        assert summary.command == "raftq cluster void"
        await cluster.running["n1"].void(summary.index)
        await cluster.agree_on("first")


async def test_below_the_version_of_void_a_node_halts_without_a_promise(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, 1, machine_version=12) as cluster:
        cluster.plant()
        await cluster.fail()
        node = cluster.running["n1"]
        summary = node.status().halt
        assert summary is not None
        with pytest.raises(ChangeRefused, match="cannot be voided"):
            await node.void(summary.index)
        assert not promises.stored(node.environment.log.named)
        cluster.fix()
        await cluster.restart("n1")
        await cluster.agree_on("first", BAD)


async def test_a_halted_node_knows_that_its_leader_has_passed_at_a_version_without_void(tmp_path: Path) -> None:
    async with cluster_in(tmp_path, machine_version=12) as cluster:
        cluster.plant("n2")
        await cluster.running["n1"].propose(Put("jobs", BAD))
        halted = cluster.running["n2"]
        await until(lambda: (summary := halted.status().halt) is not None and "n1" in summary.passed)
        assert "Keep n1" in halted.status().halt.advice


@pytest.mark.sweep
@pytest.mark.parametrize("error", [EnvironmentDamaged, OSError, UnknownCommand])
async def test_a_fault_of_the_node_ends_it_without_a_promise(tmp_path: Path, error: type[Exception]) -> None:
    async with cluster_in(tmp_path, 1) as cluster:
        cluster.plant(error=error)
        await cluster.fail()
        assert isinstance(cluster.fatal["n1"], error)
        assert not cluster.running["n1"]._applier.halts.promises


@pytest.mark.sweep
async def test_an_exception_before_the_log_refuses_only_that_command(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        for method in ("admit", "guard", "weight_of"):
            cluster.plant(method=method)
            for name in ("n1", "n2"):
                with pytest.raises(CheckFailed, match="KeyError at halts/halts_helpers"):
                    await cluster.running[name].propose(Put("jobs", BAD))
        cluster.plant(method="due", times=1)
        leader = cluster.running["n1"]
        await leader.propose(Put("other", "after"))
        await until(lambda: "due" in leader.machine_errors)
        polls = cluster.defects["n1"].polls
        await until(lambda: cluster.defects["n1"].polls > polls)
        assert leader.machine_errors == {"admit": 4, "weight_of": 1, "due": 1}
        await cluster.agree_on("first", "after")
