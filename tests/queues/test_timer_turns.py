"""Queues with due timers take turns, and each keeps its own order."""

import pytest

from raftq.queues import expiry, timer_turns, versions
from raftq.queues.commands import Enqueue, EnqueuePart, Expire, Lease
from raftq.queues.timer_index import TIMER_BY_QUEUE
from raftq.queues.timer_turns import TIMER_TURNS
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, blob

OTHER = "default/other"


def delayed(queue, delay_ms, count=1):
    return Enqueue(queue, [EnqueuePart(0, delay_ms, blob(*[b"%d" % delay_ms] * count))])


def lease_expires(queue, lease_ms):
    return [delayed(queue, 0), Lease(queue, 1, lease_ms)]


def steps_until_ready(driver, *queues):
    driver.wall_ms += 10_000
    driver.lease_ms += 10_000
    for steps in range(100):
        if all(driver.info(queue).ready for queue in queues):
            return steps
        driver.do(Expire(10))
        driver.restart()
    raise AssertionError("the timers never run")


BACKLOGS = {
    "in bulk": [delayed(QUEUE, 100, 100)],
    "one by one": [delayed(QUEUE, 100) for _ in range(100)],
    "with different times": [delayed(QUEUE, 100 + at) for at in range(100)],
    "expired leases": [command for at in range(100) for command in lease_expires(QUEUE, 100 + at)],
    "dedup ids": [Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*[b"1"] * 100), dedup_ids=list(map(str, range(100))))])],
}


@pytest.mark.sweep
@pytest.mark.parametrize("backlog", BACKLOGS)
@pytest.mark.parametrize("other", [[delayed(OTHER, 900)], lease_expires(OTHER, 900)], ids=["delay", "lease"])
def test_a_backlog_of_timers_delays_another_queue_by_at_most_one_step(driver, backlog, other):
    driver.together(*BACKLOGS[backlog])
    driver.wall_ms += driver.info().settings.dedup_window_ms
    driver.together(*other)
    assert steps_until_ready(driver, OTHER) <= 2


@pytest.mark.machine_version(versions.TIMER_TURNS - 1)
def test_earlier_versions_run_timers_strictly_by_time(driver):
    driver.together(*BACKLOGS["in bulk"], delayed(OTHER, 900))
    assert steps_until_ready(driver, OTHER) == 11
    assert driver.keys(TIMER_BY_QUEUE) == driver.keys(TIMER_TURNS) == []


@pytest.mark.machine_version(versions.TIMER_TURNS - 1)
def test_timers_from_before_an_upgrade_are_listed_in_steps_and_take_turns(driver, monkeypatch):
    monkeypatch.setattr(timer_turns, "SCANNED_MAX", 30)
    driver.together(*BACKLOGS["with different times"], delayed(OTHER, 900))
    driver.do(SetVersion(versions.TIMER_TURNS))
    listed = [len(driver.keys(TIMER_BY_QUEUE))]
    while driver.machine.next_due()[1] == 0:
        driver.restart()
        driver.do(Expire())
        listed.append(len(driver.keys(TIMER_BY_QUEUE)))
    assert listed == [30, 60, 90, 101]
    assert steps_until_ready(driver, OTHER) == 2


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("module", "limit", "value", "steps"),
    [
        (timer_turns, "TURNS_MAX", 100, 3),
        (timer_turns, "TURNS_MAX", 2, 5),
        (timer_turns, "SCANNED_MAX", 2, 5),
        (expiry, "READ_BYTES_MAX", 1, 9),
    ],
)
def test_the_next_step_continues_with_the_queues_that_had_no_turn(driver, monkeypatch, module, limit, value, steps):
    monkeypatch.setattr(module, limit, value)
    queues = [f"default/q{at}" for at in range(8)]
    driver.together(*[delayed(queue, 100 + at, 50) for at, queue in enumerate(queues)])
    assert steps_until_ready(driver, *queues) == steps


def test_the_delays_of_a_queue_end_in_order_and_leave_no_record(driver):
    delays = [100 + at * 7 % 20 for at in range(20)]
    driver.together(delayed(OTHER, 50, 30), *[delayed(QUEUE, ms) for ms in delays])
    driver.wall_ms += 1_000
    ended, more = [], True
    while more:
        more = driver.do(Expire(4)).more
        ended += sorted(map(int, driver.bodies(driver.lease(settle=True))))
    assert ended == sorted(delays)
    assert driver.keys(TIMER_BY_QUEUE) == driver.keys(TIMER_TURNS) == []
