"""Clients are served round robin when more commands wait than an entry can hold."""

import asyncio
import random

import pytest

from raftq.queues import commands
from raftq.replication.proposals import ForwardedProposal, LocalProposal, Proposals
from raftq.replication.replica import NothingReady, Overloaded, ReplicaError
from raftq.replication.state_machine import NextEntry
from tests.replication.helpers import OWN, enter, names, proposals
from tests.support.waiting import until

#: One of a follower's client.
ASKED = ForwardedProposal("n2", 1, lambda *_: None)


def command(name: str, size: int = 0) -> bytes:
    return commands.encode(commands.Enqueue(name, [commands.EnqueuePart(0, None, bytes(size))], None, True))


def test_an_entry_that_takes_all_commands_keeps_their_order_of_arrival() -> None:
    pending = proposals()
    for number in range(3):
        pending.add(command(f"a{number}"), 1, OWN, "a")
        pending.add(command(f"b{number}"), 1, OWN, "b")
    assert names(enter(pending, 1)) == ["a0", "b0", "a1", "b1", "a2", "b2"]
    assert not pending.queued


async def test_an_early_lease_follows_its_enqueue_although_an_ack_of_its_worker_lingers() -> None:
    pending = proposals()
    pending.add(command("ack"), 1, ASKED, "worker", None, 3600)
    pending.add(command("enqueue"), 1, ASKED, "producer")
    pending.add(command("lease"), 1, ASKED, "worker")
    assert names(enter(pending, 1)) == ["ack", "enqueue", "lease"]


def test_a_lease_passes_the_backlog_of_a_producer_within_a_full_entry() -> None:
    pending = proposals(entry_bytes=10_000)
    for number in range(1000):
        pending.add(command(f"enqueue{number}", 100), 1, OWN, "producer")
    pending.add(command("lease"), 1, OWN, "worker")
    first = names(enter(pending, 1))
    assert first.index("lease") < len(first) / 4


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
def test_each_command_enters_once_with_its_own_waiter_and_in_the_order_of_its_client(seed) -> None:
    rand = random.Random(seed)
    pending, clients, log = proposals(entry_bytes=2000), [], []
    for index in range(1, 100):
        for _ in range(rand.randrange(12) if index < 30 else 0):
            clients.append(rand.choice("aaabc"))
            number = len(clients) - 1
            waiter = LocalProposal(number, None)
            pending.add(command(str(number), rand.randrange(600)), 1, waiter, clients[-1])
        numbers = list(map(int, names(enter(pending, index))))
        assert numbers == [waiter.command for waiter in pending.waiters(index, 1) or []]
        assert pending.queued or numbers == sorted(numbers)
        pending.on_committed(index)
        log += numbers
    assert sorted(log, key=clients.__getitem__) == sorted(range(len(clients)), key=clients.__getitem__)


@pytest.fixture
def answered() -> tuple[Proposals, asyncio.Event]:
    """Two clients were answered together after 10 ms. The event is set when an entry should be made."""
    times, due = iter([0.0] * 3), asyncio.Event()
    pending = proposals(lambda: next(times, 0.01), due.set)
    pending.add(command("a"), 1, OWN)
    pending.add(command("b"), 1, OWN)
    enter(pending, 1)
    pending.on_committed(1)
    return pending, due


async def test_commands_that_come_one_after_the_other_share_an_entry(answered: tuple[Proposals, asyncio.Event]) -> None:
    pending, due = answered
    for name in "abc":
        pending.add(command(name), 1, ASKED)
        assert not pending.is_entry_due
        await asyncio.sleep(0)
    await due.wait()
    assert names(enter(pending, 2)) == ["a", "b", "c"]


async def test_a_command_that_has_waited_for_others_does_not_wait_again(
    answered: tuple[Proposals, asyncio.Event],
) -> None:
    pending, due = answered
    pending.add(command("a"), 1, ASKED)
    await due.wait()
    pending.add(command("b"), 1, ASKED)
    assert pending.is_entry_due


def test_a_lone_command_waits_for_no_other() -> None:
    asked: list[bool] = []
    pending = proposals(schedule=lambda: asked.append(pending.is_entry_due))
    pending.add(command("a"), 1, OWN)
    enter(pending, 1)
    pending.add(command("a"), 1, ASKED)
    assert asked == [True]


def test_a_stopping_node_does_not_wait_for_commands_of_its_own() -> None:
    pending = proposals()
    pending.add(command("own"), 1, OWN)
    assert pending.idle
    enter(pending, 1)
    assert pending.idle
    pending.add(command("asked"), 1, ASKED, "a")
    assert not pending.idle
    enter(pending, 2)
    assert not pending.idle
    pending.on_applied(2, 1)
    assert pending.idle


def test_one_command_does_not_wait_for_a_thousand_of_another_client() -> None:
    pending = proposals(entry_bytes=10_000)
    for number in range(1000):
        pending.add(command(f"flood{number}", 100), 1, OWN, "flood")
    pending.add(command("quiet"), 1, OWN, "quiet")
    first = names(enter(pending, 1))
    assert "quiet" in first
    order = first
    while batch := enter(pending, 2):
        order += names(batch)
    order.remove("quiet")
    assert order == [f"flood{number}" for number in range(1000)]


def test_a_small_command_waits_for_one_large_one_at_most() -> None:
    pending = proposals(entry_bytes=1000, large_bytes=5000)
    for number in range(4):
        pending.add(command(f"large{number}", 4000), 1, OWN, "large")
    assert names(enter(pending, 1)) == ["large0"]
    assert enter(pending, 2) == []  # until the first is committed
    pending.add(command("small"), 1, OWN, "quiet")
    assert names(enter(pending, 2)) == ["small"]
    pending.on_committed(2)
    assert names(enter(pending, 3)) == ["large1"]


def test_a_large_command_enters_although_small_ones_never_end() -> None:
    now = 0.0
    pending = proposals(lambda: now, entry_bytes=1000, large_bytes=5000)
    pending.add(command("small"), 1, OWN, "a")
    assert names(enter(pending, 1)) == ["small"]
    pending.add(command("large", 6000), 1, OWN, "b")
    for index in range(2, 100):  # there is always an entry on its way to the followers
        now += 0.01
        pending.add(command("small"), 1, OWN, f"c{index}")
        if "large" in names(enter(pending, index)):
            return
        pending.on_committed(index - 1)
    pytest.fail("the large command never entered")


def test_only_a_client_with_a_full_share_is_refused() -> None:
    pending = proposals(waiting_commands=10)
    for _ in range(10):
        pending.add(command("a"), 1, ASKED, "flood")
    with pytest.raises(Overloaded):
        pending.add(command("a"), 1, ASKED, "flood")
    pending.add(command("a"), 1, OWN, "flood")
    pending.add(command("a"), 1, ASKED, "quiet")


def test_a_command_that_is_refused_at_its_turn_ends_and_others_go_on() -> None:
    pending, refused = proposals(), list[tuple[str, int, ReplicaError]]()

    def refuse(_entry: NextEntry) -> bool:
        raise NothingReady

    for number in range(2):
        asked = ForwardedProposal("n2", number, lambda *told: refused.append(told))
        pending.add(command(f"a{number}"), 1, asked, "a", refuse if number == 0 else None)
    assert names(enter(pending, 1)) == ["a1"]
    assert [(node, number, type(error)) for node, number, error in refused] == [("n2", 0, NothingReady)]
    assert pending.waiting_bytes == len(command("a1"))
    pending.on_committed(1)
    assert pending.waiting_bytes == 0


async def test_lingering_commands_precede_the_next_command_in_its_entry() -> None:
    due = asyncio.Event()
    pending = proposals(lambda: 0.0, due.set)
    for name in "ab":
        pending.add(command(name), 1, ASKED, "worker", None, 3600)
    assert (pending.is_entry_due, due.is_set()) == (False, False)
    pending.add(command("c"), 1, ASKED, "c")
    assert (pending.is_entry_due, due.is_set()) == (True, True)
    assert names(enter(pending, 1)) == ["a", "b", "c"]


async def test_a_lingering_command_gets_an_entry_of_its_own_in_the_end() -> None:
    due = asyncio.Event()
    pending = proposals(lambda: 0.0, due.set)
    for index in (1, 2):
        pending.add(command("a"), 1, ASKED, "", None, 0.001)
        await due.wait()
        due.clear()
        assert pending.is_entry_due
        assert names(enter(pending, index)) == ["a"]


@pytest.mark.parametrize("end", [lambda pending: pending.refuse_pending(None), lambda pending: enter(pending, 1)])
async def test_a_lingering_command_that_has_left_delays_no_later_command(end) -> None:
    pending = proposals()
    pending.add(command("a"), 1, ASKED, "", None, 3600)
    end(pending)
    pending.add(command("b"), 1, ASKED)
    assert pending.is_entry_due


@pytest.mark.parametrize(("appended_at", "waited"), [(5, 0), (20, 0), (23, 3)])
async def test_lingering_does_not_count_as_commit_latency(appended_at, waited) -> None:
    now = 0
    pending = proposals(lambda: now)
    pending.add(command("a"), 1, ASKED, "", None, 20)
    now = appended_at
    enter(pending, 1)
    now += 1
    pending.on_committed(1)
    assert (pending._stages.waited.sum, pending._stages.latency.sum) == (waited, waited + 1)


async def test_no_later_command_overtakes_a_lingering_command() -> None:
    """Otherwise an enqueue could be dropped as the duplicate of a unique job whose ack had already arrived."""
    pending, log = proposals(), list[str]()
    for index, (name, seconds) in enumerate([("a1", 3600), ("b1", 3600), ("a2", 0)], 1):
        pending.add(command(name), 1, ASKED, name[0], None, seconds)
        if pending.is_entry_due:
            log += names(enter(pending, index))
    await until(lambda: pending.is_entry_due or not pending.queued)
    assert log + names(enter(pending, 4)) == ["a1", "b1", "a2"]
