import pytest

from raftq.queues import commands as c
from raftq.queues import keys, versions
from raftq.queues.acked_leases import ACKED_LEASE, ACKED_LEASE_TIMER, INTERVAL_MS
from raftq.queues.replies import DONE, GONE
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver


def acked_lease(driver: Driver, lease_ms: int = 1_000):
    driver.enqueue(b"1")
    lease = driver.lease(1, lease_ms)
    assert driver.settle(lease, 0) == [DONE]
    return lease


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_acked_lease_leaves_no_record_and_makes_no_step_due(driver: Driver, in_transaction: bool) -> None:
    driver.enqueue(b"1")
    lease = driver.lease(1)
    ack = c.Ack(QUEUE, lease.queue_number, [c.Slots(lease.lease_id, [0])])
    driver.do(c.Transact("default", [ack]) if in_transaction else ack)
    assert (driver.keys(keys.LEASE), driver.machine.next_due()) == ([], (None, None))
    assert driver.settle(lease, 0) == [DONE]


@pytest.mark.machine_version(versions.ACKED_LEASE_BITS - 1)
def test_an_older_version_keeps_the_record_and_the_upgrade_keeps_its_meaning(driver: Driver) -> None:
    lease = acked_lease(driver)
    assert (len(driver.keys(keys.LEASE)), driver.keys(ACKED_LEASE)) == (1, [])
    driver.do(SetVersion(versions.ACKED_LEASE_BITS))
    assert driver.settle(lease, 0) == [DONE]


def test_a_repeated_ack_is_done_until_the_deadline_even_after_shorter_leases_and_a_restart(driver: Driver) -> None:
    lease, deadline_ms = acked_lease(driver, 100_000), driver.lease_ms + 100_000
    acked_lease(driver)
    driver.restart()
    driver.lease_ms = deadline_ms
    driver.do(c.Expire())
    assert driver.settle(lease, 0, 1) == [DONE, GONE]
    driver.lease_ms += INTERVAL_MS
    assert driver.settle(lease, 0) == [GONE], "although the bitmap is not removed yet"
    acked_lease(driver)
    assert driver.settle(lease, 0) == [GONE], "a new bit does not revive the expired bits"


@pytest.mark.parametrize("kind", [c.Nack, c.Release, c.Reject, c.Extend])
def test_only_an_ack_can_repeat_an_ack(driver: Driver, kind: type) -> None:
    assert driver.settle(acked_lease(driver), 0, kind=kind) == [GONE]


def test_the_receipt_of_an_expired_lease_is_gone_beside_acked_leases_and_acks_nothing(driver: Driver) -> None:
    acked_lease(driver, 100_000)
    driver.enqueue(b"2")
    stale = driver.lease(1, 10)
    driver.lease_ms += 10
    driver.do(c.Expire())
    current = driver.lease(1)
    assert (driver.settle(stale, 0), driver.info().leased) == ([GONE], 1)
    assert (driver.settle(current, 0), driver.settle(stale, 0)) == ([DONE], [GONE])


def test_the_bit_of_another_queue_does_not_count(driver: Driver) -> None:
    lease = acked_lease(driver)
    other = driver.do(c.DefineQueue("default/other", c.QueueSettings())).queue_number
    assert driver.do(c.Ack("default/other", other, [c.Slots(lease.lease_id, [0])])).results == [bytes([GONE])]


def test_the_bitmaps_stay_bounded_without_any_expire_command_and_an_expire_removes_the_rest(driver: Driver) -> None:
    acked_lease(driver, 43_200_000)
    for _ in range(20):
        driver.do(c.DeleteQueue(QUEUE))  # the next queue has another number, and so another bitmap
        acked_lease(driver)
        driver.lease_ms += INTERVAL_MS
        assert len(driver.keys(ACKED_LEASE)) <= 3
    driver.lease_ms += 43_200_000
    driver.do(c.Expire())
    assert driver.keys(ACKED_LEASE) == driver.keys(ACKED_LEASE_TIMER) == []
