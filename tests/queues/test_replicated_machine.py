"""The work of only the leader: refuse commands, and propose those that are due."""

from typing import Any

import pytest

from raftq.queues import commands
from raftq.queues.commands import (
    VERSION_MAX,
    CreateToken,
    DefineSchedule,
    Enqueue,
    EnqueuePart,
    Expire,
    Grant,
    Lease,
    RequestKey,
    Schedule,
    Tick,
)
from raftq.queues.features.clock_entries import INTERVAL_MS
from raftq.queues.features.tokens import NODE_TOKEN
from raftq.queues.replicated_machine import CLEANUP_INTERVAL_MS, EXPIRE_INTERVAL_MS, QueueMachine
from raftq.replication.commands import SetVersion
from raftq.replication.entries import Clocks
from raftq.replication.replica import DiskReserve, NothingReady, TokenRefused
from raftq.replication.state_machine import DetailedReply, Meta, RemoteClient
from raftq.storage.memory_transaction import MemoryTxn
from tests.queues.conftest import QUEUE, blob

FULL = DiskReserve("n1 is full")
NOBODY = RemoteClient("", b"", 0)
DIGEST = b"d" * 32


class Leader:
    """Applies each command in an entry of its own."""

    def __init__(self, **settings: Any) -> None:
        self.queues = QueueMachine(MemoryTxn(), **settings)
        self.index = 1
        self.clocks = Clocks(1_000, 1_700_000_000_000)
        meta = Meta(1, 0, 1, *self.clocks)
        self.queues.control(meta, SetVersion(VERSION_MAX))
        self.queues.end_entry(meta)
        assert self.later(0) == [Expire()]
        self.do(Expire())

    def do(self, command: commands.Command, *, asked: bool = False) -> Any:
        self.index += 1
        meta = Meta(self.index, 0, 1, *self.clocks)
        reply = self.queues.apply(meta, command, asked=asked)
        self.queues.end_entry(meta)
        return reply

    def later(self, ms: int) -> list[commands.Command]:
        """Time passes. Return what is due."""
        self.clocks = Clocks(self.clocks.lease_ms + ms, self.clocks.wall_ms + ms)
        return list(self.queues.due(self.clocks, has_room=True).commands)

    def admit(
        self, command: commands.Command, sender: RemoteClient | None = NOBODY, full: DiskReserve | None = None
    ) -> None:
        self.queues.admit(command, sender, full)


def enqueue(*bodies: bytes, delay_ms: int | None = None) -> Enqueue:
    return Enqueue(QUEUE, [EnqueuePart(0, delay_ms, blob(*bodies))])


@pytest.mark.parametrize("sender", [None, NOBODY])
def test_a_full_disk_refuses_only_commands_that_add_messages(sender: RemoteClient | None) -> None:
    leader = Leader()
    leader.do(enqueue(b"1"))
    leader.admit(Lease(QUEUE, 1), sender, FULL)
    with pytest.raises(DiskReserve):
        leader.admit(enqueue(b"2"), sender, FULL)


def test_a_lease_for_another_node_that_finds_nothing_is_refused_unless_it_may_be_repeated() -> None:
    leader = Leader()
    with pytest.raises(NothingReady):
        leader.admit(Lease(QUEUE, 1))
    leader.admit(Lease(QUEUE, 1, request=RequestKey("r", 1_000)))
    leader.do(enqueue(b"1"))
    leader.admit(Lease(QUEUE, 1))


def test_a_token_counts_until_it_expires() -> None:
    leader = Leader(needs_token=True)
    token = "0" * 12
    leader.do(CreateToken(token, DIGEST, "ada", "*", [Grant("produce", "*")], expires_ms=leader.clocks.wall_ms + 10))
    now_ms = leader.clocks.wall_ms
    leader.admit(enqueue(b"1"), RemoteClient(token, DIGEST, now_ms))
    for sender in (NOBODY, RemoteClient(token, bytes(32), now_ms), RemoteClient(token, DIGEST, now_ms + 10)):
        with pytest.raises(TokenRefused):
            leader.admit(enqueue(b"1"), sender)
        with pytest.raises(TokenRefused):
            leader.queues.admit(None, sender, None)


def test_a_follower_needs_no_token_only_for_its_own_release() -> None:
    leader, follower, release = Leader(needs_token=True), RemoteClient(*NODE_TOKEN, 0), commands.Release(QUEUE, 1, [])
    leader.admit(release, follower)
    leader.admit(commands.Guarded([], release), follower)
    for command, sender in (release, NOBODY), (commands.Ack(QUEUE, 1, []), follower), (None, follower):
        with pytest.raises(TokenRefused):
            leader.queues.admit(command, sender, None)


def test_only_the_client_who_asked_gets_the_bodies_of_a_lease() -> None:
    leader = Leader()
    leader.do(enqueue(b"1", b"22"))
    leased = leader.do(Lease(QUEUE, 1), asked=True)
    assert (leased.reply.ranges[0].count, len(leased.details), leased.size) == (1, 1, len(leased.details[0].data))
    assert not isinstance(leader.do(Lease(QUEUE, 1)), DetailedReply)


def test_steps_of_expire_pause_unless_one_has_left_something() -> None:
    leader = Leader()
    leader.do(enqueue(b"1", delay_ms=1_000))
    leader.do(enqueue(b"2", delay_ms=1_001))
    assert leader.later(999) == []
    assert leader.later(1) == [Expire()]
    leader.do(Expire())
    assert leader.later(1) == []
    assert leader.queues.due(leader.clocks, has_room=True).lease_ms == leader.clocks.lease_ms - 1 + EXPIRE_INTERVAL_MS
    assert leader.later(EXPIRE_INTERVAL_MS) == [Expire()]
    leader.do(Expire())
    for at in range(2):
        leader.do(enqueue(b"3", delay_ms=100 + at))
    assert leader.later(200) == [Expire()]
    leader.do(Expire(limit=1))
    assert leader.later(1) == [Expire()]


def enqueue_with_id(request_id: str) -> Enqueue:
    return Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"1"))], request=RequestKey(request_id, 1_000))


def test_expired_request_ids_cost_one_entry_in_each_cleanup_interval() -> None:
    leader = Leader()
    removed = []
    for second in range(3 * CLEANUP_INTERVAL_MS // 1000):
        leader.do(enqueue_with_id(str(second)))
        removed += [leader.do(command).records_removed for command in leader.later(1_000)]
    assert removed == [10, 10, 10]


def test_an_expired_request_id_drops_nothing_while_it_waits_for_the_cleanup() -> None:
    leader = Leader()
    leader.do(enqueue_with_id("r"))
    leader.do(enqueue_with_id("r"))
    assert leader.later(1_000) == []

    leader.do(enqueue_with_id("r"))
    assert leader.queues.view().ready(QUEUE) == 2

    # The cleanup of the first record must not take the id from the second.
    assert leader.do(Expire()).records_removed == 1
    leader.do(enqueue_with_id("r"))
    assert leader.queues.view().ready(QUEUE) == 2


def test_a_backlog_of_cleanups_continues_at_once() -> None:
    leader = Leader()
    for number in range(5):
        leader.do(enqueue_with_id(str(number)))
    assert leader.later(CLEANUP_INTERVAL_MS) == [Expire()]

    assert leader.do(Expire(limit=2)).more
    assert leader.later(0) == [Expire()]
    assert leader.do(Expire()).records_removed == 3
    assert leader.later(CLEANUP_INTERVAL_MS) == []


def test_schedules_do_not_tick_while_a_disk_is_full() -> None:
    leader = Leader()
    every_second = Schedule(None, "UTC", 1_000, QUEUE, None, EnqueuePart(0, None, blob(b"1")))
    leader.do(DefineSchedule("default/s", every_second, leader.clocks.wall_ms + 1_000))
    due = leader.queues.due(leader.clocks, has_room=True)
    assert (list(due.commands), due.wall_ms) == ([], leader.clocks.wall_ms + 1_000)
    [tick] = leader.later(1_000)
    assert isinstance(tick, Tick)
    assert not leader.queues.due(leader.clocks, has_room=False).commands


@pytest.mark.parametrize("timer", ["open lease", "rate window"])
def test_a_quiet_leader_stores_the_time_while_a_timer_depends_on_it(timer: str) -> None:
    leader, has_rate = Leader(), timer == "rate window"
    options = {"rate": 1, "rate_ms": 60_000} if has_rate else {}
    leader.do(commands.DefineQueueWithOptions(QUEUE, commands.QueueSettings(), options=options))
    leader.do(enqueue(b"1"))
    assert leader.do(commands.LeaseBy(QUEUE, 1, 60_000, settle=has_rate, worker="w")).ranges
    for _ in range(3):
        assert leader.queues.due(leader.clocks, has_room=True).lease_ms == leader.clocks.lease_ms + INTERVAL_MS
        assert leader.later(INTERVAL_MS - 1) == []
        assert leader.later(1) == [Expire()]
        leader.do(Expire())
    assert INTERVAL_MS < 10_000
    assert leader.queues.before_stop() == Expire()


def test_a_quiet_leader_writes_nothing_for_settled_leases() -> None:
    leader = Leader()
    leader.do(enqueue(b"1", b"2", b"3"))
    leased = leader.do(commands.LeaseBy(QUEUE, 2, 3_600_000, worker="w"))
    leader.do(commands.Ack(QUEUE, leased.queue_number, [commands.Slots(leased.lease_id, [0, 1])]))
    while leader.later(600_000):  # the compaction of the block
        leader.do(Expire())
    assert leader.queues.due(leader.clocks, has_room=True).lease_ms == 3_601_000
    assert leader.queues.before_stop() is None


def test_after_a_downtime_the_first_entry_corrects_the_reported_deadlines_at_once() -> None:
    leader = Leader()
    leader.do(enqueue(b"1"))
    leader.do(commands.LeaseBy(QUEUE, 1, 60_000, worker="w"))
    leader.clocks = Clocks(leader.clocks.lease_ms, leader.clocks.wall_ms + 3_600_000)
    assert leader.later(0) == [Expire()]
