"""How many leases enter the log together."""

from functools import partial

import pytest

from raftq.queues import commands
from raftq.queues.commands import Enqueue, EnqueuePart, Lease
from raftq.queues.replicated_machine import LeaseBackpressure
from raftq.replication.state_machine import NextEntry
from tests.queues.conftest import QUEUE, Driver, blob
from tests.replication.helpers import OWN, names, proposals

MB = 1_000_000


@pytest.fixture
def driver() -> Driver:
    return Driver()


class Leader:
    """Makes entries of leases. Those up to `applied` are applied."""

    def __init__(self, driver: Driver) -> None:
        self.proposals = proposals()
        self._leases = LeaseBackpressure(driver.machine.view)
        self._applied = 0

    def lease(self, count: int, client: str = "") -> None:
        command = Lease(QUEUE, count)
        self.proposals.add(commands.encode(command), 3, OWN, client, partial(self._leases.may_enter, command))

    def entered(self, index: int, term: int = 1) -> list[bytes]:
        return self.proposals.build_entry(NextEntry(term, index, self._applied))

    def applied(self, index: int) -> None:
        self._applied = index


@pytest.mark.sweep
def test_leases_of_large_messages_wait_until_those_before_them_are_applied(driver: Driver) -> None:
    for _ in range(24):
        driver.enqueue(bytes(MB))
    leader = Leader(driver)
    for number in range(3):
        leader.lease(8, f"c{number}")
    assert len(leader.entered(1)) == 1
    assert len(leader.entered(2)) == 0
    driver.lease(8)
    leader.applied(1)
    assert len(leader.entered(2)) == 1


@pytest.mark.slow
def test_leases_of_small_messages_share_an_entry_however_long_the_queue_is(driver: Driver) -> None:
    for _ in range(100):
        driver.enqueue(*[bytes(600)] * 100)
    leader = Leader(driver)
    for number in range(50):
        leader.lease(8, f"c{number}")
    assert len(leader.entered(1)) == 50


@pytest.mark.sweep
def test_leases_count_the_messages_that_those_before_them_take(driver: Driver) -> None:
    """The sixth lease gets the large ones."""
    driver.enqueue(*[b"small"] * 500)
    for _ in range(5):
        driver.enqueue(bytes(MB))
    for _ in range(10):
        driver.enqueue(*[b"small"] * 1000)
    leader = Leader(driver)
    for number in range(30):
        leader.lease(100, f"c{number:02}")
    assert len(leader.entered(1)) == 6


@pytest.mark.sweep
def test_other_commands_do_not_wait_for_a_lease_of_large_messages(driver: Driver) -> None:
    for _ in range(16):
        driver.enqueue(bytes(MB))
    leader = Leader(driver)
    for client in "ab":
        leader.lease(8, client)
    leader.proposals.add(commands.encode(Enqueue("other", [EnqueuePart(0, None, blob(b"1"))])), 1, OWN, "c")
    assert names(leader.entered(1)) == [QUEUE, "other"]
    leader.applied(1)
    assert names(leader.entered(2)) == [QUEUE]


@pytest.mark.sweep
def test_a_new_leader_does_not_count_the_leases_of_the_last_one(driver: Driver) -> None:
    for _ in range(8):
        driver.enqueue(bytes(MB))
    leader = Leader(driver)
    leader.lease(8)
    assert len(leader.entered(1)) == 1
    leader.proposals.fail_appended()
    leader.lease(8)
    assert len(leader.entered(1, term=2)) == 1


def test_a_lease_does_not_enter_when_those_before_it_took_all_messages(driver: Driver) -> None:
    """Each would delay others by an entry of its own, since it counts as if it returned large messages."""
    driver.enqueue(bytes(MB))
    leader = Leader(driver)
    for _ in range(3):
        leader.lease(8, "workers")
    leader.proposals.add(commands.encode(Enqueue("other", [EnqueuePart(0, None, blob(b"1"))])), 1, OWN, "workers")
    assert names(leader.entered(1)) == [QUEUE]
    driver.lease(8)
    leader.applied(1)
    assert names(leader.entered(2)) == ["other"]
    assert not leader.proposals.queued
