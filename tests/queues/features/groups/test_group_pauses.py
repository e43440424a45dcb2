"""Pauses of single groups, by an operator or by a worker."""

from typing import Any

import pytest

from raftq.queues.commands import (
    DefineQueue,
    DefineQueueWithOptions,
    DeleteQueue,
    Enqueue,
    Expire,
    LeaseBy,
    LeaseGroups,
    PauseGroup,
    PurgeQueue,
    QueueSettings,
    Release,
    Slots,
)
from raftq.queues.features.groups.tables import GROUP_PAUSE
from raftq.queues.features.pauses import Pause
from raftq.queues.replies import Leased, Refused
from tests.queues.conftest import QUEUE, Driver
from tests.queues.model.strategies import small


def start(driver: Driver, limit: int | None = 4, **definition: Any) -> None:
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(max_leased_per_group=limit), **definition))
    enqueue(driver)


def enqueue(driver: Driver) -> None:
    for body, group in ((b"a1", b"a"), (b"a2", b"a"), (b"a3", b"a"), (b"b1", b"b")):
        driver.do(Enqueue(QUEUE, small(body, group=group)))


def extend(driver: Driver, leased: Leased, duration_ms: int) -> None:
    driver.do(PauseGroup(QUEUE, "a", "extend", duration_ms, "", leased.queue_number, [Slots(leased.lease_id, [0])]))


def pause_of(driver: Driver) -> Pause | None:
    return driver.machine.view().paused_groups(QUEUE, 10).get("a")


def wait(driver: Driver, ms: int) -> None:
    driver.wall_ms += ms
    driver.do(Expire())


@pytest.mark.parametrize("options", [{}, {"fair": 1}, {"group_rate": 99}], ids=["plain", "fair", "rate limit"])
def test_only_the_paused_group_waits_and_keeps_its_order(driver: Driver, options: dict[str, int]) -> None:
    start(driver, options=options)
    leased, now_ms = driver.do(LeaseBy(QUEUE, 1, worker="w1")), driver.wall_ms
    extend(driver, leased, 500)
    driver.settle(leased, 0, kind=Release)
    assert pause_of(driver) == Pause("w1", True, now_ms, now_ms + 500)
    driver.restart()
    wait(driver, 499)
    assert driver.bodies(driver.lease()) == [b"b1"]
    wait(driver, 1)
    assert [effect.ready for effect in driver.effects] == [3]
    assert driver.bodies(driver.lease()) == [b"a1", b"a2", b"a3"]
    assert driver.keys(GROUP_PAUSE) == []


def test_a_worker_only_lengthens_a_pause_and_an_operator_replaces_it(driver: Driver) -> None:
    start(driver)
    leased, now_ms = driver.lease(1), driver.wall_ms
    for asked_ms, expected_ms in ((500, 500), (100, 500), (900, 900), (86_400_000, 3_600_000)):
        extend(driver, leased, asked_ms)
        assert pause_of(driver) == Pause("", True, now_ms, now_ms + expected_ms)
    driver.do(PauseGroup(QUEUE, "a", "pause", 10, "ops"))
    assert pause_of(driver) == Pause("ops", False, now_ms, now_ms + 10)
    driver.do(PauseGroup(QUEUE, "a", "pause", by="ops"))
    extend(driver, leased, 500)
    assert pause_of(driver) == Pause("ops", False, now_ms, None)


def test_a_receipt_that_holds_no_message_pauses_nothing(driver: Driver) -> None:
    start(driver)
    leased = driver.lease(1)
    driver.settle(leased, 0)
    extend(driver, leased, 500)
    assert pause_of(driver) is None


def test_a_pause_survives_definitions_and_purges_but_not_a_deletion(driver: Driver) -> None:
    start(driver)
    driver.do(PauseGroup(QUEUE, "a", "pause", 500))
    driver.do(PurgeQueue(QUEUE))
    driver.do(DefineQueue(QUEUE, QueueSettings(max_leased_per_group=2)))
    wait(driver, 1)
    enqueue(driver)
    assert driver.bodies(driver.lease()) == [b"b1"]
    driver.do(DeleteQueue(QUEUE))
    start(driver)
    assert len(driver.bodies(driver.lease())) == 4
    wait(driver, 1)
    assert driver.keys(GROUP_PAUSE) == []


def test_a_fifo_receive_gets_no_message_of_a_paused_group(driver: Driver) -> None:
    start(driver, limit=1)
    leased = driver.do(LeaseGroups(QUEUE, 2))
    driver.do(PauseGroup(QUEUE, "a", "pause"))
    driver.settle(leased, 0, kind=Release)  # without the pause, this message may be leased ahead of the leased one
    assert driver.bodies(driver.do(LeaseGroups(QUEUE, 10))) == [b"b1"]
    driver.do(PauseGroup(QUEUE, "a", "resume"))
    assert driver.effects
    assert driver.bodies(driver.do(LeaseGroups(QUEUE, 10))) == [b"a1"]


def test_a_queue_without_a_group_limit_refuses_the_pause(driver: Driver) -> None:
    start(driver, limit=None, options={"fair": 1})
    reply = driver.do(PauseGroup(QUEUE, "a", "pause"))
    assert isinstance(reply, Refused)
    assert "max_leased_per_group" in reply.detail


def test_one_step_resumes_only_one_group_of_a_large_limit(driver: Driver) -> None:
    start(driver, limit=990)
    for group in "ab":
        driver.do(PauseGroup(QUEUE, group, "pause", 500))
    wait(driver, 500)
    assert len(driver.keys(GROUP_PAUSE)) == 1


def test_a_group_stays_paused_when_messages_arrive_after_a_restart() -> None:
    start(driver := Driver())
    driver.do(PauseGroup(QUEUE, "a", "pause"))
    driver.restart()
    enqueue(driver)
    assert driver.bodies(driver.lease()) == [b"b1", b"b1"]
