"""The timers that remove the record of an external id rewrite few pages, come in no burst, and are never a day late."""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.queues import message_format, versions
from raftq.queues.commands import DefineQueueWithOptions, Enqueue, EnqueuePart, Expire, QueueSettings
from raftq.queues.features.external_ids import NAMED_JOB, decode_name
from raftq.queues.replicated_machine import CLEANUP_INTERVAL_MS
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver

MINUTE_MS = 60_000
DAY_MS = 86_400_000
OLD = versions.ORDERED_NAME_CHECKS - 1


def enqueue(driver: Driver, names: range) -> None:
    messages = [message_format.pack_message(b"1", attributes=b'{"raftq_id":"%d"}' % name) for name in names]
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, None, message_format.pack(messages))]))


def check_times(driver: Driver) -> list[int]:
    """Return the time of each name's next check, in the order of the keys."""
    return [decode_name(driver.txn.values[key]).check_ms for key in sorted(driver.keys(NAMED_JOB))]


def steps(driver: Driver, ms: int) -> Iterator[int]:
    """Run the timers for this long, as a leader does, and yield the time of each step. The tables are not audited."""
    end_ms = driver.wall_ms + ms
    while (due_ms := driver.machine.next_due(CLEANUP_INTERVAL_MS)[1]) is not None and due_ms <= end_ms:
        driver.wall_ms = max(driver.wall_ms, due_ms)
        meta = driver.next_meta()
        driver.machine.run(meta, Expire())
        driver.machine.end_entry(meta)
        yield driver.wall_ms
    driver.wall_ms = end_ms


def wait(driver: Driver, ms: int) -> None:
    list(steps(driver, ms))


@pytest.mark.sweep
def test_the_checks_of_a_step_rewrite_neighbouring_records() -> None:
    driver = Driver()
    for first in range(0, 200, 20):
        enqueue(driver, range(first, first + 20))
        driver.wall_ms += 50
    keys = sorted(driver.keys(NAMED_JOB))

    before = [driver.txn.values[key] for key in keys]
    rewrites = 0
    for _ in steps(driver, DAY_MS):
        after = [driver.txn.values[key] for key in keys]
        is_rewritten = [old != new for old, new in zip(before, after, strict=True)]
        runs = sum(now and not previous for previous, now in pairwise([False, *is_rewritten]))
        assert runs <= 2  # a step may include the last and the first turn of a period
        rewrites += sum(is_rewritten)
        before = after
    assert len(keys) <= rewrites <= 7 * len(keys)


def test_old_names_are_checked_all_over_the_day_at_no_more_than_256_times() -> None:
    driver = Driver()
    enqueue(driver, range(1000))
    driver.wall_ms += DAY_MS
    wait(driver, MINUTE_MS)

    names_by_time = Counter(check_times(driver))
    assert len(names_by_time) <= 256
    assert max(names_by_time.values()) <= 20


@pytest.mark.machine_version(OLD)
def test_before_the_upgrade_a_name_is_checked_whenever_its_age_has_doubled() -> None:
    driver = Driver()
    began_ms = driver.wall_ms
    enqueue(driver, range(5))
    assert [(ms - began_ms) / MINUTE_MS for ms in steps(driver, 20 * MINUTE_MS)] == [1, 2, 4, 8, 16]


@pytest.mark.sweep
@settings(max_examples=30)
@given(
    version=st.sampled_from([OLD, versions.VERSION_MAX]),
    waits_ms=st.integers(0, 4 * DAY_MS),
    keeps_ms=st.sampled_from([0, MINUTE_MS, DAY_MS, 3 * DAY_MS]),
)
def test_a_name_lasts_as_long_as_its_job_or_outcome_and_at_most_a_day_longer(
    version: int, waits_ms: int, keeps_ms: int
) -> None:
    driver = Driver(version)
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), options={"result_ms": keeps_ms} if keeps_ms else {}))
    enqueue(driver, range(4))
    wait(driver, waits_ms)

    driver.do(SetVersion(versions.VERSION_MAX))
    assert len(driver.keys(NAMED_JOB)) == 4
    driver.settle(driver.lease(), *range(4))
    wait(driver, max(keeps_ms - 1, 0))
    assert len(driver.keys(NAMED_JOB)) == 4

    wait(driver, DAY_MS + 2 * CLEANUP_INTERVAL_MS)
    assert not driver.keys(NAMED_JOB)
