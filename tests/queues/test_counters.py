"""Sums over all queues, kept without a scan, and the growth of totals.

After each entry, the audit compares the sums with the queues. The model test compares replicas.
"""

import pytest

from raftq.queues import counters, keys, records
from raftq.queues.commands import DeleteQueue, Enqueue, EnqueuePart, Nack
from raftq.queues.counters import BUCKET_MS
from raftq.replication.commands import Incarnate, SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

OTHER = "default/other"


def sums(driver: Driver) -> dict[str, int]:
    """Return the sums that are not 0."""
    return {name: value for name, value in driver.machine.view().sums().items() if value}


def growth(driver: Driver, key: str | None = QUEUE, seconds: int = 10) -> tuple[dict[str, int], int]:
    grown, took_ms = driver.machine.view().growth(key, seconds * 1000, driver.wall_ms)
    return {name: value for name, value in grown.items() if value}, took_ms


def test_the_sums_follow_every_queue(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    driver.do(Enqueue(OTHER, [EnqueuePart(0, 5_000, blob(b"later"))]))
    leased = driver.lease(2)
    driver.settle(leased, 0)
    driver.settle(leased, 1, kind=Nack)
    size = driver.info().bytes + driver.info(OTHER).bytes
    found = {"queues": 2, "ready": 2, "delayed": 1, "bytes": size, "enqueued": 4, "delivered": 2, "acked": 1}
    assert sums(driver) == found | {"nacked": 1}
    driver.restart()
    assert sums(driver) == found | {"nacked": 1}


def test_totals_of_a_deleted_queue_stay(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(1), 0)
    driver.do(DeleteQueue(QUEUE))
    assert sums(driver) == {"enqueued": 2, "delivered": 1, "acked": 1}
    driver.restart()
    driver.enqueue(b"c")
    assert sums(driver) == {"queues": 1, "ready": 1, "bytes": driver.info().bytes} | {
        "enqueued": 3,
        "delivered": 1,
        "acked": 1,
    }


def test_in_one_entry_a_queue_may_be_made_filled_and_deleted(driver: Driver) -> None:
    driver.together(Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"a"))]), DeleteQueue(QUEUE))
    assert sums(driver) == {"enqueued": 1}
    enqueue = Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"a"))])
    driver.together(enqueue, DeleteQueue(QUEUE), enqueue)
    assert sums(driver) == {"queues": 1, "ready": 1, "enqueued": 3, "bytes": driver.info().bytes}


@pytest.mark.machine_version(1)
def test_version_1_computes_sums_but_does_not_store_them(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.do(Enqueue(OTHER, [EnqueuePart(0, None, blob(b"b"))]))
    driver.do(DeleteQueue(QUEUE))
    for _ in range(2):
        assert sums(driver) == {"queues": 1, "ready": 1, "bytes": driver.info(OTHER).bytes, "enqueued": 1}
        assert records.decode_cluster(driver.txn.values[keys.CLUSTER]).sums == []
        driver.restart()
    driver.do(SetVersion(2))
    assert records.decode_cluster(driver.txn.values[keys.CLUSTER]).sums[:1] == [1]


@pytest.mark.parametrize("kept", [0, len(counters.COUNTS) + 3])
def test_tables_with_no_sums_or_fewer_are_read(driver: Driver, kept: int) -> None:
    driver.enqueue(b"a", b"b")
    before = sums(driver)
    cluster = records.decode_cluster(driver.txn.values[keys.CLUSTER])
    cluster.sums = cluster.sums[:kept]
    driver.txn.put(keys.CLUSTER, records.encode_cluster(cluster))
    driver.restart()
    assert sums(driver) == before


@pytest.mark.sweep
def test_sums_survive_a_restore(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    driver.lease(1)
    driver.do(Incarnate())
    assert sums(driver)["ready"] == 2


def test_totals_continue_when_records_leave_the_cache(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.queue_store._CACHE_MAX", 1)
    for key in (QUEUE, OTHER, QUEUE, OTHER):
        driver.do(Enqueue(key, [EnqueuePart(0, None, blob(b"a"))]))
    assert sums(driver)["ready"] == 4


# Growth


def test_growth_is_of_the_window_and_says_how_long_it_was(driver: Driver) -> None:
    driver.wall_ms = 1_700_000_000_000
    driver.enqueue(b"a", b"b")
    driver.wall_ms += 30_000
    driver.enqueue(b"c")
    driver.settle(driver.lease(3), 0, 1)
    driver.wall_ms += 2_000
    assert growth(driver, seconds=10) == ({"enqueued": 1, "delivered": 3, "acked": 2}, 12_000)
    assert growth(driver, seconds=60) == ({"enqueued": 3, "delivered": 3, "acked": 2}, 62_000)
    assert growth(driver, None, 60) == growth(driver, QUEUE, 60)


def test_growth_falls_to_zero_without_new_entries(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.wall_ms += 10_000 + BUCKET_MS
    assert growth(driver)[0] == {}
    assert growth(driver, seconds=60)[0] == {"enqueued": 1}
    driver.wall_ms += 60_000
    assert growth(driver, seconds=60)[0] == {}


@pytest.mark.sweep
def test_growth_counts_each_change_once_over_many_buckets(driver: Driver) -> None:
    for _ in range(100):
        driver.wall_ms += 1_000
        driver.enqueue(b"a")
    assert driver.wall_ms % BUCKET_MS == 0
    assert growth(driver) == ({"enqueued": 11}, 10_000)
    assert growth(driver, seconds=60) == ({"enqueued": 61}, 60_000)


def test_after_a_restart_growth_is_of_what_was_seen_since(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.restart()
    driver.wall_ms += 2_000
    driver.enqueue(b"b")
    assert growth(driver, seconds=60) == ({"enqueued": 1}, 2_000)


def test_growth_covers_at_least_one_second_after_a_restart(driver: Driver) -> None:
    driver.restart()
    driver.enqueue(b"a")
    assert growth(driver) == ({"enqueued": 1}, 1_000)


def test_a_recreated_queue_starts_from_zero(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    driver.do(DeleteQueue(QUEUE))
    assert growth(driver, None)[0] == {"enqueued": 3}
    driver.enqueue(b"d")
    assert growth(driver)[0] == {"enqueued": 1}
    with pytest.raises(KeyError):
        growth(driver, "default/none")


def test_the_history_of_totals_is_bounded(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counters, "_HISTORY_ENTRIES_MAX", 5)
    for _ in range(10):
        driver.wall_ms += BUCKET_MS
        for key in (QUEUE, OTHER, "default/third"):
            driver.do(Enqueue(key, [EnqueuePart(0, None, blob(b"a"))]))
    # Two buckets with three queues each, plus the sums: the newest bucket and the one before.
    assert growth(driver, seconds=60) == ({"enqueued": 2}, BUCKET_MS)
