"""A restored or recovered cluster issues no message id that a cluster with the same history has issued."""

from pathlib import Path

import pytest

from raftq.api.http import identifiers
from raftq.api.sqs.aws_identifiers import sequence_number
from raftq.queues import commands
from raftq.queues.commands import DefineQueue, DeleteQueue, PurgeQueue
from raftq.queues.features.ids_after_restore import SKIPPED_QUEUE_NUMBER_MAX
from raftq.queues.records import QueueSettings
from raftq.replication.commands import SetVersion
from raftq.storage import snapshot
from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.helpers import Id, copied, restored, send
from tests.storage.helpers import MADE


def work(cluster: Driver) -> list[Id]:
    """Return ids of an existing queue, a purged one, and one that is created after a restart."""
    ids = send(cluster)
    cluster.do(PurgeQueue(QUEUE))
    cluster.restart()
    return ids + send(cluster) + send(cluster, f"default/new{cluster.index}")


@pytest.mark.sweep
@pytest.mark.parametrize("version", [1, 10, 11])
@pytest.mark.machine_version(1)
def test_no_id_is_issued_twice_by_repeated_restores_and_restores_of_restores(driver: Driver, version: int) -> None:
    driver.do(SetVersion(version))
    ids = send(driver)
    backup = copied(driver)
    ids += work(driver)
    for _ in range(3):
        first, second = restored(backup, 1_000), restored(backup, 2_000)
        ids += work(first) + work(second)
        backup = copied(second)
        ids += work(second)
    assert len(set(ids)) == len(ids)
    assert all(identifiers.parse_message_id(identifiers.message_id(*one)) == one for one in ids)


@pytest.mark.sweep
@pytest.mark.parametrize("made", MADE, ids=[made.name for made in MADE])
def test_the_first_id_after_the_restore_of_a_backup_of_any_version_is_new(made: Path, tmp_path: Path) -> None:
    head = snapshot.load(made / "backup.raftq", tmp_path / "tables")
    database, backup = Database(tmp_path / "tables"), Driver(1)
    overlay = Overlay(database)
    for key, value in overlay.scan(b"\0", b"\xff"):
        backup.txn.put(key, value)
    overlay.close()
    database.close()
    backup.restart()
    view = backup.machine.view()
    backup.index, backup.lease_ms, backup.wall_ms = head.index, view.lease_ms, view.wall_ms
    lost, cluster = copied(backup), restored(backup, 1_000)
    for queue in ("default/jobs", "default/created-later"):
        assert send(cluster, queue)[0][2] > send(lost, queue)[-1][2] + 1_000_000


@pytest.mark.parametrize("clock_ms", [0, 5 * 3_600_000], ids=["stopped clock", "correct clock"])
def test_a_standby_that_lags_by_hours_reuses_no_id_of_queues_that_it_never_saw(driver: Driver, clock_ms: int) -> None:
    def work_on_new_queues(cluster: Driver) -> tuple[list[Id], int]:
        cluster.do(DefineQueue("default/parts", QueueSettings(), partitions=2))
        return work(cluster) + send(cluster, "default/parts.1") + send(cluster, "default/new"), cluster.lease().lease_id

    send(driver)
    standby = copied(driver)
    driver.wall_ms += 4 * 3_600_000
    lost_ids, lost_fence = work_on_new_queues(driver)
    ids, fence = work_on_new_queues(restored(standby, clock_ms))
    assert min(number for _, _, number in ids) > max(number for _, _, number in lost_ids)
    assert fence > lost_fence


def test_ids_are_skipped_even_if_the_clock_stands_still(driver: Driver) -> None:
    cluster = restored(driver, 0)
    send(cluster)
    backup = copied(cluster)
    assert not set(work(cluster)) & set(work(restored(backup, 0)))


def test_restored_messages_keep_their_ids_and_come_first(driver: Driver) -> None:
    old = send(driver)
    cluster = restored(driver, 1_000)
    new = send(cluster)
    leased = cluster.lease()
    assert [one and one.number for one in cluster.machine.deliveries(leased)] == [one[2] for one in old + new]


def test_fences_differ_between_restores_that_do_not_know_the_time(driver: Driver) -> None:
    send(driver)
    assert restored(driver, 1_000).lease().lease_id < restored(driver, 2_000).lease().lease_id


@pytest.mark.slow
def test_sequence_numbers_of_sqs_grow_and_have_20_digits_after_any_number_of_restores(driver: Driver) -> None:
    ids = send(driver)
    driver.wall_ms = 1 << 60
    for _ in range(520):
        driver = restored(driver, 1)
        ids += send(driver)
        driver.do(DeleteQueue(QUEUE))
        ids += send(driver)
        driver.do(commands.Expire())
    sequence = [sequence_number(queue_number, number) for queue_number, _, number in ids]
    assert sequence == sorted(set(sequence))
    assert {(len(one), one[0]) for one in sequence} == {(20, "0")}, "SNS replaces the first digit"
    assert ids[-1][0] < SKIPPED_QUEUE_NUMBER_MAX + 520
