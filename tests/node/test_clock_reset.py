"""A restore that sets back the time of a backup which was made under clocks that were ahead."""

from __future__ import annotations

from copy import deepcopy

import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.node import clock_reset, restore
from raftq.queues import commands, keys, message_format
from raftq.queues.commands import DefineSchedule, EnqueuePart, Expire, Schedule
from raftq.queues.features.tokens import TOKENS
from raftq.replication import entries
from raftq.replication.commands import SetVersion
from raftq.replication.entries import Clocks
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.test_ids_after_restore import copied, restored, send
from tests.queues.swarm import queue_commands
from tests.queues.swarm.run import Run

HOUR_MS, YEAR_MS = 3_600_000, 365 * 86_400_000
NOW_MS = 1_800_000_000_000


@pytest.fixture
def backup() -> Driver:
    driver = Driver()
    driver.wall_ms = NOW_MS + YEAR_MS
    send(driver)
    return driver


def reset(backup: Driver, now_ms: int) -> Driver:
    cluster = copied(backup)
    clock_reset.reset(cluster.txn, backup.wall_ms, now_ms)
    cluster.restart()
    cluster.wall_ms = now_ms
    _, encoded = entries.decode(restore.incarnation_entry(Clocks(backup.lease_ms, now_ms), 0, True), 1)
    cluster.together(*map(commands.decode, encoded))
    return cluster


def test_a_delay_keeps_the_time_that_it_had_left_and_schedules_continue_from_now(backup: Driver) -> None:
    backup.enqueue(b"later", delay_ms=HOUR_MS)
    part = EnqueuePart(0, 0, message_format.pack([message_format.pack_message(b"tick")]))
    hourly = Schedule("0 * * * *", "UTC", None, QUEUE, None, part)
    backup.do(DefineSchedule("default/hourly", hourly, backup.wall_ms + HOUR_MS))
    cluster = reset(backup, NOW_MS + 1)
    assert cluster.machine.next_tick_ms() == NOW_MS + HOUR_MS
    for passed_ms, delayed in (HOUR_MS - 1, 1), (1, 0):
        cluster.wall_ms += passed_ms
        cluster.do(Expire())
        assert cluster.info().delayed == delayed


def test_ids_never_repeat_and_fences_increase_in_all_later_restores(backup: Driver) -> None:
    def issued(cluster: Driver) -> tuple[int, int]:
        return send(cluster)[0][2], cluster.lease(1).lease_id

    still_wrong = restored(backup, HOUR_MS)
    first, second = reset(backup, NOW_MS + 2 * HOUR_MS), reset(backup, NOW_MS + 3 * HOUR_MS)
    found = [issued(cluster) for cluster in (still_wrong, first, second)]
    found += [issued(restored(second, hours * HOUR_MS)) for hours in (1, 2)]
    for values in zip(*found, strict=True):
        assert list(values) == sorted(set(values))


@pytest.mark.long
def test_every_kind_of_timer_moves_with_its_record() -> None:
    moved = set()
    for seed in range(60):
        run = Run(seed)
        run._apply([SetVersion(commands.VERSION_MAX)])
        run._apply([queue_commands.define(run.load, commands.DefineQueueWithOptions, name) for name in run.load.queues])
        for _ in range(60):
            run._step()
        txn, old_ms = deepcopy(run.replicas.tables), run.load.view.wall_ms
        new_ms = old_ms - 10 * YEAR_MS
        clock_reset.reset(txn, old_ms, new_ms)
        table_audit.check(txn)
        for key in txn.keys(keys.WALL_TIMER, keys.timer_key(keys.WALL_TIMER, old_ms + 2 * YEAR_MS)):
            table = keys.timer_record(key)[:1]
            if key < keys.timer_key(keys.WALL_TIMER, old_ms - YEAR_MS):
                moved.add(table)
            else:
                assert table in (keys.QUEUE, keys.REQUEST, TOKENS), (seed, key)
    assert len(moved) >= 8, moved
