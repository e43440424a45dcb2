"""One replica of three nodes, over real sockets and real environments."""

import asyncio
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog.testing

from raftq.queues import commands, message_format
from raftq.queues.commands import VERSION_MAX, Enqueue, EnqueuePart
from raftq.queues.features import clock_entries
from raftq.replication import raft_replica
from raftq.replication.applier import Applier
from raftq.replication.commands import UnknownCommand
from raftq.replication.members.peer_roster import Roster
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.raft import proposal_batching, slow_disk_detector
from raftq.replication.raft.progress import Timing
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import ChangeRefused, DiskReserve, NotLeader, OutcomeUnknown, Overloaded, Stopping
from raftq.storage import digest, snapshot
from raftq.storage.errors import StorageFailed
from raftq.storage.log_format import Record
from raftq.storage.snapshot import SnapshotError
from raftq.storage.write_overlay import Overlay
from raftq.storage.writer_thread import Done
from tests.replication.replicas import QUEUE, Replicas, drain, enqueue, lease, replicas, steady, wall_time
from tests.support.waiting import until


@pytest.mark.sweep
async def test_what_is_enqueued_is_leased_acked_and_equal_on_all_nodes(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        bodies = [str(number).encode() for number in range(250)]
        await asyncio.gather(*(leader.propose(enqueue(body)) for body in bodies))
        assert sorted(await drain(leader), key=int) == bodies
        index, digests = await leader.digest()
        assert index > 0
        assert len(set(digests.values())) == 1
        assert None not in digests.values()


async def test_a_new_leader_is_ready_when_it_has_the_newest_rules(tmp_path: Path) -> None:
    cluster = Replicas(tmp_path, 1)
    replica = await cluster.start("n1")
    try:
        async with asyncio.timeout(20):
            while not replica.status().ready:
                await asyncio.sleep(0)
        assert replica.stale().version == VERSION_MAX
    finally:
        await cluster.kill("n1")


@pytest.mark.sweep
@pytest.mark.parametrize(("size", "reader"), [(1, "n1"), (3, "n1"), (3, "n2")])
async def test_the_first_read_of_a_new_cluster_sees_the_newest_rules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, reader: str
) -> None:
    monkeypatch.setattr(Applier, "_append_entry", lambda *_: None)
    async with replicas(tmp_path, size) as cluster:
        replica, appliers = cluster.running[reader], [each._applier for each in cluster.running.values()]
        await until(lambda: replica.accepts_commands() and any(each.is_switching_version for each in appliers))
        read = replica.read()
        raft = cluster.running[replica.status().leader]._raft
        later_round = raft.round + 3
        await until(lambda: read.done() or raft.round > later_round)
        assert not read.done()
        monkeypatch.undo()
        assert (await read).version == VERSION_MAX


async def test_a_leader_deposed_at_once_proposes_the_newest_rules_when_it_leads_again(
    tmp_path: Path,
) -> None:
    async with replicas(tmp_path, timing=Timing(election_min=3600, election_max=7200)) as cluster:
        replica = cluster.running["n1"]
        raft, step = replica._raft, replica._raft.step

        def lose(node: str, message: PeerMessage) -> None:
            """When the node has won the election, n3 connects, and then answers with a later term."""
            step(node, message)
            if raft.is_leader:
                raft.step = step  # type: ignore[method-assign]
                later = {"type": "vote_answer", "term": raft.term + 1, "asked": raft.term, "granted": False}
                replica._inbox += [("n3", {"type": "connected"}), ("n3", later)]
                replica._drain_inbox()

        raft.step = lose  # type: ignore[method-assign]
        await until(lambda: raft.step is step and not raft.is_leader)
        await cluster.elect("n1")
        await until(lambda: replica.stale().version == VERSION_MAX)


async def test_a_read_sees_what_was_acknowledged_before_it(tmp_path: Path) -> None:
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        for number in range(20):
            await leader.propose(enqueue(b"1"))
            view = await leader.read()
            assert view.ready(QUEUE) == number + 1


@pytest.mark.sweep
async def test_nothing_acknowledged_is_lost_when_the_leader_dies(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        acknowledged: list[bytes] = []
        for round_ in range(3):
            leader = await cluster.leader()
            for number in range(30):
                body = f"{round_}{number:03}".encode()
                await leader.propose(enqueue(body))
                acknowledged.append(body)
            name = leader.config.node_id
            await cluster.kill(name)
            await cluster.leader()
            await cluster.start(name)
        assert await drain(await cluster.leader()) == acknowledged


@pytest.mark.sweep
async def test_nothing_acknowledged_is_lost_when_all_die_at_once(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        bodies = [str(number).encode() for number in range(100)]
        for body in bodies:
            await leader.propose(enqueue(body))
        await asyncio.gather(*(cluster.kill(name) for name in list(cluster.running)))
        for name in cluster.voters:
            await cluster.start(name)
        leader = await cluster.leader()
        assert await drain(leader) == bodies
        _, digests = await leader.digest()
        assert len(set(digests.values())) == 1


@pytest.mark.sweep
async def test_without_a_majority_the_outcome_is_unknown_and_then_refused(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        for name in [name for name, replica in cluster.running.items() if replica is not leader]:
            await cluster.kill(name)
        pending, read = leader.propose(enqueue(b"2")), leader.read()
        with pytest.raises(OutcomeUnknown):
            await pending
        with pytest.raises(NotLeader):
            await read
        with pytest.raises(NotLeader):
            leader.propose(enqueue(b"3"))
        assert not leader.status().ready


@pytest.mark.sweep
async def test_transfer_moves_leadership_and_loses_nothing(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        target = next(name for name, replica in cluster.running.items() if replica is not leader)
        pending = [leader.propose(enqueue(str(number).encode())) for number in range(10)]
        assert await leader.transfer(target) == target
        answers: list[Any] = await asyncio.gather(*pending, return_exceptions=True)
        done = [answer for answer in answers if not isinstance(answer, Exception)]
        assert all(isinstance(answer, NotLeader | OutcomeUnknown) for answer in answers if answer not in done)
        assert len(await drain(await cluster.leader())) >= len(done)


@pytest.mark.sweep
async def test_a_stopping_node_answers_what_is_in_flight_and_hands_over(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        pending = [leader.propose(enqueue(str(number).encode())) for number in range(10)]
        stopping = asyncio.create_task(cluster.stop(leader.config.node_id))
        await asyncio.gather(*pending)
        with pytest.raises(Stopping):
            leader.propose(enqueue(b"late"))
        await stopping
        assert len(await drain(await cluster.leader())) == 10


@pytest.mark.sweep
@pytest.mark.parametrize("size", [1, 3])
async def test_a_clean_stop_keeps_the_time_that_a_quiet_leader_has_led(tmp_path: Path, monkeypatch, size: int) -> None:
    monkeypatch.setattr(clock_entries, "INTERVAL_MS", 1 << 40)
    async with replicas(tmp_path, size=size) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        await leader.propose(commands.LeaseBy(QUEUE, 1, 7_200_000, worker="w"))
        leased_ms = leader.stale().lease_ms
        leader._clock._led_from_ms += 3_600_000
        names = sorted(cluster.running, key=lambda name: name != leader.config.node_id)
        for name in names:
            await cluster.stop(name)
        for name in names:
            await cluster.start(name)
        # On a busy machine, the first leader after the restart may be deposed before it serves a read.
        await until(lambda: all(node.stale().lease_ms >= leased_ms + 3_600_000 for node in cluster.running.values()))


async def test_stopping_followers_still_acknowledge_the_time_of_a_leader_that_stops_too(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(clock_entries, "INTERVAL_MS", 1 << 40)
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        await leader.propose(commands.LeaseBy(QUEUE, 1, 7_200_000, worker="w"))
        followers = [replica for replica in cluster.running.values() if replica is not leader]
        await until(lambda: all(replica.stale().index == leader.stale().index for replica in followers))
        leader._clock._led_from_ms += 3_600_000
        has_stored = asyncio.Event()

        async def sleep(seconds):  # the followers' time does not depend on the speed of the machine
            await (has_stored.wait() if seconds == raft_replica._LAST_ENTRY_SECONDS else asyncio.sleep(seconds))

        monkeypatch.setattr(raft_replica, "asyncio", SimpleNamespace(**{**vars(asyncio), "sleep": sleep}))
        stopping = [asyncio.create_task(cluster.stop(replica.config.node_id)) for replica in followers]
        await until(lambda: all(replica._applier.stopping for replica in followers))
        await asyncio.sleep(0.1)
        assert not any(task.done() for task in stopping)
        stopping.append(asyncio.create_task(cluster.stop(leader.config.node_id)))
        try:
            await until(lambda: leader._applier._clocks.lease_ms > 3_600_000)
        finally:
            has_stored.set()
            await asyncio.gather(*stopping)


async def test_closed_tables_cannot_be_read(tmp_path: Path) -> None:
    """The API may still answer for a moment after the replica has closed."""
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        assert leader.stale().sums()["queues"] == 0
        await cluster.stop("n1")
        with pytest.raises(NotLeader):
            leader.stale().sums()


async def test_a_failed_commit_ends_the_node_and_acknowledges_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command that is proposed after the failed commit must end too, so that its client does not wait forever."""
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        write, doomed = leader.environment.log.write, commands.encode(enqueue(b"2"))

        def fail(record: Record) -> None:
            # The node may write its own commands and its roster at any moment.
            if any(doomed in command for _, command in record.entries):
                raise OSError(28, "No space left on device")
            write(record)

        monkeypatch.setattr(leader.environment.log, "write", fail)
        await leader.propose(enqueue(b"another"))
        with pytest.raises(OutcomeUnknown):
            await leader.propose(enqueue(b"2"))
        assert isinstance(cluster.fatal["n1"], StorageFailed)
        assert isinstance(cluster.fatal["n1"].__cause__, OSError)
        with pytest.raises(Stopping):
            leader.propose(enqueue(b"3"))


async def test_a_node_that_failed_does_not_finish_its_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its process would end only after that."""
    begun = threading.Event()

    def endless(*_: object, on_chunk: Callable[[], None], **__: object) -> None:
        begun.set()
        while True:
            on_chunk()

    monkeypatch.setattr(snapshot, "write", endless)
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        backup = asyncio.create_task(leader.backup(tmp_path / "backup"))
        await until(begun.is_set)
        leader.fail(StorageFailed("the disk is gone"))
        with pytest.raises(SnapshotError):
            await backup


async def test_an_error_in_a_callback_of_a_client_stays_there(tmp_path: Path) -> None:
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context["exception"]))

    def fail(_future: object) -> None:
        raise RuntimeError("of the client")

    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        leader.propose(enqueue(b"1")).add_done_callback(fail)
        await leader.propose(enqueue(b"2"))
        assert [str(error) for error in errors] == ["of the client"]
        assert (await leader.read()).ready(QUEUE) == 2


async def test_an_entry_of_an_unknown_kind_ends_the_node_at_each_start(tmp_path: Path) -> None:
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        await until(lambda: leader._write_started_at is None)
        leader._raft.propose(b"\x63")
        pending = leader.propose(enqueue(b"1"))
        with pytest.raises(OutcomeUnknown):
            await pending
        assert isinstance(cluster.fatal.pop("n1"), UnknownCommand)
        await cluster.kill("n1")
        again = await cluster.start("n1")
        await until(lambda: "n1" in cluster.fatal)
        assert again._applier.machine.view().queue(QUEUE) is None


@pytest.mark.sweep
async def test_a_log_that_was_cut_is_not_needed_after_a_restart(tmp_path: Path) -> None:
    """An entry is deleted only when its effect on the tables is on disk."""
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        bodies = [str(number).encode() * 200 for number in range(300)]
        for body in bodies:
            await leader.propose(enqueue(body))
        await until(lambda: leader.status().first_index > 100)
        await cluster.kill("n1")
        await cluster.start("n1")
        assert await drain(await cluster.leader()) == bodies


@pytest.mark.sweep
async def test_a_node_short_of_disk_refuses_enqueues_and_allows_leases(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        follower = next(replica for replica in cluster.running.values() if replica is not leader)
        name = follower.config.node_id
        await cluster.kill(name)
        follower = await cluster.start(name, disk_reserve_bytes=1 << 62)

        def refused() -> bool:
            try:
                leader.propose(enqueue(b"2")).cancel()
            except DiskReserve as error:
                return follower.config.node_id in str(error)
            return False

        await until(refused)
        assert (await leader.propose(lease())).details


async def test_the_number_of_waiting_commands_is_limited(tmp_path: Path) -> None:
    async with replicas(tmp_path, size=1, waiting_commands=5) as cluster:
        leader = await cluster.leader()
        taken = [leader.propose(enqueue(b"1")) for _ in range(5)]
        with pytest.raises(Overloaded):
            leader.propose(enqueue(b"1"))
        await asyncio.gather(*taken)
        await leader.propose(enqueue(b"1"))


@pytest.mark.sweep
async def test_small_commands_share_an_entry_and_expensive_ones_do_not(tmp_path: Path) -> None:
    """All are proposed in one pass of the event loop."""

    def dear(number: int) -> commands.Enqueue:
        blob = message_format.pack([message_format.pack_message(b"1")] * 1_000)
        keys = [f"{number}-{at}" for at in range(1_000)]
        return commands.Enqueue(QUEUE, [commands.EnqueuePart(0, None, blob, replace_keys=list(keys))])

    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        done = await asyncio.gather(*(leader.propose(dear(number)) for number in range(5)))
        assert len({one.index for one in done}) == 5
        done = await asyncio.gather(*(leader.propose(enqueue(b"1")) for _ in range(500)))
        assert len({one.index for one in done}) == 1


async def test_a_lease_expires_through_the_log(tmp_path: Path) -> None:
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        first = await leader.propose(commands.Lease(QUEUE, 1, lease_ms=50))
        assert first.details is not None
        await until(lambda: leader.stale().ready(QUEUE) == 1)
        again = await leader.propose(lease())
        assert again.details is not None
        assert (again.details[0].deliveries, again.details[0].failures) == (2, 1)
        assert again.reply.lease_id > first.reply.lease_id


@pytest.mark.slow
async def test_the_log_is_cut_only_below_what_all_nodes_have(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        for _ in range(150):
            await leader.propose(enqueue(b"x" * 1000))
        await until(lambda: all(replica.status().first_index > 50 for replica in cluster.running.values()))
        lagging = next(name for name, replica in cluster.running.items() if replica is not leader)
        await cluster.kill(lagging)
        cut = leader.status().first_index
        for _ in range(100):
            await leader.propose(enqueue(b"x" * 1000))
        assert leader.status().first_index <= max(cut, leader.status().last_index - 100)
        replica = await cluster.start(lagging)
        await until(lambda: replica.status().applied_index >= leader.status().commit_index)
        _, digests = await leader.digest()
        assert len(set(digests.values())) == 1


@pytest.mark.sweep
async def test_a_leader_with_a_wrong_clock_hands_over(tmp_path: Path) -> None:
    wrong = {"by": 0.0}
    async with replicas(tmp_path, wall=lambda name: wall_time() + (wrong["by"] if name == "n1" else 0.0)) as cluster:
        leader = await cluster.leader()
        if leader.config.node_id != "n1":
            await leader.transfer("n1")
        wrong["by"] = 5.0
        await until(lambda: cluster.running["n1"].status().role != "leader")
        other = await cluster.leader()
        assert other.config.node_id != "n1"
        committed = await other.propose(enqueue(b"1"))
        assert abs(committed.wall_ms - wall_time() * 1000) < 1000


async def test_a_freeze_of_the_leader_expires_no_lease_but_ends_a_delay(tmp_path: Path) -> None:
    passed = 0.0
    clocks = {"wall": lambda _: wall_time() + passed, "monotonic": lambda _: steady() + passed}
    async with replicas(tmp_path, size=1, **clocks) as cluster:
        replica = await cluster.leader()
        await replica.propose(enqueue(b"job"))
        await replica.propose(commands.Lease(QUEUE, 1, 900_000))
        part = EnqueuePart(0, 1_000_000, message_format.pack([message_format.pack_message(b"later")]))
        await replica.propose(Enqueue("default/delayed", [part]))

        await until(lambda: replica._write_started_at is None)
        passed = 2000.0
        await until(lambda: replica.stale().ready("default/delayed") == 1)
        await replica.propose(commands.Expire())
        assert replica.stale().ready(QUEUE) == 0


async def test_a_delay_ends_after_twice_its_time_while_corrected_clocks_catch_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.replication.raft.cluster_clock.FROZEN_SECONDS", 10_000)  # the steps are no freezes
    ahead, passed, looks = 3600.0, 0.0, 0
    clocks = {"wall": lambda _: wall_time() + passed + ahead, "monotonic": lambda _: steady() + passed}
    async with replicas(tmp_path, size=1, **clocks) as cluster:
        replica = await cluster.leader()
        await replica.propose(enqueue(b"now"))
        ahead = 0.0
        part = EnqueuePart(0, 1_000_000, message_format.pack([message_format.pack_message(b"later")]))
        await replica.propose(Enqueue("default/delayed", [part]))
        look = replica._applier.leader_tasks.poll

        def counted(*arguments: Any) -> None:
            nonlocal looks
            looks += 1
            look(*arguments)

        replica._applier.leader_tasks.poll = counted  # type: ignore[method-assign]
        # Time that passes during a commit would end the leadership, and not count.
        await until(lambda: replica._write_started_at is None)
        with structlog.testing.capture_logs() as logged:
            passed = 1900.0
            await until(lambda: any("half speed" in line["event"] for line in logged))
        assert 2600_000 < replica.ahead_ms() <= 2650_000
        assert replica.stale().ready("default/delayed") == 0
        index = replica.status().last_index
        await until(lambda: replica._write_started_at is None)
        passed = 2000.0
        await until(lambda: replica.stale().ready("default/delayed") == 1)
        assert replica.status().last_index == index + 1, "it takes one `Expire`"
        assert looks < 20
        await until(lambda: replica._write_started_at is None)
        passed = 7200.0
        await until(lambda: replica.ahead_ms() == 0)
        committed = await replica.propose(enqueue(b"on time"))
        assert abs(committed.wall_ms - (wall_time() + passed) * 1000) < 1000


class LongCommit:
    """Lets the next commit of `replica` that writes `command` end only when the test says so."""

    def __init__(self, replica: RaftReplica, clocks: dict[str, float], command: Any = None) -> None:
        self._replica, self._clocks = replica, clocks
        self._command = b"" if command is None else commands.encode(command)
        self._done: list[Callable[[], None]] = []
        self._commit = replica.writer.submit
        replica.writer.submit = self._hold  # type: ignore[method-assign]

    def _hold(self, batch: Record, done: Done) -> None:
        if self._command and not any(self._command in entry for _, entry in batch.entries):
            self._commit(batch, done)
            return
        self._replica.writer.submit = self._commit  # type: ignore[method-assign]
        self._commit(batch, lambda error: self._done.append(lambda: done(error)))

    async def takes(self, seconds: float) -> None:
        await until(lambda: bool(self._done))
        name = self._replica.config.node_id
        self._clocks[name] = self._clocks.get(name, 0.0) + seconds

    def land(self) -> None:
        self._done.pop()()


async def test_a_leader_keeps_leading_through_a_commit_of_one_second(tmp_path: Path) -> None:
    clocks: dict[str, float] = {}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0)) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        term = leader.status().term
        commit = LongCommit(leader, clocks, enqueue(b"2"))
        pending = leader.propose(enqueue(b"2"))
        await commit.takes(1.0)
        commit.land()
        await pending
        assert (leader.status().role, leader.status().term) == ("leader", term)


@pytest.mark.sweep
async def test_a_leader_hands_over_to_nodes_that_are_faster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No follower campaigns by itself in this test."""
    monkeypatch.setattr(slow_disk_detector, "_MEMORY_SECONDS", 0.0)
    clocks: dict[str, float] = {}
    settings = {"timing": Timing(election_min=300.0, election_max=600.0)}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0), **settings) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        commit = LongCommit(leader, clocks, enqueue(b"2"))
        pending = leader.propose(enqueue(b"2"))
        await commit.takes(0.0)
        await until(lambda: len(leader._slow_disk._caught_up_voters(leader._inbox)) == 2)
        await commit.takes(0.7 * leader.config.slow_commit)
        with pytest.raises(OutcomeUnknown):
            await pending
        others = [replica for replica in cluster.running.values() if replica is not leader]
        await until(lambda: any(replica.status().role == "leader" for replica in others))
        assert not leader.status().ready
        [other] = [replica for replica in others if replica.status().role == "leader"]
        await until(other.accepts_commands)
        await other.propose(enqueue(b"3"))
        commit.land()
        await until(lambda: leader.status().role == "follower")
        assert await drain(other) == [b"1", b"2", b"3"]


@pytest.mark.sweep
async def test_a_leader_keeps_leading_while_all_disks_are_slow(tmp_path: Path) -> None:
    clocks: dict[str, float] = {}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0)) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        term = leader.status().term
        commits = [LongCommit(replica, clocks, enqueue(b"2")) for replica in cluster.running.values()]
        pending = leader.propose(enqueue(b"2"))
        for commit in commits:
            await commit.takes(0.9 * leader.config.slow_commit)
        assert not pending.done()
        ticks = leader.stages.lag.counts
        seen = sum(ticks)
        await until(lambda: sum(ticks) > seen + 2)
        for commit in commits:
            commit.land()
        await pending
        assert (leader.status().role, leader.status().term) == ("leader", term)


async def test_clients_are_answered_while_a_commit_hangs(tmp_path: Path) -> None:
    """The leader cannot step down during a commit, but it can answer its clients."""
    clocks: dict[str, float] = {}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0)) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        commit = LongCommit(leader, clocks, enqueue(b"2"))
        pending = leader.propose(enqueue(b"2"))
        await commit.takes(0.0)
        waiting, reading = leader.propose(enqueue(b"3")), leader.read()
        await commit.takes(leader.config.slow_commit + 0.5)
        async with asyncio.timeout(5):
            with pytest.raises(OutcomeUnknown):
                await pending
            for refused in (waiting, reading):
                with pytest.raises(NotLeader) as told:
                    await refused
                assert told.value.leader is None
        with pytest.raises(NotLeader):
            leader.propose(enqueue(b"4"))
        assert not leader.status().ready
        commit.land()
        assert len(await drain(await cluster.leader())) in (1, 2)


@pytest.mark.sweep
async def test_leases_expire_after_a_slow_commit_without_an_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader gives up, and leads again since no follower has taken over."""
    monkeypatch.setattr(slow_disk_detector.SlowDiskDetector, "_successor", lambda *_: None)
    clocks: dict[str, float] = {}
    settings = {"timing": Timing(election_min=5.0, election_max=10.0), "slow_commit": 4.0}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0), **settings) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        commit, withheld = leader.writer.submit, list[tuple[Record, Done]]()
        leader.writer.submit = lambda record, done: (
            commit(record, done) if record.entries else withheld.append((record, done))
        )  # type: ignore[method-assign]
        await cluster.kill("n2")
        await leader.propose(commands.Lease(QUEUE, 1, 1000))
        await cluster.start("n2")
        await until(lambda: bool(withheld))
        clocks[leader.config.node_id] = 4.5
        await until(lambda: leader._applier.leading_term is None)
        leader.writer.submit = commit  # type: ignore[method-assign]
        for one in withheld:
            commit(*one)
        await until(lambda: leader.stale().ready(QUEUE) == 1)
        assert leader.status().role == "leader"


async def test_a_follower_confirms_its_leader_during_a_long_commit(tmp_path: Path) -> None:
    clocks: dict[str, float] = {}
    async with replicas(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0)) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        followers = [replica for replica in cluster.running.values() if replica is not leader]
        commits = [LongCommit(replica, clocks) for replica in followers]
        pending = leader.propose(enqueue(b"2"))
        for commit in commits:
            await commit.takes(1.0)
        view = await leader.read()
        assert view.ready(QUEUE) == 1
        assert not pending.done()
        for commit in commits:
            commit.land()
        await pending


async def test_nodes_that_stop_together_do_not_wait_for_a_new_leader(tmp_path: Path) -> None:
    """Each follower stops too, so none can take over. The clock stands still: the leader must give up because no
    follower is connected, not because its time for handing over has passed."""
    async with replicas(tmp_path) as cluster:
        await cluster.leader()
        stopped_at = steady()
        cluster.monotonic = lambda _name: stopped_at
        stopping = [asyncio.create_task(cluster.stop(name)) for name in list(cluster.running)]
        try:
            await until(lambda: all(task.done() for task in stopping))
        finally:
            cluster.monotonic = lambda _name: steady()
            await asyncio.gather(*stopping)


async def test_a_node_stops_under_constant_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It always has changes to write, or a commit that runs."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(name for name, replica in cluster.running.items() if replica is not leader)
        pending = property(lambda _overlay: 1, lambda _overlay, _bytes: None)
        monkeypatch.setattr(Overlay, "pending_bytes", pending, raising=False)
        async with asyncio.timeout(5):
            await cluster.stop(follower)


async def test_clients_are_answered_when_an_entry_cannot_be_added_to_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))

        def fail(_command: bytes) -> int:
            raise AssertionError("broken")

        monkeypatch.setattr(leader._raft, "propose", fail)
        async with asyncio.timeout(5):
            with pytest.raises(OutcomeUnknown):
                await leader.propose(enqueue(b"2"))
        assert "n1" in cluster.fatal


@pytest.mark.sweep
async def test_a_transfer_to_a_disconnected_node_is_refused_at_once(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        target = next(name for name, replica in cluster.running.items() if replica is not leader)
        await cluster.kill(target)
        await until(lambda: not next(peer for peer in leader.status().peers if peer.id == target).reachable)
        with pytest.raises(OutcomeUnknown, match=f"{target} does not answer"):
            await leader.transfer(target)
        with pytest.raises(ChangeRefused, match="n9 does not vote"):
            await leader.transfer("n9")
        assert not leader._raft.transferring
        await leader.propose(enqueue(b"1"))


async def test_a_killed_node_of_the_previous_release_was_not_stopped(tmp_path: Path) -> None:
    async with replicas(tmp_path, machine_version=VERSION_MAX - 1) as cluster:
        older = await cluster.leader()
        gone, upgraded = (name for name, replica in cluster.running.items() if replica is not older)
        await cluster.kill(upgraded)
        newer = await cluster.start(upgraded, machine_version=VERSION_MAX)
        await until(lambda: newer._peers.reachable(gone) and older._peers.reachable(gone))
        await cluster.kill(gone)
        await until(lambda: not newer._peers.reachable(gone))
        stopping = [peer.stopping for replica in (older, newer) for peer in replica.status().peers if peer.id == gone]
        assert stopping == [False, False]


async def test_a_new_folder_does_not_inherit_the_shutdown_of_the_old_one(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        await cluster.leader()
        members = cluster.running["n1"]._members
        await until(lambda: members.peers.reachable("n2"))
        members._receive("n2", {"type": "stopping"})
        assert members.is_stopping("n2")
        members.peers.hello_of("n2").node_uuid = "another"  # each folder counts its starts from the beginning
        assert members.is_stopping("n2") is False


async def test_a_read_uses_the_round_of_an_entry_in_the_same_cycle(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        await leader.propose(enqueue(b"1"))
        await until(lambda: leader._write_started_at is None)  # both followers can be faster than the leader's disk
        leader._raft.broadcast()  # no heartbeat is due now
        rounds = leader._raft.round
        alone = leader.read()
        leader._run()
        assert leader._raft.round == rounds + 1
        await alone
        await until(lambda: leader._write_started_at is None)
        leader._raft.broadcast()
        rounds = leader._raft.round
        read, written = leader.read(), leader.propose(enqueue(b"2"))
        leader._run()
        assert leader._raft.round == rounds + 1
        await asyncio.gather(read, written)


@pytest.mark.sweep
async def test_the_acknowledged_index_of_a_node_is_known_after_a_restart(tmp_path: Path) -> None:
    """Without it, an old copy of that node's folder would be admitted."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        name = leader.config.node_id

        def kept(other: str) -> int:
            known = Roster(leader.environment.log.named.get("roster")).get(other)
            return 0 if known is None else known.match

        for number in range(10):
            await leader.propose(enqueue(str(number).encode()))
        last = leader.status().last_index
        async with asyncio.timeout(20):
            while not all(kept(other) >= last for other in cluster.voters if other != name):
                leader._save_roster = True  # as once a second
                await leader.propose(enqueue(b"more"))


async def test_close_waits_for_a_running_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread that reads a closed memory map would end the process."""
    begun, ended = threading.Event(), threading.Event()
    hashing = digest.TablesState.step

    def slowly(state: digest.TablesState, chunks: int) -> str | None:
        begun.set()
        time.sleep(0.05)
        found = hashing(state, chunks)
        ended.set()
        return found

    monkeypatch.setattr(digest.TablesState, "step", slowly)
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        asked = asyncio.create_task(leader.digest(within=0.0))
        await until(begun.is_set)
        await cluster.kill("n1")
        assert ended.is_set()
        await asked


@pytest.mark.sweep
async def test_the_acknowledged_index_is_known_before_the_client_is_answered(tmp_path: Path) -> None:
    """Otherwise an old copy of the folder, without just that entry, would be admitted until the next heartbeat."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        for _ in range(20):
            committed = await leader.propose(enqueue(b"1"))
            known = [leader._roster.get(node).match for node in cluster.voters if node != leader.config.node_id]
            assert max(known) >= committed.index


async def test_clients_that_were_answered_together_share_the_next_entry_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposal_batching, "_SECONDS_MAX", 60)
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        leader._applier.proposals._last_entry_commands, leader._applier.proposals._last_latency = 4, 120
        proposed = []
        for _ in range(4):
            proposed.append(leader.propose(enqueue(b"1")))
            await asyncio.sleep(0)
        assert len({one.index for one in await asyncio.gather(*proposed)}) == 1
