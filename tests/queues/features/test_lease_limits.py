"""`max_leased`: at most so many messages of a queue are leased at once."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from raftq.queues import message_format
from raftq.queues.commands import (
    Ack,
    CancelMessage,
    DefineQueueWithOptions,
    DeleteQueue,
    DeliveredMessage,
    Enqueue,
    EnqueuePart,
    Expire,
    ExtendLate,
    Lease,
    LeaseGroups,
    Nack,
    PurgeQueue,
    QueueSettings,
    Reject,
    ReleaseLater,
    Slots,
    Transact,
)
from raftq.queues.features.groups import group_limits
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.replies import DONE, GONE, Leased, QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver, blob


def define(driver: Driver, limit: int | None, partitions: int | None = None, **settings: Any) -> Any:
    options = {"max_leased": limit}
    return driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(**settings), partitions=partitions, options=options))


def count(leased: Leased) -> int:
    return sum(leased_range.count for leased_range in leased.ranges)


def fill(driver: Driver, queue: str = QUEUE) -> None:
    driver.do(Enqueue(queue, [EnqueuePart(0, None, blob(*[b"job"] * 10))]))


def expire(driver: Driver, _leased: Leased | None = None) -> None:
    driver.lease_ms += 1_000
    driver.do(Expire())


def cancel_and_nack(driver: Driver, leased: Leased) -> None:
    driver.do(CancelMessage(QUEUE, leased.queue_number, 0, leased.ranges[0].first))
    assert count(driver.lease()) == 0, "the worker still holds the cancelled message"
    driver.settle(leased, 0, kind=Nack)


LEASE_ENDS: dict[str, Callable[[Driver, Leased], Any]] = {
    "ack": lambda driver, leased: driver.settle(leased, 0),
    "nack": lambda driver, leased: driver.settle(leased, 0, kind=Nack, delay_ms=9_000),
    "release": lambda driver, leased: driver.settle(leased, 0, kind=ReleaseLater, delay_ms=9_000),
    "reject": lambda driver, leased: driver.settle(leased, 0, kind=Reject),
    "expiry": expire,
    "cancel": cancel_and_nack,
    "transaction": lambda driver, leased: driver.do(
        Transact("default", [Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])])
    ),
}


@pytest.mark.sweep
@pytest.mark.parametrize("how", LEASE_ENDS)
def test_each_end_of_a_lease_wakes_one_long_poll(driver: Driver, how: str) -> None:
    define(driver, 3, max_failures=1 if how == "expiry" else None)
    fill(driver)
    assert driver.effects == [QueueReady(QUEUE, 3)]
    first = driver.lease(1, 1_000)
    assert (count(driver.lease()), count(driver.lease())) == (2, 0)
    LEASE_ENDS[how](driver, first)
    assert [effect for effect in driver.effects if effect.queue == QUEUE] == [QueueReady(QUEUE, 1)]
    assert count(driver.lease()) == 1


def test_a_changed_limit_applies_at_once_and_ends_no_lease(driver: Driver) -> None:
    define(driver, 4)
    fill(driver)
    leased = driver.lease()
    define(driver, 2)
    assert driver.settle(leased, 0, 1) == [DONE, DONE]
    assert (driver.effects, count(driver.lease())) == ([], 0)
    define(driver, 5)
    assert (driver.effects, count(driver.lease())) == ([QueueReady(QUEUE, 3)], 3)
    define(driver, None)
    assert (driver.effects, count(driver.lease())) == ([QueueReady(QUEUE, 3)], 3)


def test_partitions_share_one_limit(driver: Driver) -> None:
    define(driver, 3, partitions=2)
    first, second = f"{QUEUE}.0", f"{QUEUE}.1"
    fill(driver, first)
    fill(driver, second)
    view = driver.machine.view()
    assert (view.ready(QUEUE), view.lookahead(QUEUE).leasable) == (3, 3)
    assert count(driver.do(Lease(first, 2))) == 2
    driver.restart()
    assert (count(driver.do(Lease(second, 9))), count(driver.lease())) == (1, 0)
    driver.do(PurgeQueue(first))
    assert (driver.effects, count(driver.lease())) == ([QueueReady(second, 2)], 2)
    driver.do(DeleteQueue(QUEUE))
    define(driver, 3, partitions=2)
    fill(driver)
    assert count(driver.lease()) == 3


def test_an_ack_and_a_lease_at_the_limit_do_not_try_every_partition(driver: Driver) -> None:
    define(driver, 1, partitions=16)
    for offset in range(16):
        fill(driver, f"{QUEUE}.{offset}")
    leased = driver.lease()
    with patch.object(LeaseLimits, "allowed", autospec=True, side_effect=LeaseLimits.allowed) as allowed:
        assert count(driver.lease()) == 0
        driver.settle(leased, 0)
    assert driver.effects == [QueueReady(f"{QUEUE}.0", 1)]
    assert allowed.call_count < 16


def test_partitions_share_one_step_when_the_limit_changes(driver: Driver) -> None:
    define(driver, 1, partitions=16, max_leased_per_group=1)
    with patch.object(GroupLimits, "regroup", autospec=True, side_effect=GroupLimits.regroup) as regroup:
        define(driver, 2, max_leased_per_group=1)
    assert sum(call.args[2] for call in regroup.call_args_list) <= group_limits.REGROUPED_MAX


def test_a_lease_of_whole_groups_or_of_named_groups_keeps_the_limit(driver: Driver) -> None:
    define(driver, 2, max_leased_per_group=1)
    messages = [message_format.pack_message(b"job", group=group) for group in (b"a", b"a", b"a", b"b")]
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, None, message_format.pack(messages))]))
    assert count(driver.do(LeaseGroups(QUEUE, 10))) == 2
    assert (driver.machine.view().ready(QUEUE, ["b"]), count(driver.lease(groups=["b"]))) == (0, 0)


def test_an_auto_ack_lease_needs_room_and_does_not_count_afterwards(driver: Driver) -> None:
    define(driver, 2)
    fill(driver)
    assert [count(driver.lease(settle=settle)) for settle in (True, True, False, True)] == [2, 2, 2, 0]


def test_an_expired_lease_is_not_revived_above_the_limit(driver: Driver) -> None:
    define(driver, 1)
    driver.enqueue(b"slow")
    expired = driver.lease(1, 1_000)
    expire(driver)
    driver.enqueue(b"urgent", priority=9)
    urgent = driver.lease()
    messages = [[DeliveredMessage(0, expired.ranges[0].first, 1)]]
    assert driver.settle(expired, 0, kind=ExtendLate, messages=messages) == [GONE]
    driver.settle(urgent, 0)
    assert driver.settle(expired, 0, kind=ExtendLate, messages=messages) == [DONE]


@pytest.mark.machine_version(OPTIONS["max_leased"].since - 1)
def test_the_limit_is_refused_before_its_version(driver: Driver) -> None:
    assert isinstance(driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), options={"max_leased": 1})), Refused)
    assert driver.info() is None
