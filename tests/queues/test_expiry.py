"""The steps of `Expire` are bounded, and finish."""

import pytest

from raftq.queues import expiry, keys
from raftq.queues.blocks import SWEEP_INTERVAL_MS
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Nack,
    QueueSettings,
    RequestKey,
    Slots,
)
from raftq.queues.replies import Expired, LeasedRange, QueueReady
from raftq.queues.reply_cache import SHARED_MS_MAX
from tests.queues.conftest import QUEUE, Driver, blob


def test_nothing_due_does_nothing(driver: Driver) -> None:
    assert driver.do(Expire()) == Expired(0, 0, 0, more=False)
    assert driver.effects == []


def test_a_lease_is_returned_in_steps(driver: Driver) -> None:
    driver.enqueue(*[b"x"] * 10)
    leased = driver.lease(lease_ms=1_000)
    driver.lease_ms += 1_000
    assert driver.do(Expire(4)) == Expired(4, 0, 0, more=True)
    assert driver.lease(2).ranges == [LeasedRange(0, 1, 2, 2, 1)]
    assert driver.settle(leased, 3, 4) == [1, 0]
    assert driver.do(Expire(100)) == Expired(5, 0, 0, more=False)
    assert driver.info().ready == 7


def test_a_settled_lease_costs_a_step_too(driver: Driver) -> None:
    """Most expired leases are settled. Removing thousands of them at once would block the event loop."""
    driver.enqueue(*[b"a"] * 6)
    for _ in range(3):
        driver.settle(driver.lease(2), 0, 1)
    driver.lease_ms += 30_000
    assert driver.do(Expire(2)) == Expired(0, 0, 0, more=True)
    assert len(driver.keys(keys.LEASE)) == 1
    assert driver.do(Expire(2)) == Expired(0, 0, 0, more=False)


def test_a_large_lease_record_uses_up_more_of_a_step(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The record of such a lease names each message with a replace key."""
    monkeypatch.setattr(expiry, "LEASE_BYTES_PER_UNIT", 50)
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*[b"x"] * 40), replace_keys=[f"k{at}" for at in range(40)])]))
    for _ in range(2):
        driver.settle(driver.lease(20), *range(19))
    driver.lease_ms += 30_000
    assert driver.do(Expire(4)) == Expired(1, 0, 0, more=True)
    assert driver.do(Expire(4)) == Expired(1, 0, 0, more=False)


def test_delayed_messages_become_ready_in_steps(driver: Driver) -> None:
    driver.enqueue(*[b"x"] * 5, delay_ms=1_000)
    driver.wall_ms += 1_000
    assert driver.do(Expire(2)) == Expired(0, 2, 0, more=True)
    assert (driver.info().ready, driver.info().delayed) == (2, 3)
    driver.restart()
    assert driver.do(Expire(10)) == Expired(0, 3, 0, more=False)
    assert driver.lease().ranges == [LeasedRange(0, 1, 5, 1, 0)]


def test_every_queue_with_new_messages_is_announced(driver: Driver) -> None:
    for key in ("default/b", "default/a"):
        driver.do(Enqueue(key, [EnqueuePart(0, 1_000, blob(b"x"))]))
    driver.wall_ms += 1_000
    driver.do(Expire())
    assert driver.effects == [QueueReady("default/b", 1), QueueReady("default/a", 1)]


def test_dedup_ids_and_requests_are_forgotten(driver: Driver) -> None:
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"x"), None, ["id"])], RequestKey("r", 400_000)))
    assert driver.machine.next_due() == (None, driver.wall_ms + 300_000)
    driver.wall_ms += 400_000
    assert driver.do(Expire(1)) == Expired(0, 0, 1, more=True)
    assert driver.do(Expire(1)) == Expired(0, 0, 1, more=False)
    assert driver.keys(keys.DEDUP) == driver.keys(keys.REQUEST) == driver.keys(keys.WALL_TIMER) == []


def test_the_remains_of_a_deleted_queue_are_removed_in_steps(driver: Driver) -> None:
    for at in range(4):
        driver.do(
            Enqueue(
                QUEUE,
                [EnqueuePart(0, 0, blob(b"x", b"y"), None, [f"{at}", None])],
                RequestKey(f"{at}", SHARED_MS_MAX + 1),
            )
        )
        driver.enqueue(b"late", delay_ms=1_000)
    leased = driver.lease(3)
    driver.settle(leased, 0)
    driver.settle(leased, 1, kind=Nack)
    assert driver.do(DeleteQueue(QUEUE)).messages == 11
    assert driver.machine.next_due()[1] == 0
    steps = 0
    while driver.do(Expire(3)).more:
        steps += 1
    assert steps > 5
    driver.wall_ms += SWEEP_INTERVAL_MS  # the ack has scheduled a sweep
    assert not driver.do(Expire(3)).more
    assert driver.machine.next_due() == (None, None)
    assert [key for key in driver.txn.values if key[:1] != keys.CLUSTER] == []


def test_the_lease_of_a_deleted_queue_expires_without_effect(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.lease(lease_ms=1_000)
    driver.do(DeleteQueue(QUEUE))
    driver.enqueue(b"b")
    driver.lease_ms += 1_000
    assert driver.do(Expire()).leases == 0
    assert driver.info().ready == 1


def test_a_queue_deleted_in_the_entry_of_an_ack_leaves_no_bitmap(driver: Driver) -> None:
    """The bitmap waits in memory until the end of the entry. It must not be written after its batch was removed."""
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    ack = Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    driver.together(ack, DeleteQueue(QUEUE), Expire())
    assert driver.keys(keys.REMOVED) == driver.keys(keys.BLOCK) == []


def test_a_shorter_dedup_window_applies_to_new_messages(driver: Driver) -> None:
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"x"), None, ["old"])]))
    driver.do(DefineQueue(QUEUE, QueueSettings(dedup_window_ms=10)))
    driver.wall_ms += 20
    assert driver.do(Expire()).records_removed == 0
    assert driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"x"), None, ["old"])])).positions == [(0, 1, True)]
