"""The state machine as a whole: entries, invariants and restarts."""

import pytest

from raftq.queues import keys, records
from raftq.queues.commands import Ack, DefineQueue, Enqueue, EnqueuePart, Lease, QueueSettings, Slots
from raftq.queues.machine import InvariantBroken
from raftq.replication.state_machine import Meta
from tests.queues.conftest import QUEUE, Driver, blob


def test_an_entry_is_never_applied_twice(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.restart()
    driver.index -= 1
    with pytest.raises(InvariantBroken, match="entry 2 after 2"):
        driver.enqueue(b"a")


def test_an_entry_must_be_ended(driver: Driver) -> None:
    driver.machine.run(driver.next_meta(), DefineQueue(QUEUE, QueueSettings()))
    with pytest.raises(InvariantBroken, match="is open"):
        driver.machine.run(driver.next_meta(), DefineQueue(QUEUE, QueueSettings()))


def test_an_entry_without_commands_changes_nothing(driver: Driver) -> None:
    before = dict(driver.txn.values)
    driver.machine.end_entry(Meta(7, 0, 1, 0, 0))
    assert driver.txn.values == before


def test_a_message_freed_twice_ends_the_process(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    driver.settle(leased, 0)
    key = driver.keys(keys.LEASE)[0]
    lease = records.decode_lease(driver.txn.values[key])
    lease.settled = lease.acked = b""
    driver.txn.values[key] = records.encode(lease)
    with pytest.raises(InvariantBroken, match="messages that are gone"):
        driver.settle(leased, 0)


def test_dropping_the_caches_does_not_change_the_tables(driver: Driver, monkeypatch) -> None:
    """The tables are equal whether the caches hold everything or nothing."""
    other = Driver()
    for cache in ("queue_store._CACHE_MAX", "blocks._CACHE_BYTES_MAX", "timer_index._CACHES_MAX", "hooks._CACHE_MAX"):
        monkeypatch.setattr(f"raftq.queues.{cache}", 0)
    for each in (driver, other):
        for at in range(6):
            each.do(Enqueue(f"default/{at % 3}", [EnqueuePart(at % 2, 0, blob(b"a", b"b", b"c"))]))
            leased = each.do(Lease(f"default/{at % 3}", 2))
            each.do(Ack(f"default/{at % 3}", leased.queue_number, [Slots(leased.lease_id, [0])]))
        if each is driver:
            monkeypatch.undo()
    assert driver.txn.values == other.txn.values
