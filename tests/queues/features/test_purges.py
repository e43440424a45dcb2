"""Purges, and deletions of single messages."""

from typing import Any

import pytest

from raftq.queues import keys, versions
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteMessage,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    Nack,
    PurgeQueue,
    PurgeQueueAndIds,
    QueueSettings,
    RequestKey,
)
from raftq.queues.replies import DONE, GONE, Enqueued, Expired, LeasedRange, MessageDeleted, Purged, Refused
from raftq.queues.reply_cache import SHARED_MS_MAX
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

LEASED = Refused("leased", "the message is leased: ack it, or wait until its lease expires")
UNKNOWN = Refused("unknown_message", "there is no such message")


def delete(driver: Driver, number: int, priority: int = 0, queue_number: int | None = None) -> Any:
    found = driver.info().number if queue_number is None else queue_number
    return driver.do(DeleteMessage(QUEUE, found, priority, number))


def test_long_records_cost_the_steps_after_a_purge_more(driver: Driver) -> None:
    """The whole record is read, whether or not it is needed."""
    for _ in range(6):
        driver.enqueue(b"x" * 4_096)
    driver.do(PurgeQueue(QUEUE))
    assert [driver.do(Expire(6)) for _ in range(4)] == [
        Expired(0, 0, 2, more=True),
        Expired(0, 0, 2, more=True),
        Expired(0, 0, 2, more=True),
        Expired(0, 0, 0, more=False),
    ]


def test_a_purge_removes_ready_delayed_and_leased_messages(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    driver.enqueue(b"late", delay_ms=1_000)
    leased = driver.lease(1)
    assert driver.do(PurgeQueue(QUEUE)) == Purged(4)
    info = driver.info()
    assert (info.ready, info.leased, info.delayed, info.bytes) == (0, 0, 0, 0)
    assert (info.enqueued, info.delivered, info.removed) == (4, 1, 4)
    assert driver.settle(leased, 0) == [GONE]
    assert driver.machine.view().message(QUEUE, 0, 1) is None
    assert driver.do(PurgeQueue(QUEUE)) == Purged(0)
    driver.enqueue(b"d")
    assert driver.lease().ranges == [LeasedRange(0, 5, 1, 1, 0)]
    assert driver.do(PurgeQueue("default/none")).reason == "unknown_queue"


def test_the_remains_of_a_purge_are_removed_in_steps(driver: Driver) -> None:
    for number in range(10):
        driver.enqueue(b"x", delay_ms=1_000 * number)
    driver.lease()
    driver.do(PurgeQueue(QUEUE))
    driver.enqueue(b"new")
    assert driver.machine.next_due()[1] == 0
    steps = 0
    while driver.machine.next_due()[1] == 0:
        assert driver.do(Expire(4)).records_removed <= 4
        driver.restart()
        steps += 1
    assert steps == 6  # 10 batches, 9 delays, 1 lease, and the mark together with the last of them
    assert [keys.queue_of(key) for key in driver.keys(keys.BLOCK)] == [driver.info().number]
    assert driver.machine.next_due() == (None, None)


def test_settings_dedup_ids_and_requests_outlive_a_purge(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(lease_ms=7)))
    first = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), None, ["id"])])
    number = driver.do(first).queue_number
    request = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"b"))], RequestKey("r", SHARED_MS_MAX + 1))
    driver.do(request)
    lease = Lease(QUEUE, 1, None, RequestKey("r", SHARED_MS_MAX + 1))
    leased = driver.do(lease)
    for _ in range(2):
        driver.do(PurgeQueue(QUEUE))
        assert driver.info().settings.lease_ms == 7
        assert driver.do(first) == Enqueued(driver.info().number, None, [(0, 1, True)], queue_numbers=[number])
        assert driver.do(request).repeated
        again = driver.do(lease)
        assert (again.repeated, again.lease_id) == (True, leased.lease_id)
        assert driver.machine.deliveries(again) == [None]
        assert driver.info().ready == 0
        driver.enqueue(b"more")
        while driver.machine.next_due()[1] == 0:
            driver.do(Expire())
    driver.do(DeleteQueue(QUEUE))
    while driver.machine.next_due()[1] == 0:
        driver.do(Expire())
    assert not driver.keys(keys.DEDUP)
    assert not driver.keys(keys.REQUEST)


def test_a_purge_with_ids_forgets_them_and_keeps_the_first_replies(driver: Driver) -> None:
    same = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), None, ["id"])])
    sent = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"b"), None, ["other"])], RequestKey("r", 60_000))
    first, [_, place, _] = driver.do(sent), driver.do(same).positions[0]
    assert driver.do(same).positions == [(0, place, True)]
    driver.do(PurgeQueueAndIds(QUEUE))
    assert driver.do(same).positions == [(0, place + 1, False)]
    assert driver.do(same).positions == [(0, place + 1, True)]
    again = driver.do(sent)
    assert (again.repeated, again.queue_number) == (True, first.queue_number)
    assert driver.info().ready == 1


def test_an_empty_queue_forgets_ids_too(driver: Driver) -> None:
    same = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), None, ["id"])])
    for _ in range(2):
        assert driver.do(same).positions[0][2] is False
        driver.settle(driver.lease(), 0)
        assert driver.do(PurgeQueueAndIds(QUEUE)) == Purged(0)
    driver.do(DeleteQueue(QUEUE))
    while driver.machine.next_due()[1] == 0:
        driver.do(Expire())
    assert not driver.keys(keys.DEDUP)
    assert not driver.keys(keys.DEDUP_FLOOR)


def test_forgotten_ids_leave_room_in_a_full_queue(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_messages=1)))
    same = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), None, ["id"])])
    driver.do(same)
    driver.do(PurgeQueueAndIds(QUEUE))
    driver.enqueue(b"b")
    assert driver.do(same).reason == "full"


@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.machine_version(1)
def test_ids_are_forgotten_when_every_node_knows_how(driver: Driver, partitions: int | None) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(), partitions=partitions))
    same = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), None, ["id"])])
    driver.do(same)
    assert driver.do(PurgeQueueAndIds(QUEUE)).reason == "conflict"
    assert driver.info().ready == 1
    driver.do(SetVersion(versions.AWS))
    assert driver.do(PurgeQueueAndIds(QUEUE)) == Purged(1)
    assert driver.do(same).positions[0][2] is False
    assert driver.info().ready == 1


def test_a_retried_purge_keeps_newer_messages(driver: Driver) -> None:
    driver.enqueue(b"a")
    purge = PurgeQueue(QUEUE, RequestKey("p", 60_000))
    assert driver.do(purge) == Purged(1)
    driver.enqueue(b"b")
    assert driver.do(purge) == Purged(1)
    assert driver.info().ready == 1


@pytest.mark.machine_version(1)
def test_a_purge_that_is_retried_after_an_upgrade_keeps_newer_messages(driver: Driver) -> None:
    request = RequestKey("p", 60_000)
    driver.enqueue(b"a")
    driver.do(PurgeQueue(QUEUE, request))
    driver.do(SetVersion(versions.AWS))
    driver.enqueue(b"b")
    assert driver.do(PurgeQueueAndIds(QUEUE, request)) == Purged(1)
    assert driver.info().ready == 1


def test_a_purge_in_the_entry_of_its_messages(driver: Driver) -> None:
    enqueue = Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a", b"b"))])
    replies = driver.together(enqueue, Lease(QUEUE, 1), PurgeQueue(QUEUE), enqueue)
    assert replies[2] == Purged(2)
    assert driver.lease().ranges == [LeasedRange(0, 3, 2, 1, 0)]


@pytest.mark.sweep
@pytest.mark.parametrize("number", range(1, 10))
def test_a_waiting_message_can_be_deleted_from_any_position(driver: Driver, number: int) -> None:
    for first in (1, 4, 7):
        driver.enqueue(*[b"%d" % at for at in range(first, first + 3)])
    assert delete(driver, number) == MessageDeleted()
    assert delete(driver, number) == UNKNOWN
    info = driver.info()
    assert (info.ready, info.removed) == (8, 1)
    left = [at for at in range(1, 10) if at != number]
    assert [int(body) for body in driver.bodies(driver.lease(4))] == left[:4]
    assert [int(body) for body in driver.bodies(driver.lease())] == left[4:]


@pytest.mark.sweep
@pytest.mark.parametrize("number", range(1, 10))
def test_a_message_can_be_deleted_before_and_after_the_head(driver: Driver, number: int) -> None:
    for first in (1, 4, 7):
        driver.enqueue(*[b"%d" % at for at in range(first, first + 3)])
    leased = driver.lease(5)
    driver.settle(leased, 1, 2, 4, kind=Nack)
    held = (1, 4)
    assert delete(driver, number) == (LEASED if number in held else MessageDeleted())
    gone = () if number in held else (number,)
    left = [at for at in range(1, 10) if at not in held and at not in gone]
    assert [int(body) for body in driver.bodies(driver.lease())] == left
    assert driver.settle(leased, 0, 3) == [DONE, DONE]


def test_many_single_messages_can_be_deleted(driver: Driver) -> None:
    driver.enqueue(*[b"%d" % at for at in range(1, 51)])
    driver.enqueue(*[b"%d" % at for at in range(51, 101)], priority=3)
    for number in range(2, 101, 3):
        assert delete(driver, number, 3 if number > 50 else 0) == MessageDeleted()
    assert sorted(int(body) for body in driver.bodies(driver.lease())) == [
        number for number in range(1, 101) if (number - 2) % 3
    ]


def test_a_delayed_message_can_be_deleted(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c", delay_ms=1_000)
    assert delete(driver, 2) == MessageDeleted()
    assert (driver.info().delayed, driver.machine.next_due()) == (2, (None, driver.wall_ms + 1_000))
    for number in (1, 3):
        delete(driver, number)
    assert (driver.info().delayed, driver.info().bytes, driver.next_work()) == (0, 0, (None, None))


def test_invalid_message_ids_are_refused(driver: Driver) -> None:
    driver.enqueue(b"a")
    assert delete(driver, 1, priority=1) == UNKNOWN
    assert delete(driver, 2) == UNKNOWN
    assert delete(driver, 0) == UNKNOWN
    assert delete(driver, 1, priority=-1) == UNKNOWN
    assert delete(driver, 1, priority=10) == UNKNOWN
    assert delete(driver, 1, queue_number=2) == UNKNOWN
    assert driver.do(DeleteMessage("default/none", 1, 0, 1)).reason == "unknown_queue"
    driver.settle(driver.lease(), 0, kind=Ack)
    assert delete(driver, 1) == UNKNOWN
