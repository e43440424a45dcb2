"""The costs and the effects of messages that wait for a signal."""

import pytest

from raftq.queues import message_format
from raftq.queues.commands import (
    AppliedOption,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    LeaseGroups,
    Release,
    SendSignal,
    Waits,
)
from raftq.queues.features.signals import WAKE_COST
from tests.queues.command_weights_helpers import GROUPED, PLAIN, enqueue, work
from tests.queues.conftest import QUEUE, Driver
from tests.queues.model.batch_rules import raw


def waiting(count: int) -> EnqueueWithOptions:
    data = message_format.pack_message(b"1", group=b"a", extension=message_format.Extension(wait_for="paid"))
    parts = [EnqueuePart(0, 1000, message_format.pack([data])) for _ in range(count)]
    return EnqueueWithOptions(QUEUE, parts, options=[AppliedOption(raw(Waits()))])


def test_a_step_times_out_no_more_messages_than_it_would_wake(driver: Driver) -> None:
    driver.do(waiting(3))
    driver.enqueue(*[b"1"] * 10, delay_ms=1000)
    driver.wall_ms += 1000
    assert [driver.do(Expire(2 * WAKE_COST)).delays for _ in range(2)] == [2, 11]


@pytest.mark.parametrize("is_stored", [False, True])
def test_the_weight_of_waiting_messages_is_near_their_work(driver: Driver, is_stored: bool) -> None:
    driver.do(PLAIN)
    unit = work(driver, enqueue(1))
    if is_stored:
        driver.do(SendSignal(QUEUE, "paid", b"true", 1000))
    weight = driver.machine.weight_of(waiting(50))
    units = work(driver, waiting(50)) / unit
    assert units / 2 <= weight <= 4 * units


def test_a_woken_message_is_announced_if_only_a_lease_of_whole_groups_finds_work(driver: Driver) -> None:
    driver.do(GROUPED)
    blob = message_format.pack([message_format.pack_message(b"1", group=b"a")] * 2)
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, None, blob)]))
    driver.settle(driver.do(LeaseGroups(QUEUE, 2)), 0, kind=Release)
    driver.do(waiting(1))
    driver.do(SendSignal(QUEUE, "paid", b"true", 1000))
    assert [effect.queue for effect in driver.effects] == [QUEUE]
