"""Which worker has leased which messages, and since when."""

from typing import Any

import pytest

from raftq.queues import keys, message_format
from raftq.queues.active_leases import ActiveLease
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Extend,
    Lease,
    LeaseBy,
    LeaseGroupsBy,
    Nack,
    PurgeQueue,
    QueueSettings,
    Reject,
    Release,
    RequestKey,
    Slots,
)
from raftq.queues.replies import Refused
from raftq.replication.commands import Incarnate, SetVersion
from tests.queues.conftest import QUEUE, Driver

START_MS = 1_700_000_000_000


def take(driver: Driver, count: int = 1, worker: str = "w1", **options: Any) -> Any:
    return driver.do(LeaseBy(QUEUE, count, 10_000, worker=worker, **options))


def held(driver: Driver, key: str = QUEUE) -> list[tuple[str, int]]:
    """Return (worker, number of messages) of each lease."""
    return [(one.worker, one.messages) for one in driver.machine.view().active_leases(key, 100)]


def test_a_lease_keeps_its_worker_and_its_begin_over_a_restart(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    leased = take(driver, 3)
    driver.settle(leased, 0)
    driver.wall_ms += 4_000
    driver.lease_ms += 4_000
    driver.restart()
    driver.do(Expire())
    expected = ActiveLease(
        worker="w1",
        since_ms=START_MS,
        seen_ms=START_MS,
        deadline_ms=START_MS + 10_000,
        messages=2,
        queue_number=leased.queue_number,
        lease_id=leased.lease_id,
        priority=0,
        number=2,
        group=None,
    )
    assert driver.machine.view().active_leases(QUEUE, 10) == [expected]


def test_a_leased_message_shows_its_worker(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    take(driver)
    driver.lease(1)
    view = driver.machine.view()
    listed, _ = view.peek(QUEUE, "leased", 10)
    assert [(one.worker, one.leased_at_ms) for one in listed] == [("w1", START_MS), (None, None)]
    assert [view.message(QUEUE, 0, number) for number in (1, 2)] == listed


def test_extending_a_lease_shows_that_its_worker_lives(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = take(driver)
    driver.wall_ms += 5_000
    driver.settle(leased, 0, kind=Extend, lease_ms=60_000)
    [holder] = driver.machine.view().active_leases(QUEUE, 10)
    assert (holder.since_ms, holder.seen_ms) == (START_MS, START_MS + 5_000)
    assert holder.deadline_ms == START_MS + 65_000


@pytest.mark.parametrize("kind", [Ack, Nack, Release, Reject])
def test_a_lease_without_messages_has_no_holder(driver: Driver, kind: type) -> None:
    driver.enqueue(b"a", b"b")
    leased = take(driver, 2)
    driver.settle(leased, 0, kind=kind)
    assert held(driver) == [("w1", 1)]
    driver.settle(leased, 1, kind=kind)
    assert driver.keys(keys.ACTIVE_LEASE) == []


def test_an_expired_lease_has_no_holder(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    take(driver, 2)
    driver.lease_ms += 10_000
    driver.do(Expire(1))
    assert held(driver) == [("w1", 1)], "a step may return only some of the messages"
    driver.do(Expire())
    assert driver.keys(keys.ACTIVE_LEASE) == []


@pytest.mark.parametrize("end", [PurgeQueue(QUEUE), DeleteQueue(QUEUE), Incarnate()])
def test_holders_go_with_their_leases(driver: Driver, end: Any) -> None:
    driver.enqueue(b"a")
    take(driver)
    driver.do(end)
    assert held(driver) == []
    driver.do(Expire())
    assert driver.keys(keys.ACTIVE_LEASE) == []


def test_messages_that_are_acked_at_once_have_no_holder(driver: Driver) -> None:
    driver.enqueue(b"a")
    assert take(driver, settle=True).ranges
    assert driver.keys(keys.ACTIVE_LEASE) == []


def test_holders_come_in_pages_the_oldest_first(driver: Driver) -> None:
    driver.enqueue(*[b"a"] * 5)
    leases = [take(driver, worker=f"w{at}").lease_id for at in range(5)]
    view = driver.machine.view()
    assert [one.worker for one in view.active_leases(QUEUE, 2)] == ["w0", "w1"]
    assert [one.worker for one in view.active_leases(QUEUE, 9, leases[1])] == ["w2", "w3", "w4"]
    assert view.active_leases(QUEUE, 9, leases[4]) == view.active_leases("default/none", 9) == []


def test_holders_of_a_partitioned_name_are_those_of_its_partitions(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(), partitions=3))
    for body in (b"a", b"b", b"c"):
        driver.enqueue(body)
    for worker in ("w1", "w2", "w3"):
        take(driver, worker=worker)
    assert held(driver) == [("w1", 1), ("w2", 1), ("w3", 1)]
    assert held(driver, f"{QUEUE}.0") == [("w1", 1)]


def test_a_holder_names_the_group_that_it_blocks(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_leased_per_group=1)))
    message = message_format.pack_message(b"1", group=b"customer 7")
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, message_format.pack([message] * 2))]))
    driver.do(LeaseGroupsBy(QUEUE, 2, worker="w1"))
    [holder] = driver.machine.view().active_leases(QUEUE, 10)
    assert (holder.group, holder.messages) == ("customer 7", 2)


@pytest.mark.machine_version(7)
def test_a_lease_that_names_its_worker_waits_for_version_8(driver: Driver) -> None:
    driver.enqueue(b"a")
    assert isinstance(take(driver), Refused)


@pytest.mark.machine_version(1)
def test_a_lease_that_is_repeated_after_an_upgrade_gets_the_same_messages(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    again = RequestKey("again", 60_000)
    first = driver.do(Lease(QUEUE, 1, 10_000, again))
    driver.do(SetVersion(8))
    assert driver.machine.view().lookahead(QUEUE).replayed_size(LeaseBy(QUEUE, 1, 10_000, again)) > 0
    second = take(driver, request=again)
    assert (second.lease_id, second.repeated) == (first.lease_id, True)


@pytest.mark.machine_version(1)
def test_leases_from_before_an_upgrade_are_settled_as_ever(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease(2)
    driver.do(SetVersion(8))
    assert driver.do(Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0, 1])])).results == [b"\0\0"]
    assert held(driver) == []


def test_the_leases_of_all_queues_are_read_in_pages(driver: Driver) -> None:
    for queue in ("default/a", "default/gone", "team/b", "team/idle"):
        driver.do(Enqueue(queue, [EnqueuePart(3, 0, message_format.pack([message_format.pack_message(b"x")] * 3))]))
    for queue, count in (("default/a", 1), ("default/a", 1), ("default/gone", 1), ("team/b", 2)):
        driver.do(LeaseBy(queue, count, 10_000, worker="w1"))
    driver.do(DeleteQueue("default/gone"))
    found, after = [], (0, 0)
    while page := driver.machine.view().all_active_leases(1, after):
        found += [(key, one.messages) for key, one in page]
        after = page[-1][1].queue_number, page[-1][1].lease_id
    assert found == [("default/a", 1), ("default/a", 1), ("team/b", 2)]
    assert len(driver.machine.view().all_active_leases(100)) == 3
