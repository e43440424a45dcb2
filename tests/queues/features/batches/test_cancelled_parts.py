"""Leases skip the parts of a cancelled batch, the leader removes them, and their dedup ids are free again."""

import pytest

from raftq.queues import commands as c
from raftq.queues import message_format, skip_budget, versions
from raftq.queues.features import part_canceller
from raftq.queues.features.batches import cancelled_parts, part_reads
from raftq.queues.features.batches.batches import BATCH_RETENTION_MS
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.replies import QueueReady
from raftq.replication.commands import SetVersion
from raftq.replication.entries import Clocks
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.features.batches.batches_helpers import NAME, NEXT, ack, close, create, enqueue, later, raw, state
from tests.queues.features.quarantine.helpers import OWNER, quarantine, wait

CANCEL = c.CancelBatch(NAME, "web")


@pytest.fixture
def driver(driver):
    create(driver)
    return driver


def add(driver, part, batch=NAME, queue=QUEUE):
    options = [c.AppliedOption(raw(c.InBatch(batch)))] if batch else []
    return driver.do(c.EnqueueWithOptions(queue, [part], options=options))


def elect(driver):
    driver.machine = QueueMachine(driver.txn)


def lead(driver, steps=30):
    """Apply what the leader proposes, and return how many parts each step has cancelled."""
    counts = []
    for _ in range(steps):
        due = driver.machine.due(Clocks(driver.lease_ms, driver.wall_ms), has_room=False).commands
        driver.together(*due)
        counts.append(sum(command.count for command in due if isinstance(command, c.CancelMessages)))
    return [count for count in counts if count]


@pytest.mark.sweep
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("settle", [False, True])
def test_a_lease_contains_no_part_of_a_cancelled_batch(driver, settle, restarts):
    for body in b"a", b"b":
        enqueue(driver, b"1", b"2")
        driver.enqueue(body)
    enqueue(driver, b"3", option=c.InBatch(NAME, [later()]))
    driver.do(CANCEL)
    if restarts:
        driver.restart()
    assert driver.bodies(driver.lease(1, settle=settle)) == [b"a"]
    assert driver.bodies(driver.lease(settle=settle)) == [b"b"]
    assert (state(driver).state, state(driver).cancelled, driver.info(NEXT)) == ("done", 5, None)


@pytest.mark.machine_version(versions.CANCELLED_PARTS - 1)
def test_an_older_cluster_leases_the_parts_and_its_leader_removes_them_after_the_upgrade():
    driver = Driver()
    elect(driver)
    create(driver)
    enqueue(driver, b"1", b"2")
    driver.do(CANCEL)
    assert (driver.bodies(driver.lease(1)), lead(driver)) == ([b"1"], [])
    driver.do(SetVersion(versions.CANCELLED_PARTS))
    assert lead(driver) == [2]


@pytest.mark.parametrize(("size", "skipped"), [(1, 6 + 1), (2 * skip_budget.BYTES_PER_UNIT, 2 + 1)])
@pytest.mark.parametrize("partitions", [None, 4])
def test_the_leases_of_one_entry_skip_a_bounded_number_of_parts(driver, monkeypatch, size, skipped, partitions):
    monkeypatch.setattr(skip_budget, "UNITS_PER_ENTRY_MAX", 6)
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(), partitions=partitions))
    for _ in range(4):
        enqueue(driver, *[b"1" * size] * 4)
    driver.do(CANCEL)
    assert [reply.ranges for reply in driver.together(c.Lease(QUEUE, 1), c.Lease(QUEUE, 1))] == [[], []]
    assert state(driver).cancelled == skipped


def test_a_skipped_part_unblocks_its_group_and_wakes_long_polls(driver):
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=1)))
    for group, batch in (b"a", NAME), (b"a", None), (b"b", None):
        add(
            driver,
            c.EnqueuePart(0, None, message_format.pack([message_format.pack_message(group, group=group)])),
            batch,
        )
    driver.do(CANCEL)
    assert (driver.bodies(driver.lease()), driver.effects) == ([b"b"], [QueueReady(QUEUE, 1)])
    assert driver.bodies(driver.lease()) == [b"a"]


def test_the_next_leader_finishes_a_cancellation_in_bounded_steps(driver, monkeypatch):
    monkeypatch.setattr(part_canceller, "STEP_PARTS_MAX", 3)
    enqueue(driver, *[b"1"] * 6)
    add(driver, c.EnqueuePart(0, 60_000, blob(b"delayed")))
    driver.enqueue(b"of no batch")
    running = driver.lease(1)
    driver.do(CANCEL)
    elect(driver)
    assert lead(driver, steps=1) == [3]
    elect(driver)
    assert lead(driver) == [2, 2]
    assert driver.machine.due(Clocks(driver.lease_ms, driver.wall_ms), has_room=True).lease_ms > driver.lease_ms + 1
    driver.settle(running, 0, kind=c.Nack)
    assert (state(driver).state, state(driver).cancelled, driver.info().ready) == ("done", 7, 1)


def test_a_step_of_the_leader_is_bounded_in_bytes(driver, monkeypatch):
    monkeypatch.setattr(part_reads, "CANCEL_BYTES_MAX", 1_500)
    for _ in range(5):
        enqueue(driver, b"1" * 1_000)
    driver.do(CANCEL)
    elect(driver)
    assert lead(driver) == [2, 2, 1]


def test_the_leader_cancels_a_part_that_has_moved_behind_its_scan(driver, monkeypatch):
    monkeypatch.setattr(part_canceller, "STEP_PARTS_MAX", 1)
    driver.do(c.DefineQueue(NEXT, c.QueueSettings()))
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(dead_letter_queue=NEXT)))
    enqueue(driver, b"1", b"2")
    running = driver.lease()
    driver.do(CANCEL)
    elect(driver)
    lead(driver, steps=1)
    driver.settle(running, 0, 1, kind=c.Reject)
    assert (driver.info(NEXT).ready, lead(driver), state(driver).state) == (1, [1], "done")


@pytest.mark.sweep
@pytest.mark.parametrize(("owner", "before", "after"), [(OWNER, [1], [2]), (f"batch {NAME}", [], [3])])
def test_quarantined_parts_wait(driver, owner, before, after):
    enqueue(driver, b"1", b"2")
    add(driver, c.EnqueuePart(0, None, blob(b"3")), queue=NEXT)
    driver.do(CANCEL)
    quarantine(driver, owner)
    elect(driver)
    assert lead(driver) == before
    driver.do(c.LiftQuarantine(owner))
    wait(driver, part_canceller.RETRY_MS)
    assert (lead(driver), state(driver).state) == (after, "done")


@pytest.mark.parametrize("steps", [0, 5])
def test_only_the_finished_parts_of_a_cancelled_batch_keep_their_dedup_ids(driver, steps):
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(dead_letter_queue=NEXT)))
    pages = c.EnqueuePart(0, None, blob(*[b"1"] * 4), dedup_ids=["acked", "dead", "running", "ready"])
    add(driver, pages)
    ack(driver, 1)
    driver.settle(driver.lease(2), 0, kind=c.Reject)
    driver.do(CANCEL)
    elect(driver)
    lead(driver, steps)
    driver.restart()
    create(driver, name="default/again")
    for duplicates in [True, False, False, False], [True] * 4:
        assert [position[2] for position in add(driver, pages, "default/again").positions] == duplicates
    for _ in range(2):
        wait(driver, BATCH_RETENTION_MS)
    assert driver.keys(cancelled_parts.REMOVED_PARTS) == []


@pytest.mark.parametrize(
    ("version", "counts", "expected"), [(16, True, "done"), (16, False, "closed"), (15, True, "closed")]
)
@pytest.mark.machine_version(1)
def test_a_batch_that_counts_dead_letters_does_not_wait_for_a_dead_chain(version, counts, expected):
    driver = Driver()
    driver.do(SetVersion(version))
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(dead_letter_queue="default/dead")))
    create(driver, dead_letter_ends_part=counts)
    enqueue(driver, b"1", option=c.InBatch(None, [later(b"2", c.InBatch(None, [later(b"3", c.InBatch(NAME))]))]))
    close(driver)
    driver.settle(driver.lease(), 0, kind=c.Reject)
    assert (state(driver).state, state(driver).lost) == (expected, expected == "done")
