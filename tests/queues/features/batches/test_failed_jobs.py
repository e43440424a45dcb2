"""The attribute that tells the error callback of a chain which job has failed."""

from typing import Any

import pytest

from raftq.queues import versions
from raftq.queues.commands import (
    CancelMessage,
    DefineQueue,
    Expire,
    InBatch,
    Lease,
    NackWithReason,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Slots,
)
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.batches import PART_RESULTS
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import NAME, ack, close, counts, create, enqueue, later, sent
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, DEAD, FAILED, chain


def settle(driver: Driver, kind: Any, reason: str, count: int = 1) -> None:
    leased = driver.do(Lease(QUEUE, count))
    driver.do(kind(QUEUE, leased.queue_number, [Slots(leased.lease_id, list(range(count)))], reason=reason))


def failure(position: tuple[int, ...], reason: str) -> dict[str, str]:
    return {"batch_failure": f"{QUEUE.partition('/')[2]} {'-'.join(map(str, position[:3]))} {reason}"}


@pytest.mark.parametrize("dead_letter_queue", [DEAD, None])
@pytest.mark.parametrize(
    ("kind", "given", "reason"),
    [
        (Reject, 'no "é"\n', 'rejected: no "é"\n'),
        (NackWithReason, "503", "max_failures: 503"),
        (NackWithReason, "", "max_failures"),
    ],
)
def test_an_error_callback_names_the_failed_job_even_behind_a_skipped_step(
    driver: Driver, dead_letter_queue: str | None, kind: Any, given: str, reason: str
) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=dead_letter_queue, max_failures=1)))
    position = chain(driver, later(b"1", FAILED), later(b"2", InBatch(None, [later(b"3", ALWAYS)])))
    settle(driver, kind, given)
    assert sent(driver) == [(body, counts(lost=1) | failure(position, reason)) for body in (b"1", b"3")]


def test_a_cancelled_job_is_named_too(driver: Driver) -> None:
    position = chain(driver, later(b"1", FAILED))
    driver.do(CancelMessage(QUEUE, *position))
    assert sent(driver) == [(b"1", counts(cancelled=1) | failure(position, "cancelled"))]


def test_a_success_and_the_purge_of_a_part_name_no_job(driver: Driver) -> None:
    create(driver)
    chain(driver, later(b"1", ALWAYS, takes_result=True))
    chain(driver, later(b"2", ALWAYS), batch=NAME)
    ack(driver, 1, [b"5"])
    driver.do(PurgeQueue(QUEUE))
    driver.do(Expire())
    assert sent(driver) == [(b"5", counts(acked=1)), (b"2", counts(lost=1))]


def test_the_next_step_names_no_failure_if_the_job_succeeds_after_a_redrive(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD)))
    chain(driver, later(b"1"))
    settle(driver, Reject, "no")
    driver.do(Redrive(DEAD))
    driver.do(Expire(1_000))
    ack(driver, 1)
    assert sent(driver) == [(b"1", counts(acked=1))]


def test_a_failure_is_no_result_and_does_not_reach_the_callback_of_a_batch(driver: Driver) -> None:
    create(driver, later(b"9"))
    position = chain(driver, later(b"1", ALWAYS, takes_result=True), batch=NAME)
    close(driver)
    settle(driver, Reject, "no")
    assert sent(driver) == [
        (b"null", counts(lost=1) | failure(position, "rejected: no")),
        (b"9", {"batch": NAME.partition("/")[2]} | counts(lost=1)),
    ]
    assert not driver.keys(PART_RESULTS)


def test_postponed_callbacks_name_their_own_jobs(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 1)
    positions = enqueue(driver, b"1", b"2", b"3", option=InBatch(None, [later(b"7", FAILED)])).messages()
    settle(driver, Reject, "no", 3)
    assert len(sent(driver)) == 1
    driver.do(Expire())
    assert sent(driver) == [(b"7", counts(lost=1) | failure(position, "rejected: no")) for position in positions]


@pytest.mark.machine_version(versions.FAILED_JOB_ATTRIBUTE - 1)
def test_an_older_machine_version_names_no_job(driver: Driver) -> None:
    chain(driver, later(b"1", FAILED))
    settle(driver, Reject, "no")
    assert sent(driver) == [(b"1", counts(lost=1))]
