"""The bytes of a removed message leave the tables in time, however long the other messages of its block wait."""

import pytest

from raftq.queues import blocks, keys, versions
from raftq.queues import commands as c
from raftq.queues.replicated_machine import SLOW_SWEEP_INTERVAL_MS, DueCommands
from raftq.replication.commands import SetVersion
from raftq.replication.entries import Clocks
from tests.queues.conftest import QUEUE, Driver

DAY_MS = 86_400_000
KEPT = [b'"kept %d"' % number for number in range(20)]


def ack_a_secret(driver: Driver) -> None:
    driver.enqueue(b'"secret"', *KEPT)
    driver.settle(driver.lease(1), 0)


def has_secret(driver: Driver) -> bool:
    return any(b"secret" in value for _, value in driver.txn.scan(b"\0", b"\xff"))


def expire(driver: Driver, limit: int = 1000) -> int:
    steps = 1
    while driver.do(c.Expire(limit)).more:
        steps += 1
    return steps


def test_a_removed_message_is_erased_within_a_day_of_wall_time_across_restarts(driver: Driver) -> None:
    ack_a_secret(driver)
    expire(driver)
    assert has_secret(driver)
    driver.restart()
    _, due_ms = driver.machine.next_due()
    assert driver.wall_ms < due_ms <= driver.wall_ms + DAY_MS // 2
    driver.wall_ms = due_ms
    expire(driver)
    assert not has_secret(driver)
    assert driver.machine.next_due() == (None, None)
    assert driver.bodies(driver.lease()) == KEPT


def test_forgetting_an_archive_erases_also_from_a_block_that_was_swept_before(driver: Driver) -> None:
    driver.enqueue(b'"first"', b'"secret"', *KEPT)
    for _ in range(2):
        assert has_secret(driver)
        driver.settle(driver.lease(1), 0)
        driver.do(c.ForgetArchive(QUEUE))
        assert driver.machine.view().is_erasing()
        expire(driver)
        assert not driver.machine.view().is_erasing()
    assert not has_secret(driver)


def test_a_sweep_takes_bounded_steps_and_the_next_one_reads_no_block(driver: Driver) -> None:
    for _ in range(10):
        driver.enqueue(b'"secret"', b'"%b"' % (b"x" * 20 * blocks.COMPACTION_BYTES_PER_UNIT))
    driver.settle(driver.lease(), *range(0, 20, 2))
    steps = []
    for _ in range(2):
        driver.do(c.ForgetArchive(QUEUE))
        steps.append(expire(driver, 22))
    assert steps[0] >= 10
    assert steps[1] == 1
    assert not has_secret(driver)


@pytest.mark.machine_version(versions.SWEEPS - 1)
def test_the_upgrade_erases_what_was_removed_before(driver: Driver) -> None:
    ack_a_secret(driver)
    driver.do(c.ForgetArchive(QUEUE))
    expire(driver)
    assert has_secret(driver)
    assert driver.txn.get(driver.keys(keys.REMOVED)[0]).endswith(b"\0"), "it looks like the bitmap of a swept block"
    driver.do(SetVersion(versions.SWEEPS))
    expire(driver)
    assert not has_secret(driver)


def begin_sweep(driver: Driver) -> DueCommands:
    expire(driver)
    ack_a_secret(driver)
    driver.do(c.ForgetArchive(QUEUE))
    return DueCommands(driver.machine, driver.machine._state, None)


def test_leases_expire_while_a_sweep_is_paused(driver: Driver) -> None:
    leader = begin_sweep(driver)
    driver.lease(1)
    due = leader.due(Clocks(driver.lease_ms, driver.wall_ms), True, "paused")
    assert (due.commands, due.lease_ms) == ([], driver.lease_ms + SLOW_SWEEP_INTERVAL_MS)
    for pace, leases, is_erasing in (("paused", 1, True), ("full", 0, False)):
        driver.lease_ms += DAY_MS
        [command] = leader.due(Clocks(driver.lease_ms, driver.wall_ms), True, pace).commands
        assert driver.do(command).leases == leases
        assert has_secret(driver) == driver.machine.view().is_erasing() == is_erasing


@pytest.mark.machine_version(versions.PAUSED_SWEEPS - 1)
def test_before_the_upgrade_a_paused_sweep_advances_only_with_other_timers(driver: Driver) -> None:
    leader = begin_sweep(driver)
    driver.lease(1)
    found = [leader.due(Clocks(driver.lease_ms + ms, driver.wall_ms), True, "paused").commands for ms in (0, DAY_MS)]
    assert found == [[], [c.Expire()]]


def test_a_sweep_continues_slowly_on_a_full_disk(driver: Driver) -> None:
    leader, times = begin_sweep(driver), (0, SLOW_SWEEP_INTERVAL_MS - 1, SLOW_SWEEP_INTERVAL_MS)
    found = [leader.due(Clocks(driver.lease_ms + ms, driver.wall_ms), False, "slow").commands for ms in times]
    assert found == [[c.Expire()], [], [c.Expire()]]
