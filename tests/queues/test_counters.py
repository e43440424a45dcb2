"""Sums over all queues, kept without a scan, and the growth of totals.

After each entry, the audit compares the sums with the queues. The model test compares replicas.
"""

from __future__ import annotations

import pytest

from raftq.queues import counters, keys, records
from raftq.queues.commands import DeleteQueue, Enqueue, EnqueuePart, Nack
from raftq.queues.counters import BUCKET_MS
from raftq.replication.commands import Incarnate, SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

OTHER = "default/other"


@pytest.fixture
def two(driver: Driver) -> Driver:
    driver.do(SetVersion(2))
    return driver


def sums(driver: Driver) -> dict[str, int]:
    """Return the sums that are not 0."""
    return {name: value for name, value in driver.machine.view().sums().items() if value}


def growth(driver: Driver, key: str | None = QUEUE, seconds: int = 10) -> tuple[dict[str, int], int]:
    grown, took_ms = driver.machine.view().growth(key, seconds * 1000, driver.wall_ms)
    return {name: value for name, value in grown.items() if value}, took_ms


def test_the_sums_follow_every_queue(two: Driver) -> None:
    two.enqueue(b"a", b"b", b"c")
    two.do(Enqueue(OTHER, [EnqueuePart(0, 5_000, blob(b"later"))]))
    leased = two.lease(2)
    two.settle(leased, 0)
    two.settle(leased, 1, kind=Nack)
    size = two.info().bytes + two.info(OTHER).bytes
    found = {"queues": 2, "ready": 2, "delayed": 1, "bytes": size, "enqueued": 4, "delivered": 2, "acked": 1}
    assert sums(two) == found | {"nacked": 1}
    two.restart()
    assert sums(two) == found | {"nacked": 1}


def test_totals_of_a_deleted_queue_stay(two: Driver) -> None:
    two.enqueue(b"a", b"b")
    two.settle(two.lease(1), 0)
    two.do(DeleteQueue(QUEUE))
    assert sums(two) == {"enqueued": 2, "delivered": 1, "acked": 1}
    two.restart()
    two.enqueue(b"c")
    assert sums(two) == {"queues": 1, "ready": 1, "bytes": two.info().bytes} | {
        "enqueued": 3,
        "delivered": 1,
        "acked": 1,
    }


def test_in_one_entry_a_queue_may_be_made_filled_and_deleted(two: Driver) -> None:
    two.together(Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"a"))]), DeleteQueue(QUEUE))
    assert sums(two) == {"enqueued": 1}
    enqueue = Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"a"))])
    two.together(enqueue, DeleteQueue(QUEUE), enqueue)
    assert sums(two) == {"queues": 1, "ready": 1, "enqueued": 3, "bytes": two.info().bytes}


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
def test_tables_with_no_sums_or_fewer_are_read(two: Driver, kept: int) -> None:
    two.enqueue(b"a", b"b")
    before = sums(two)
    cluster = records.decode_cluster(two.txn.values[keys.CLUSTER])
    cluster.sums = cluster.sums[:kept]
    two.txn.put(keys.CLUSTER, records.encode_cluster(cluster))
    two.restart()
    assert sums(two) == before


def test_sums_survive_a_restore(two: Driver) -> None:
    two.enqueue(b"a", b"b")
    two.lease(1)
    two.do(Incarnate())
    assert sums(two)["ready"] == 2


def test_totals_continue_when_records_leave_the_cache(two: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.queue_store._CACHE_MAX", 1)
    for key in (QUEUE, OTHER, QUEUE, OTHER):
        two.do(Enqueue(key, [EnqueuePart(0, None, blob(b"a"))]))
    assert sums(two)["ready"] == 4


# Growth


def test_growth_is_of_the_window_and_says_how_long_it_was(two: Driver) -> None:
    two.wall_ms = 1_700_000_000_000
    two.enqueue(b"a", b"b")
    two.wall_ms += 30_000
    two.enqueue(b"c")
    two.settle(two.lease(3), 0, 1)
    two.wall_ms += 2_000
    assert growth(two, seconds=10) == ({"enqueued": 1, "delivered": 3, "acked": 2}, 12_000)
    assert growth(two, seconds=60) == ({"enqueued": 3, "delivered": 3, "acked": 2}, 62_000)
    assert growth(two, None, 60) == growth(two, QUEUE, 60)


def test_growth_falls_to_zero_without_new_entries(two: Driver) -> None:
    two.enqueue(b"a")
    two.wall_ms += 10_000 + BUCKET_MS
    assert growth(two)[0] == {}
    assert growth(two, seconds=60)[0] == {"enqueued": 1}
    two.wall_ms += 60_000
    assert growth(two, seconds=60)[0] == {}


def test_growth_counts_each_change_once_over_many_buckets(two: Driver) -> None:
    for _ in range(100):
        two.wall_ms += 1_000
        two.enqueue(b"a")
    assert two.wall_ms % BUCKET_MS == 0
    assert growth(two) == ({"enqueued": 11}, 10_000)
    assert growth(two, seconds=60) == ({"enqueued": 61}, 60_000)


def test_after_a_restart_growth_is_of_what_was_seen_since(two: Driver) -> None:
    two.enqueue(b"a")
    two.restart()
    two.wall_ms += 2_000
    two.enqueue(b"b")
    assert growth(two, seconds=60) == ({"enqueued": 1}, 2_000)


def test_growth_covers_at_least_one_second_after_a_restart(two: Driver) -> None:
    two.restart()
    two.enqueue(b"a")
    assert growth(two) == ({"enqueued": 1}, 1_000)


def test_a_recreated_queue_starts_from_zero(two: Driver) -> None:
    two.enqueue(b"a", b"b", b"c")
    two.do(DeleteQueue(QUEUE))
    assert growth(two, None)[0] == {"enqueued": 3}
    two.enqueue(b"d")
    assert growth(two)[0] == {"enqueued": 1}
    with pytest.raises(KeyError):
        growth(two, "default/none")


def test_the_history_of_totals_is_bounded(two: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counters, "_HISTORY_ENTRIES_MAX", 5)
    for _ in range(10):
        two.wall_ms += BUCKET_MS
        for key in (QUEUE, OTHER, "default/third"):
            two.do(Enqueue(key, [EnqueuePart(0, None, blob(b"a"))]))
    # Two buckets with three queues each, plus the sums: the newest bucket and the one before.
    assert growth(two, seconds=60) == ({"enqueued": 2}, BUCKET_MS)
