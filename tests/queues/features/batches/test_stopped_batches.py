"""A batch that is cancelled, or not closed in time, sends only its error callbacks, after its parts have ended."""

import pytest

from raftq.queues import versions
from raftq.queues.commands import CancelBatch, DeleteMessage, Expire, InBatch, Reject
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.batches import BATCH_RETENTION_MS
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import HOUR_MS, NAME, ack, close, create, enqueue, later, sent, state
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, FAILED, SUCCEEDED

THEN = [later(b"plain"), later(b"succeeded", SUCCEEDED), later(b"failed", FAILED), later(b"always", ALWAYS)]
CALLBACKS = [b"failed", b"always"]


def bodies(driver: Driver) -> list[bytes]:
    return [body for body, _ in sent(driver)]


def wait(driver: Driver, passed_ms: int) -> None:
    driver.wall_ms += passed_ms
    driver.do(Expire())


@pytest.mark.parametrize("follow_ups_per_entry", [0, 200])
def test_a_cancelled_batch_sends_no_follow_up_without_a_condition(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, follow_ups_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", follow_ups_per_entry)
    create(driver, *THEN)
    part = enqueue(driver, b"1").messages()[0][:3]
    leased = driver.lease()
    assert next(driver.machine.view().next_steps(part)).when == "always"

    driver.do(CancelBatch(NAME))
    assert next(driver.machine.view().next_steps(part)).when == "succeeded"
    driver.settle(leased, 0)
    wait(driver, 0)
    assert bodies(driver) == CALLBACKS


def test_a_follow_up_without_a_condition_still_follows_a_lost_part(driver: Driver) -> None:
    create(driver, *THEN)
    part = enqueue(driver, b"1").messages()[0][:3]
    close(driver)
    driver.do(DeleteMessage(QUEUE, *part))
    assert bodies(driver) == [b"plain", *CALLBACKS]


def test_a_batch_that_is_never_closed_sends_its_error_callbacks(driver: Driver) -> None:
    create(driver, *THEN)
    enqueue(driver, b"1")
    ack(driver)
    wait(driver, HOUR_MS)
    assert (state(driver).state, state(driver).ended_ms, bodies(driver)) == ("failed", driver.wall_ms, CALLBACKS)


def test_the_error_callbacks_of_a_failed_batch_wait_for_its_parts_however_long_they_take(driver: Driver) -> None:
    create(driver, *THEN)
    enqueue(driver, b"1")
    wait(driver, HOUR_MS)
    wait(driver, 2 * BATCH_RETENTION_MS)
    assert (state(driver).state, state(driver).ended_ms, bodies(driver)) == ("failed", None, [])
    assert close(driver).reason == "batch_ended"

    ack(driver)
    assert (state(driver).state, state(driver).acked, bodies(driver)) == ("failed", 1, CALLBACKS)
    wait(driver, BATCH_RETENTION_MS)
    assert (state(driver), bodies(driver)) == (None, CALLBACKS)


def test_a_failed_batch_takes_parts_until_it_has_ended(driver: Driver) -> None:
    """Otherwise a part that adds parts could never succeed."""
    create(driver, *THEN)
    enqueue(driver, b"1")
    wait(driver, HOUR_MS)
    enqueue(driver, b"2")
    ack(driver)
    assert (state(driver).acked, bodies(driver)) == (2, CALLBACKS)
    assert enqueue(driver, b"3").reason == "batch_ended"


def test_a_failed_batch_that_still_takes_parts_refuses_a_rerun_of_its_producer(driver: Driver) -> None:
    create(driver, *THEN)
    enqueue(driver, b"1")
    assert create(driver, *THEN).state == "open"

    wait(driver, HOUR_MS)
    assert create(driver, *THEN).reason == "batch_ended"

    ack(driver)
    assert (create(driver, *THEN).state, bodies(driver)) == ("failed", CALLBACKS)


@pytest.mark.sweep
@pytest.mark.parametrize("is_dead_before_failure", [False, True])
@pytest.mark.parametrize("form", ["part", "part with a next step", "step before a part"])
def test_a_failed_batch_does_not_wait_for_dead_letters(driver: Driver, form: str, is_dead_before_failure: bool) -> None:
    create(driver, *THEN)
    option = {
        "part": InBatch(NAME),
        "part with a next step": InBatch(NAME, [later(b"next")]),
        "step before a part": InBatch(None, [later(b"next", InBatch(NAME))]),
    }[form]
    enqueue(driver, b"1", option=option)
    if not is_dead_before_failure:
        wait(driver, HOUR_MS)
    assert bodies(driver) == []

    driver.settle(driver.lease(), 0, kind=Reject)
    wait(driver, HOUR_MS if is_dead_before_failure else 0)
    assert (state(driver).ended_ms, state(driver).dead) == (driver.wall_ms, 1)
    assert [(body, attributes["batch_lost"]) for body, attributes in sent(driver)] == [(b"failed", 1), (b"always", 1)]


def test_a_failed_batch_sends_the_error_callback_of_a_dropped_follow_up(driver: Driver) -> None:
    create(driver, later(b"plain", InBatch(None, [later(b"nested", FAILED)])), dead_letter_ends_part=True)
    enqueue(driver, b"1")
    wait(driver, HOUR_MS)
    driver.settle(driver.lease(), 0, kind=Reject)
    assert bodies(driver) == [b"nested"]


def test_a_failed_batch_without_an_error_callback_waits_for_nothing(driver: Driver) -> None:
    create(driver, *THEN[:2])
    enqueue(driver, b"1")
    wait(driver, HOUR_MS)
    assert state(driver).ended_ms == driver.wall_ms
    wait(driver, BATCH_RETENTION_MS)
    assert (state(driver), bodies(driver)) == (None, [])


@pytest.mark.machine_version(versions.STOPPED_BATCHES - 1)
@pytest.mark.parametrize(("is_cancelled", "expected"), [(True, [b"plain", *CALLBACKS]), (False, [])])
def test_an_older_log_replays_with_its_own_rules(driver: Driver, is_cancelled: bool, expected: list[bytes]) -> None:
    create(driver, *THEN)
    if is_cancelled:
        driver.do(CancelBatch(NAME))
    wait(driver, HOUR_MS)
    assert bodies(driver) == expected
    assert not create(driver, *THEN).created
