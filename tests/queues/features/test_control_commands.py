"""A new incarnation makes leased messages ready, and old receipts and fences invalid."""

import pytest

from raftq.queues import keys
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Extend,
    Lease,
    Nack,
    QueueSettings,
    Release,
    RequestKey,
)
from raftq.queues.features.control_commands import IDS_SKIPPED, first_unused_id
from raftq.queues.replies import GONE, Incarnated, LeasedRange, QueueReady
from raftq.replication.commands import Incarnate
from raftq.storage.memory_transaction import MemoryTxn
from tests.queues.conftest import QUEUE, Driver, blob

EXACT_IN_JSON = 1 << 53
KINDS = [Ack, Nack, Release, Extend]


def test_leased_messages_are_ready_without_a_failure(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c", b"d")
    driver.settle(driver.lease(1), 0, kind=Nack)
    leased = driver.lease(3)
    driver.settle(leased, 1)
    assert driver.do(Incarnate()) == Incarnated(1, 2)
    assert driver.effects == [QueueReady(QUEUE, 3)]
    assert driver.keys(keys.LEASE) == driver.keys(keys.DEADLINE) == []
    assert driver.next_work() == (None, None)
    info = driver.info()
    assert (info.ready, info.leased, info.released, info.expired) == (3, 0, 2, 0)
    again = driver.lease()
    assert again.ranges == [LeasedRange(0, 1, 1, 3, 1), LeasedRange(0, 3, 1, 2, 0), LeasedRange(0, 4, 1, 1, 0)]
    assert driver.bodies(again) == [b"a", b"c", b"d"]


@pytest.mark.parametrize("kind", KINDS)
def test_receipts_from_before_are_gone_settled_or_not(driver: Driver, kind: type) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    driver.settle(leased, 0)
    driver.do(Incarnate())
    driver.restart()
    assert driver.settle(leased, 0, 1, kind=kind) == [GONE, GONE]
    assert driver.lease().ranges == [LeasedRange(0, 2, 1, 2, 0)]
    assert driver.settle(leased, 0, 1, kind=kind) == [GONE, GONE]


def test_every_queue_gets_new_lease_ids(driver: Driver) -> None:
    driver.do(Enqueue("default/a", [EnqueuePart(0, 0, blob(b"x", b"y"))]))
    first = driver.do(Lease("default/a", 1))
    seen = [first.lease_id]
    for incarnation in (1, 2):
        assert driver.do(Incarnate()).incarnation == incarnation
        driver.restart()
        driver.do(Enqueue(f"default/new{incarnation}", [EnqueuePart(0, 0, blob(b"x"))]))
        for key in ("default/a", f"default/new{incarnation}"):
            seen.append(driver.do(Lease(key, 1)).lease_id)
            assert incarnation << 32 < seen[-1] < EXACT_IN_JSON
    assert seen == sorted(set(seen))


@pytest.mark.parametrize("elapsed_ms", [1, 60_000, 3_600_000])
def test_a_backup_restored_twice_never_repeats_a_receipt(driver: Driver, elapsed_ms: int) -> None:
    """A worker of the first restored cluster must not settle a message that another worker holds in the second."""
    driver.enqueue(b"a", b"b")
    driver.lease(1)
    backup, index = dict(driver.txn.values), driver.index
    driver.do(Incarnate())
    late = driver.lease()
    driver.txn, driver.index = MemoryTxn(), index
    for key, value in backup.items():
        driver.txn.put(key, value)
    driver.restart()
    driver.wall_ms += elapsed_ms
    driver.do(Incarnate())
    again = driver.lease()
    assert again.lease_id > late.lease_id
    assert driver.settle(late, 0) == [GONE]


@pytest.mark.sweep
def test_lease_ids_stay_exact_in_json_for_a_million_incarnations() -> None:
    last_lease = 0
    for _ in range(1 << 20):
        last_lease = first_unused_id(last_lease, 1 << 60)
    assert last_lease < EXACT_IN_JSON


def test_lease_ids_skip_a_gap_even_with_a_wrong_clock() -> None:
    assert first_unused_id(7, 0) == 7 + IDS_SKIPPED
    assert first_unused_id(1 << 52, 1_700_000_000_000) == (1 << 52) + IDS_SKIPPED


def test_a_retried_lease_of_an_old_incarnation_holds_nothing(driver: Driver) -> None:
    driver.enqueue(b"a")
    request = RequestKey("r", 600_000)
    before = driver.lease(request=request)
    driver.do(Incarnate())
    again = driver.lease(request=request)
    assert (again.lease_id, again.repeated) == (before.lease_id, True)
    assert driver.machine.deliveries(again) == [None]
    assert driver.info().ready == 1


def test_a_paused_queue_announces_no_messages(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.lease()
    driver.do(DefineQueue(QUEUE, QueueSettings(paused=True)))
    assert driver.do(Incarnate()).released == 1
    assert driver.effects == []


def test_leases_of_a_deleted_queue_are_removed_too(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.lease()
    driver.do(DeleteQueue(QUEUE))
    assert driver.do(Incarnate()) == Incarnated(1, 0)
    while driver.do(Expire(1)).more:
        pass
    assert [key for key in driver.txn.values if key[:1] != keys.CLUSTER] == []


def test_an_extended_lease_ends_with_all_its_deadlines(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.lease()
    driver.settle(leased, 1, kind=Extend, lease_ms=90_000)
    assert driver.do(Incarnate()).released == 3
    assert driver.keys(keys.DEADLINE) == []


def test_delays_continue_after_a_new_incarnation(driver: Driver) -> None:
    driver.enqueue(b"a", delay_ms=1_000)
    driver.do(Incarnate())
    assert driver.info().delayed == 1
    driver.wall_ms += 1_000
    assert driver.do(Expire()).delays == 1
