"""A step that is cancelled while it runs, and is acked all the same."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.queues import versions
from raftq.queues.commands import (
    AckWithResults,
    CancelBatch,
    CancelMessage,
    DefineQueueWithOptions,
    Expire,
    InBatch,
    Lease,
    QueueSettings,
    Slots,
)
from raftq.queues.features.batches import failed_jobs, follow_up_backlog
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import NAME, close, counts, create, later, sent, state
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, FAILED, SUCCEEDED, chain


def cancel_and_ack(driver: Driver, position: tuple[int, int, int], *commands) -> None:
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), options={"result_ms": 60_000}))
    leased = driver.do(Lease(QUEUE, 1))
    for command in (CancelMessage(QUEUE, *position), *commands):
        driver.do(command)
    driver.do(AckWithResults(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])], results=[[b"[5,\n6]"]]))


def cancellation(position: tuple[int, int, int]) -> dict[str, str]:
    return {"batch_failure": f"{QUEUE.partition('/')[2]} {'-'.join(map(str, position))} cancelled"}


@pytest.mark.parametrize("is_postponed", [False, True])
@pytest.mark.parametrize("when", [(), (SUCCEEDED,)])
def test_no_ordinary_step_starts_after_a_cancelled_step(driver, monkeypatch, when, is_postponed):
    if is_postponed:
        monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 0)
    ship = later(b"1", *when, InBatch(None, [later(b"2", FAILED)]))
    position = chain(driver, ship, later(b"3", ALWAYS, takes_result=True))
    cancel_and_ack(driver, position)
    driver.restart()
    driver.do(Expire())

    attributes = counts(acked=1) | cancellation(position)
    assert sent(driver) == [(b"2", attributes), (b"[5,\n6]", attributes)]
    view = driver.machine.view()
    assert (view.outcome(position).state, view.outcome(position).result) == ("acked", b"[5,\n6]")
    assert view.sent_by(position).stop == "cancelled"


def test_a_cancelled_last_step_that_is_acked_has_succeeded(driver):
    position = chain(driver, later(b"1", FAILED), later(b"2", ALWAYS, InBatch(None, [later(b"3")])))
    cancel_and_ack(driver, position)
    assert sent(driver) == [(b"2", counts(acked=1))]
    assert driver.machine.view().sent_by(position).stop is None


def test_a_batch_counts_a_cancelled_step_that_is_acked_and_keeps_its_result(driver):
    create(driver)
    position = chain(driver, later(b"1"), batch=NAME)
    close(driver)
    cancel_and_ack(driver, position)
    batch = state(driver)
    assert (sent(driver), batch.state, batch.acked) == ([], "done", 1)
    assert driver.machine.view().batch_results(batch.number, 0, 9) == [b"[5,\n6]"]


def test_the_callback_of_an_acked_part_of_a_cancelled_batch_names_no_failed_job(driver):
    create(driver)
    position = chain(driver, later(b"1"), later(b"2", FAILED), batch=NAME)
    cancel_and_ack(driver, position, CancelBatch(NAME, "web"))
    assert sent(driver) == [(b"2", counts(acked=1))]


def test_the_record_of_the_sent_steps_marks_the_error_callbacks(driver):
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), options={"result_ms": 60_000}))
    position = chain(driver, later(b"1"), later(b"2", ALWAYS), later(b"3", InBatch(None, [later(b"4", FAILED)])))
    driver.settle(driver.lease(), 0)
    assert [step.is_callback for step in driver.machine.view().sent_by(position).steps] == [False, True, False]


@pytest.mark.machine_version(versions.CANCELLED_CHAINS - 1)
def test_in_an_older_version_the_chain_continues(driver):
    position = chain(driver, later(b"1"), later(b"2", FAILED))
    cancel_and_ack(driver, position)
    assert sent(driver) == [(b"1", counts(acked=1))]
    assert [step.is_callback for step in driver.machine.view().sent_by(position).steps] == [None]


@pytest.mark.sweep
@given(st.binary())
def test_a_result_and_a_failure_share_one_field(result):
    failure = b',"batch_failure":"jobs 1-0-1 cancelled"'
    assert failed_jobs.split(failed_jobs.join(result, failure)) == (result, failure)
