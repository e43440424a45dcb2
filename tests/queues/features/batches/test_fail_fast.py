"""The first part that fails for good cancels a batch with `dead="cancel"`."""

from itertools import pairwise
from typing import Any

import pytest

from raftq.queues import versions
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    CancelBatch,
    CancelMessage,
    CreateFailFastBatch,
    DefineQueue,
    DeleteMessage,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    FollowUp,
    InBatch,
    Lease,
    NackWithReason,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Slots,
    Transact,
)
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.batches import BATCH_RETENTION_MS
from raftq.queues.features.batches.fail_fast import FAIL_FAST
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.features.batches.batches_helpers import (
    HOUR_MS,
    NAME,
    ack,
    close,
    counts,
    create,
    enqueue,
    later,
    raw,
    sent,
    state,
)
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, FAILED, SUCCEEDED, chain

DEAD = f"{QUEUE}.dead"
OTHER = "default/other"
THEN = [later(b"plain"), later(b"succeeded", SUCCEEDED), later(b"failed", FAILED), later(b"always", ALWAYS)]


def create_fail_fast(
    driver: Driver, *then: FollowUp, name: str = NAME, open_ms: int = HOUR_MS, keep_ms: int = HOUR_MS
) -> Any:
    return driver.do(CreateFailFastBatch(name, list(then), open_ms, keep_ms))


def settle(driver: Driver, kind: Any = Reject, count: int = 1) -> None:
    leased = driver.do(Lease(QUEUE, count))
    driver.do(kind(QUEUE, leased.queue_number, [Slots(leased.lease_id, list(range(count)))], reason="bad"))


def pass_time(driver: Driver, ms: int) -> None:
    driver.lease_ms += ms
    driver.wall_ms += ms
    driver.do(Expire())


def failure(driver: Driver, name: str = NAME) -> tuple[int, str] | None:
    """Return the sequence number and the reason of the failure that has cancelled the batch."""
    view = driver.machine.view()
    found = view.batch_failure(name)
    assert (found is not None) == (view.batch_cancelled_by(name) == "")
    return found and (found.position[2], found.reason)


def outcomes(driver: Driver) -> tuple[str, int, int, int]:
    batch = state(driver)
    return batch.state, batch.acked, batch.cancelled, batch.lost


def bodies(driver: Driver, *queue: str) -> list[bytes]:
    return [body for body, _ in sent(driver, *queue)]


def test_the_first_dead_letter_cancels_an_open_batch_and_stays(driver: Driver) -> None:
    create_fail_fast(driver, *THEN)
    enqueue(driver, b"1", b"2", b"3", b"4")
    ack(driver, 1)
    settle(driver)
    assert (failure(driver), outcomes(driver)) == ((2, "rejected: bad"), ("closed", 1, 0, 1))
    assert enqueue(driver, b"5").detail == "the batch import was cancelled, because a part has failed"

    assert driver.do(Lease(QUEUE, 10)).ranges == []
    attributes = {"batch": "import", "batch_failure": "jobs 1-0-2 rejected: bad"} | counts(1, 2, 1)
    assert sent(driver) == [(b"failed", attributes), (b"always", attributes)]
    assert bodies(driver, DEAD) == [b"2"]


@pytest.mark.parametrize("sent_per_entry", [0, 200])
def test_the_failure_of_the_last_part_sends_only_error_callbacks(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, sent_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", sent_per_entry)
    create_fail_fast(driver, *THEN)
    enqueue(driver, b"1")
    close(driver)
    settle(driver)
    driver.do(Expire())
    named = [(body, attributes["batch_failure"]) for body, attributes in sent(driver)]
    assert named == [(body, "jobs 1-0-1 rejected: bad") for body in (b"failed", b"always")]


def test_a_batch_without_a_failure_succeeds(driver: Driver) -> None:
    create_fail_fast(driver, *THEN)
    enqueue(driver, b"1", b"2")
    close(driver)
    settle(driver, NackWithReason)
    ack(driver)
    assert failure(driver) is None
    assert sent(driver) == [(body, {"batch": "import"} | counts(2)) for body in (b"plain", b"succeeded", b"always")]


@pytest.mark.parametrize("kind", [CancelMessage, DeleteMessage, PurgeQueue])
def test_a_removal_cancels_nothing(driver: Driver, kind: Any) -> None:
    create_fail_fast(driver)
    position = enqueue(driver, b"1").messages()[0][:3]
    driver.do(PurgeQueue(QUEUE) if kind is PurgeQueue else kind(QUEUE, *position))
    driver.do(Expire())
    assert (failure(driver), state(driver).state, state(driver).left) == (None, "open", 0)


@pytest.mark.parametrize(
    ("settings", "reason", "letters"),
    [(QueueSettings(max_failures=1), "max_failures", [b"1"]), (QueueSettings(retention_ms=1_000), "retention", [])],
)
def test_a_crash_and_an_expiry_are_failures(
    driver: Driver, settings: QueueSettings, reason: str, letters: list[bytes]
) -> None:
    driver.do(DefineQueue(QUEUE, settings))
    create_fail_fast(driver)
    enqueue(driver, b"1")
    driver.do(Lease(QUEUE, len(letters), 1_000))
    pass_time(driver, 2_000)
    found = failure(driver)
    assert (found and found[1].partition(":")[0], outcomes(driver)) == (reason, ("done", 0, 0, 1))
    assert bodies(driver, DEAD) == letters


def test_only_the_first_failure_is_named_and_each_dead_letter_stays(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1)))
    create_fail_fast(driver)
    enqueue(driver, b"1", b"2", b"3")
    running = driver.do(Lease(QUEUE, 1))
    settle(driver, NackWithReason, 2)
    driver.do(Reject(QUEUE, running.queue_number, [Slots(running.lease_id, [0])]))
    assert (failure(driver), outcomes(driver)) == ((2, "max_failures: bad"), ("done", 0, 0, 3))
    assert bodies(driver, DEAD) == [b"2", b"3", b"1"]


def test_a_batch_that_a_request_has_cancelled_names_no_failure(driver: Driver) -> None:
    create_fail_fast(driver, *THEN)
    enqueue(driver, b"1")
    running = driver.do(Lease(QUEUE, 1))
    driver.do(CancelBatch(NAME, "web"))
    driver.do(Reject(QUEUE, running.queue_number, [Slots(running.lease_id, [0])]))
    assert (failure(driver), driver.machine.view().batch_cancelled_by(NAME)) == (None, "web")
    assert not any("batch_failure" in attributes for _, attributes in sent(driver))


def test_a_redrive_runs_outside_the_batch(driver: Driver) -> None:
    create_fail_fast(driver, *THEN)
    enqueue(driver, b"1", b"2")
    settle(driver)
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    ack(driver)
    assert (driver.info(QUEUE).acked, outcomes(driver)) == (1, ("done", 0, 1, 1))
    assert bodies(driver) == [b"failed", b"always"]


@pytest.mark.parametrize("sent_per_entry", [0, 200])
def test_a_failed_step_cancels_each_batch_that_loses_a_part(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, sent_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", sent_per_entry)
    create_fail_fast(driver)
    create_fail_fast(driver, name=OTHER)
    chain(driver, later(b"parse", InBatch(NAME, [later(b"store", InBatch(OTHER))])))
    settle(driver)
    driver.do(Expire())
    assert failure(driver) == failure(driver, OTHER) == (1, "rejected: bad")
    assert (outcomes(driver), state(driver, OTHER).lost) == (("done", 0, 0, 1), 1)
    assert (bodies(driver), bodies(driver, DEAD)) == ([], [b"0"])


@pytest.mark.parametrize("when", [FAILED, ALWAYS])
def test_a_failed_step_cancels_no_batch_whose_part_it_sends(driver: Driver, when: Any) -> None:
    create_fail_fast(driver)
    chain(driver, later(b"tidy up", when, InBatch(NAME)))
    settle(driver)
    assert (failure(driver), bodies(driver), state(driver).left) == (None, [b"tidy up"], 1)


def test_a_failure_after_a_part_cancels_nothing(driver: Driver) -> None:
    create_fail_fast(driver)
    chain(driver, later(b"1", queue=QUEUE), batch=NAME)
    ack(driver)
    settle(driver)
    assert (failure(driver), outcomes(driver)) == (None, ("open", 1, 0, 0))


def test_a_failure_leaves_the_other_batches_of_its_queue_alone(driver: Driver) -> None:
    create(driver, name=OTHER, dead_letter_ends_part=True)
    create_fail_fast(driver)
    enqueue(driver, b"1", b"2", option=InBatch(OTHER))
    enqueue(driver, b"3")
    settle(driver)
    assert failure(driver) is failure(driver, OTHER) is None

    settle(driver, count=2)
    assert (failure(driver), failure(driver, OTHER)) == ((3, "rejected: bad"), None)


def test_a_transaction_that_rejects_a_part_still_applies_its_later_operations(driver: Driver) -> None:
    create_fail_fast(driver)
    enqueue(driver, b"1", b"2")
    leased = driver.do(Lease(QUEUE, 2))
    first, second = ((QUEUE, leased.queue_number, [Slots(leased.lease_id, [slot])]) for slot in (0, 1))
    more = EnqueueWithOptions(QUEUE, [EnqueuePart(0, None, blob(b"3"))], options=[AppliedOption(raw(InBatch(NAME)))])
    assert not driver.do(Transact("default", [Reject(*first), Ack(*second), more])).failures

    assert driver.do(Lease(QUEUE, 1)).ranges == []
    assert outcomes(driver) == ("done", 1, 1, 1)


@pytest.mark.parametrize("has_callback", [False, True])
def test_a_batch_that_was_not_closed_in_time_is_cancelled_only_before_its_end(
    driver: Driver, has_callback: bool
) -> None:
    create_fail_fast(driver, *THEN if has_callback else (), open_ms=1_000)
    enqueue(driver, b"1", b"2")
    pass_time(driver, 2_000)
    settle(driver)
    assert (failure(driver) is not None, not driver.do(Lease(QUEUE, 1)).ranges) == (has_callback, has_callback)
    assert bodies(driver) == ([b"failed", b"always"] if has_callback else [])


@pytest.mark.parametrize("keep_ms", [0, HOUR_MS, 2 * BATCH_RETENTION_MS])
def test_the_failure_is_erased_with_the_results(driver: Driver, keep_ms: int) -> None:
    create_fail_fast(driver, keep_ms=keep_ms)
    enqueue(driver, b"1")
    settle(driver)
    for ms, records in ((keep_ms or BATCH_RETENTION_MS) - 1_000, 1), (2_000, 0):
        pass_time(driver, ms)
        assert len(driver.keys(FAIL_FAST)) == records


def test_a_batch_that_only_counts_dead_letters_is_another_batch(driver: Driver) -> None:
    assert create_fail_fast(driver).created
    assert not create_fail_fast(driver).created
    assert create(driver, dead_letter_ends_part=True).reason == "batch_exists"


@pytest.mark.machine_version(versions.FAIL_FAST_BATCHES - 1)
def test_an_older_machine_version_refuses_such_a_batch(driver: Driver) -> None:
    assert (create_fail_fast(driver).reason, state(driver)) == ("conflict", None)


def test_the_entry_of_a_failure_leaves_the_other_parts_to_later_steps(driver: Driver) -> None:
    create_fail_fast(driver)
    for _ in range(4):
        enqueue(driver, *[b"1"] * 500)
    settle(driver)
    assert (failure(driver), state(driver).left, driver.info(QUEUE).ready) == ((1, "rejected: bad"), 1_999, 1_999)


@pytest.mark.parametrize("sent_per_entry", [0, 200])
def test_a_failed_batch_cancels_the_batch_that_loses_its_follow_up(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, sent_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", sent_per_entry)
    create_fail_fast(driver, *THEN)
    create_fail_fast(driver, later(b"merge", InBatch(NAME)), name=OTHER)
    enqueue(driver, b"1", option=InBatch(OTHER))
    enqueue(driver, b"2")
    close(driver)
    settle(driver)
    assert failure(driver) == failure(driver, OTHER) == (1, "rejected: bad")

    assert driver.do(Lease(QUEUE, 10)).ranges == []
    for _ in NAME, OTHER:
        driver.do(Expire())
    attributes = {"batch": "import", "batch_failure": "jobs 1-0-1 rejected: bad"} | counts(0, 1, 1)
    assert sent(driver) == [(b"failed", attributes), (b"always", attributes)]


def test_a_batch_that_a_request_has_cancelled_cancels_no_other(driver: Driver) -> None:
    create_fail_fast(driver)
    create_fail_fast(driver, later(b"merge", InBatch(NAME)), name=OTHER)
    driver.do(CancelBatch(OTHER, "web"))
    assert (failure(driver), outcomes(driver)) == (None, ("open", 0, 0, 1))


def test_a_failure_reaches_a_limited_number_of_nested_batches_in_one_entry(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 2)
    names = [f"default/level{depth}" for depth in range(10)]
    create_fail_fast(driver, name=names[0])
    for outer, inner in pairwise(names):
        create_fail_fast(driver, later(b"merge", InBatch(outer)), name=inner)
    enqueue(driver, b"1", option=InBatch(names[-1]))
    settle(driver)
    assert sum(failure(driver, name) is not None for name in names) == 4

    for _ in names:
        driver.do(Expire())
    assert {failure(driver, name) for name in names} == {(1, "rejected: bad")}
