"""Pauses that end by themselves: by an operator, or by a worker's release."""

from typing import Any

import pytest

from raftq.queues.commands import (
    DefineQueue,
    DefineQueueWithOptions,
    DeleteQueue,
    Expire,
    LeaseBy,
    PauseQueue,
    PauseQueueBy,
    PurgeQueue,
    QueueSettings,
    ReleaseAndPause,
)
from raftq.queues.features.pauses import PAUSE, RESUME_COST, Pause
from raftq.queues.replies import DONE, GONE, Leased
from tests.queues.conftest import QUEUE, Driver

PAUSED = QueueSettings(paused=True)
RESUME = DefineQueue(QUEUE, QueueSettings(), False, ["paused"])


def start(driver: Driver, **definition: Any) -> Leased:
    """Define the queue, and return a lease of all of its three messages."""
    driver.do(DefineQueueWithOptions(QUEUE, **{"settings": QueueSettings()} | definition))
    driver.enqueue(b"a", b"b", b"c")
    leased: Leased = driver.do(LeaseBy(QUEUE, 3, worker="w1"))
    return leased


def wait(driver: Driver, ms: int) -> None:
    driver.wall_ms += ms
    driver.do(Expire())


def remaining_ms(driver: Driver) -> int | None:
    pause = driver.machine.view().pause(QUEUE)
    assert driver.info().settings.paused
    return None if pause is None or pause.until_ms is None else pause.until_ms - driver.wall_ms


@pytest.mark.parametrize(
    "definition",
    [{}, {"partitions": 3}, {"options": {"fair": 1}}, {"options": {"rate": 99}}],
    ids=["plain", "partitioned", "fair", "rate limit"],
)
def test_a_release_pauses_the_queue_and_its_end_wakes_long_polls(driver: Driver, definition: dict[str, Any]) -> None:
    leased, now_ms = start(driver, **definition), driver.wall_ms
    assert driver.settle(leased, 0, kind=ReleaseAndPause, pause_ms=500) == [DONE]
    assert driver.effects == []
    assert driver.machine.view().pause(QUEUE) == Pause("w1", True, now_ms, now_ms + 500)
    driver.enqueue(b"d")
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=5)))
    driver.restart()
    wait(driver, 499)
    assert not driver.lease().ranges
    wait(driver, 1)
    assert sum(effect.ready for effect in driver.effects) == 2
    assert [driver.lease(1).ranges[0].failures for _ in range(2)] == [0, 0]
    assert driver.keys(PAUSE) == []


def test_a_receipt_that_holds_no_message_pauses_nothing(driver: Driver) -> None:
    leased = start(driver)
    driver.settle(leased, 0)
    assert driver.settle(leased, 0, 7, kind=ReleaseAndPause, pause_ms=500) == [GONE, GONE]
    assert not driver.info().settings.paused


def test_a_release_only_makes_a_pause_longer_and_at_most_an_hour(driver: Driver) -> None:
    leased = start(driver)
    for slot, (pause_ms, expected_ms) in enumerate([(900, 900), (500, 900), (86_400_000, 3_600_000)]):
        driver.settle(leased, slot, kind=ReleaseAndPause, pause_ms=pause_ms)
        assert remaining_ms(driver) == expected_ms


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("kind", [DefineQueue, PauseQueue, PauseQueueBy])
@pytest.mark.parametrize("is_first", [True, False])
def test_a_pause_without_an_end_wins_over_a_release(
    driver: Driver, partitions: int | None, kind: Any, is_first: bool
) -> None:
    leased = start(driver, partitions=partitions)
    if is_first:
        driver.do(kind(QUEUE, PAUSED))
    assert driver.settle(leased, 0, kind=ReleaseAndPause, pause_ms=500) == [DONE]
    if not is_first:
        driver.do(kind(QUEUE, PAUSED))
    wait(driver, 1_000)
    assert remaining_ms(driver) is None


def test_an_operator_replaces_any_pause(driver: Driver) -> None:
    start(driver, partitions=2)
    driver.do(PauseQueue(QUEUE, PAUSED))
    for duration_ms in (86_400_000, None, 500):
        driver.do(PauseQueueBy(QUEUE, PAUSED, by="ops", duration_ms=duration_ms))
        assert remaining_ms(driver) == duration_ms
    wait(driver, 500)
    assert (driver.info().settings.paused, driver.keys(PAUSE)) == (False, [])


def test_after_a_resume_the_released_message_is_ready_and_the_old_timer_is_gone(driver: Driver) -> None:
    driver.settle(start(driver), 0, kind=ReleaseAndPause, pause_ms=500)
    driver.do(RESUME)
    assert driver.bodies(driver.lease()) == [b"a"]
    driver.do(PauseQueue(QUEUE, PAUSED))
    wait(driver, 500)
    assert remaining_ms(driver) is None


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_purge_keeps_the_pause_and_a_deletion_removes_it(driver: Driver, partitions: int | None) -> None:
    driver.settle(start(driver, partitions=partitions), 0, kind=ReleaseAndPause, pause_ms=500)
    driver.do(PurgeQueue(QUEUE))
    assert remaining_ms(driver) == 500
    driver.do(DeleteQueue(QUEUE))
    wait(driver, 500)
    assert driver.keys(PAUSE) == []


def test_many_pauses_that_end_together_take_several_steps(driver: Driver) -> None:
    driver.together(*[PauseQueueBy(f"{QUEUE}-{at}", PAUSED, duration_ms=500) for at in range(5)])
    driver.wall_ms += 500
    assert driver.do(Expire(2 * RESUME_COST)).more
    assert len(driver.keys(PAUSE)) == 3
