"""A restore that sets back the time of a backup which was made under clocks that were ahead."""

from contextlib import closing
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.node import identity
from raftq.node.exit_codes import Fatal
from raftq.node.offline import clock_reset, restore
from raftq.node.offline.clock_reset import reset_database
from raftq.queues import commands, keys, message_format
from raftq.queues.commands import DefineQueue, DefineSchedule, EnqueuePart, Expire, QueueSettings, Schedule
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.quarantines import LiftQuarantine
from raftq.queues.features.tokens import TOKENS
from raftq.replication import entries
from raftq.replication.commands import SetVersion, Void
from raftq.replication.entries import Clocks
from raftq.storage.environment import Environment
from raftq.storage.write_overlay import Overlay
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.helpers import copied, restored, send
from tests.queues.swarm import queue_commands
from tests.queues.swarm.run import Run
from tests.storage.helpers import MADE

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


def test_messages_from_the_wrong_time_age_from_the_restore_and_hide_no_later_ones(backup: Driver) -> None:
    backup.do(DefineQueue(QUEUE, QueueSettings(retention_ms=HOUR_MS)))
    backup.enqueue(b"x" * 40_000)
    cluster = reset(backup, NOW_MS)
    cluster.wall_ms += 10
    cluster.enqueue(b"new")
    for passed_ms, ready in (0, cluster.info().ready), (HOUR_MS - 10, 1), (10, 0):
        cluster.wall_ms += passed_ms
        cluster.do(Expire())
        assert cluster.info().ready == ready


def test_the_delays_of_a_quarantined_queue_move_too(backup: Driver) -> None:
    backup.enqueue(b"later", delay_ms=1_000)
    owner = owners.of_queue(backup.machine._state, QUEUE)
    backup.do(Void(1, owner, "Error", "text", "0.8.0"))
    backup.wall_ms += 2_000
    backup.do(Expire())
    cluster = reset(backup, NOW_MS)
    cluster.do(Expire())
    assert cluster.info().delayed == 1
    cluster.do(LiftQuarantine(owner))
    cluster.do(Expire())
    assert cluster.info().delayed == 0


def test_the_bytes_of_an_acked_message_are_still_erased(backup: Driver) -> None:
    backup.lease()
    backup.enqueue(b"secret", b"b", b"c")
    backup.settle(backup.lease(1), 0)
    cluster = reset(backup, NOW_MS)
    assert any(b"secret" in value for value in cluster.txn.values.values())
    cluster.do(Expire())
    assert not any(b"secret" in value for value in cluster.txn.values.values())


def test_an_interrupted_reset_starts_no_node_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restore_into(name: str) -> str:
        return restore.restore_node(
            MADE[-1] / "backup.raftq",
            tmp_path / name,
            cluster_id="new",
            node_id="n1",
            members={"n1": "127.0.0.1:1"},
            wall_ms=1_600_000_000_000,
            resets_clock=True,
        ).identity

    def start(name: str) -> list[tuple[bytes, bytes]]:
        folder = tmp_path / name
        check = partial(identity.check_owner, folder=folder, cluster_id="new", node_id="n1")
        with closing(Environment(folder, accept=check)) as environment, closing(Overlay(environment)) as overlay:
            return list(overlay.scan(b"\0", b"\xff"))

    def reset_and_interrupt(*arguments: Any) -> None:
        reset_database(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(clock_reset, "reset_database", reset_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        restore_into("interrupted")
    monkeypatch.undo()
    with pytest.raises(Fatal, match="was interrupted"):
        start("interrupted")
    assert restore_into("interrupted") == restore_into("whole")
    assert start("interrupted") == start("whole")


def test_ids_never_repeat_and_fences_increase_in_all_later_restores(backup: Driver) -> None:
    def issued(cluster: Driver) -> tuple[int, int]:
        return send(cluster)[0][2], cluster.lease(1).lease_id

    still_wrong = restored(backup, HOUR_MS)
    first, second = reset(backup, NOW_MS + 2 * HOUR_MS), reset(backup, NOW_MS + 3 * HOUR_MS)
    found = [issued(cluster) for cluster in (still_wrong, first, second)]
    found += [issued(restored(second, hours * HOUR_MS)) for hours in (1, 2)]
    for values in zip(*found, strict=True):
        assert list(values) == sorted(set(values))


@pytest.mark.slow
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
                assert table in (keys.REQUEST, TOKENS), (seed, key)
    assert len(moved) >= 8, moved
