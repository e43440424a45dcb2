"""A job whose worker has said that it must not start again never becomes ready by itself."""

import pytest

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features.single_starts import REASON, STARTED
from raftq.queues.replies import QueueReady
from raftq.replication.commands import Incarnate, Void
from raftq.requests import NOT_STARTED, STARTED_ONCE
from tests.queues.conftest import QUEUE

DEAD = f"{QUEUE}.dead"
OWNER = f"queue {QUEUE}"


def start_one_of_three(driver):
    """Return the queue, its number and the receipts of all three jobs."""
    driver.enqueue(b"before", b"started", b"after")
    leased = driver.lease()
    for reason in (STARTED_ONCE, "a later reason"):
        driver.do(c.ExtendWithReason(QUEUE, leased.queue_number, [c.Slots(leased.lease_id, [1])], reason=reason))
    driver.restart()
    return QUEUE, leased.queue_number, [c.Slots(leased.lease_id, [0, 1, 2])]


def expire(driver):
    driver.lease_ms += 31_000
    return driver.do(c.Expire())


def stored(driver, key):
    """Return the body of each message, and its reason if it is a dead letter."""
    found = driver.machine.view().peek(key, "any", 10)[0] if driver.info(key) else []
    messages = [message_format.unpack_message(each.data) for each in found]
    return {each.body: each.extension.dead and each.extension.dead.reason for each in messages}


def lift_quarantine(driver, _receipts):
    driver.do(Void(driver.index, OWNER, "KeyError", "leases.py:1"))
    driver.do(c.LiftQuarantine(OWNER))
    expire(driver)


ENDS = {
    "expiry": lambda driver, _receipts: expire(driver),
    "nack": lambda driver, receipts: driver.do(c.Nack(*receipts)),
    "release": lambda driver, receipts: driver.do(c.Release(*receipts)),
    "delayed release": lambda driver, receipts: driver.do(c.ReleaseLater(*receipts, delay_ms=5)),
    "release with a pause": lambda driver, receipts: driver.do(c.ReleaseAndPause(*receipts, pause_ms=5)),
    "transaction": lambda driver, receipts: driver.do(c.Transact("default", [c.Release(*receipts)])),
    "restore of the cluster": lambda driver, _receipts: driver.do(Incarnate()),
    "lifted quarantine": lift_quarantine,
}


@pytest.mark.sweep
@pytest.mark.parametrize("end", ENDS)
def test_only_the_started_job_of_a_lease_becomes_a_dead_letter(driver, end):
    ENDS[end](driver, start_one_of_three(driver))

    assert QueueReady(DEAD, 1) in driver.effects
    assert stored(driver, QUEUE) == {b"before": None, b"after": None}
    assert stored(driver, DEAD) == {b"started": REASON}
    assert not driver.keys(STARTED)


@pytest.mark.sweep
@pytest.mark.parametrize("end", ENDS)
def test_a_started_job_that_was_cancelled_is_removed(driver, end):
    receipts = start_one_of_three(driver)
    driver.do(c.CancelMessage(*receipts[:2], 0, 2))
    ENDS[end](driver, receipts)

    assert (list(stored(driver, QUEUE)), stored(driver, DEAD)) == ([b"before", b"after"], {})


@pytest.mark.parametrize("command", [c.PurgeQueue(QUEUE), c.DeleteQueue(QUEUE)])
def test_a_purge_or_a_deletion_removes_a_started_job(driver, command):
    start_one_of_three(driver)
    driver.do(command)
    expire(driver)

    assert (stored(driver, QUEUE), stored(driver, DEAD), driver.keys(STARTED)) == ({}, {}, [])


def test_a_started_job_is_acked_or_rejected_like_any_other(driver):
    driver.do(c.Ack(*start_one_of_three(driver)))
    driver.do(c.Reject(*start_one_of_three(driver), reason="no stock"))

    assert stored(driver, DEAD) == dict.fromkeys([b"before", b"started", b"after"], "rejected: no stock")
    assert (driver.info(DEAD).ready, driver.keys(STARTED)) == (3, [])


def test_a_move_makes_a_started_job_a_dead_letter_of_the_target(driver):
    start_one_of_three(driver)
    driver.do(Void(driver.index, OWNER, "KeyError", "leases.py:1"))
    assert driver.do(c.MoveMessages(QUEUE, "default/new")).done

    assert stored(driver, "default/new") == {b"before": None, b"after": None}
    assert stored(driver, "default/new.dead") == {b"started": REASON}


def test_a_redriven_job_may_start_again_and_again(driver):
    driver.do(c.Release(*start_one_of_three(driver)))
    driver.do(c.Redrive(DEAD))
    driver.do(c.Expire())
    driver.lease()
    expire(driver)

    assert (len(stored(driver, QUEUE)), stored(driver, DEAD)) == (3, {})


def test_a_release_dead_letters_no_more_bytes_than_a_reject(driver, monkeypatch):
    receipts = start_one_of_three(driver)
    monkeypatch.setattr("raftq.queues.retries.MOVED_BYTES_MAX", 5)

    assert driver.do(c.ReleaseAndPause(*receipts, pause_ms=5)).reason == "too_large"
    assert (driver.info().leased, driver.info().settings.paused) == (3, False)
    assert driver.do(c.Release(*receipts[:2], [c.Slots(receipts[2][0].lease_id, [0, 2])])).results == [b"\0\0"]


@pytest.mark.machine_version(versions.SINGLE_STARTS - 1)
def test_the_reason_has_no_special_meaning_before_its_version(driver):
    start_one_of_three(driver)
    expire(driver)

    assert (driver.info().ready, driver.keys(STARTED)) == (3, [])


def extend(driver, receipts, reason):
    driver.do(c.ExtendWithReason(*receipts, reason=reason))
    driver.restart()


@pytest.mark.sweep
@pytest.mark.parametrize("end", ENDS)
def test_a_job_whose_start_is_withdrawn_returns_to_its_queue(driver, end):
    receipts = start_one_of_three(driver)
    extend(driver, receipts, NOT_STARTED)
    assert not driver.keys(STARTED)

    ENDS[end](driver, receipts)
    assert (len(stored(driver, QUEUE)), stored(driver, DEAD)) == (3, {})


def test_a_withdrawal_leaves_the_other_jobs_started_and_a_later_record_counts(driver):
    queue, number, [slots] = receipts = start_one_of_three(driver)
    extend(driver, receipts, STARTED_ONCE)
    extend(driver, (queue, number, [c.Slots(slots.lease_id, [0, 1])]), NOT_STARTED)
    extend(driver, (queue, number, [c.Slots(slots.lease_id, [1])]), STARTED_ONCE)
    expire(driver)

    assert stored(driver, DEAD) == dict.fromkeys([b"started", b"after"], REASON)
    assert "not at all" in REASON


def test_the_late_withdrawal_of_an_earlier_lease_changes_nothing(driver):
    driver.enqueue(b"job")
    receipts = []
    for _ in range(2):
        expire(driver)
        leased = driver.lease()
        receipts.append((QUEUE, leased.queue_number, [c.Slots(leased.lease_id, [0])]))
    extend(driver, receipts[1], STARTED_ONCE)
    extend(driver, receipts[0], NOT_STARTED)
    expire(driver)

    assert stored(driver, DEAD) == {b"job": REASON}


@pytest.mark.machine_version(versions.WITHDRAWN_STARTS - 1)
def test_before_its_version_a_withdrawal_has_no_effect_and_the_reason_is_the_workers(driver):
    extend(driver, start_one_of_three(driver), NOT_STARTED)
    expire(driver)

    assert stored(driver, DEAD) == {b"started": f"rejected: {STARTED_ONCE}"}
