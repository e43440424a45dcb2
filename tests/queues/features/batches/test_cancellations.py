"""What `CancelBatch` rules out, and the scan for the parts that are left to cancel."""

from typing import Any

import pytest

from raftq.queues.commands import CancelBatch, CancelMessage, CreateToken, Expire, Grant, InBatch, Lease
from raftq.queues.features.batches import follow_up_backlog, queues_with_parts
from raftq.queues.features.batches.batches import BATCH_RETENTION_MS
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.replies import Refused
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import HOUR_MS, NAME, ack, close, create, enqueue, later, sent, state

CALLBACKS = [later(when.encode(), SendCondition(when)) for when in ("succeeded", "failed", "always")]  # type: ignore[arg-type]


def bodies(driver: Driver) -> list[bytes]:
    return [body for body, _ in sent(driver)]


def to_cancel(driver: Driver, limit: int) -> list[Any]:
    view, number = driver.machine.view(), state(driver).number
    found, cursor = view.parts_to_cancel(number, limit, None)
    while cursor is not None:
        more, cursor = view.parts_to_cancel(number, limit, cursor)
        assert len(more) <= limit
        found += more
    return found


def test_a_cancelled_batch_does_not_succeed_even_if_all_its_parts_are_acked(driver: Driver) -> None:
    create(driver, *CALLBACKS)
    enqueue(driver, b"1", b"2")
    leased = driver.lease()
    assert driver.do(CancelBatch(NAME, "web")).state == "closed"
    driver.do(CancelBatch(NAME, "another"))
    driver.settle(leased, 0, 1)
    assert (state(driver).state, state(driver).acked, bodies(driver)) == ("done", 2, [b"failed", b"always"])
    assert driver.machine.view().batch_cancelled_by(NAME) == "web"


@pytest.mark.parametrize("follow_ups_per_entry", [0, 200])
def test_the_chain_of_a_part_stops_even_if_the_part_is_acked(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, follow_ups_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", follow_ups_per_entry)
    create(driver)
    enqueue(driver, b"1", option=InBatch(NAME, [later(b"next", InBatch(NAME)), *CALLBACKS]))
    driver.do(CancelBatch(NAME))
    ack(driver)
    driver.do(Expire())
    assert (state(driver).state, bodies(driver)) == ("done", [b"failed", b"always"])


@pytest.mark.parametrize("follow_ups_per_entry", [0, 200])
def test_a_part_that_follows_a_job_outside_the_batch_is_never_sent(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, follow_ups_per_entry: int
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", follow_ups_per_entry)
    create(driver)
    enqueue(driver, b"1", option=InBatch(None, [later(b"no part"), later(b"part", InBatch(NAME, CALLBACKS))]))
    driver.do(CancelBatch(NAME))
    ack(driver)
    driver.do(Expire())
    assert (state(driver).state, state(driver).cancelled) == ("done", 1)
    assert bodies(driver) == [b"no part", b"failed", b"always"]


def test_a_cancelled_batch_takes_no_further_parts(driver: Driver) -> None:
    create(driver)
    enqueue(driver, b"1")
    driver.do(CancelBatch(NAME))
    for option in (InBatch(NAME), InBatch(None, [later(b"next", InBatch(NAME))])):
        assert enqueue(driver, b"2", option=option) == Refused("batch_ended", "the batch import was cancelled")


def test_a_batch_that_is_done_cannot_be_cancelled(driver: Driver) -> None:
    create(driver, *CALLBACKS)
    close(driver)
    assert driver.do(CancelBatch(NAME)).state == "done"
    assert (driver.machine.view().batch_cancelled_by(NAME), bodies(driver)) == (None, [b"succeeded", b"always"])


def test_a_failed_batch_can_be_cancelled_and_its_name_is_free_again_later(driver: Driver) -> None:
    create(driver, *CALLBACKS, keep_ms=0)
    enqueue(driver, b"1", option=InBatch(NAME, [later(b"next")]))
    driver.wall_ms += HOUR_MS
    driver.do(Expire())
    assert driver.do(CancelBatch(NAME)).state == "failed"
    assert len(to_cancel(driver, 10)) == 1
    ack(driver)
    assert bodies(driver) == [b"failed", b"always"]
    driver.wall_ms += BATCH_RETENTION_MS
    driver.do(Expire())
    assert create(driver).created
    assert driver.machine.view().batch_cancelled_by(NAME) is None


@pytest.mark.sweep
@pytest.mark.parametrize("limit", [1, 2, 100])
@pytest.mark.parametrize("list_bytes", [1, queues_with_parts.RECORD_BYTES_MAX])
def test_the_scan_finds_each_part_that_is_not_cancelled_once(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, limit: int, list_bytes: int
) -> None:
    monkeypatch.setattr(queues_with_parts, "RECORD_BYTES_MAX", list_bytes)
    create(driver)
    create(driver, name="default/other")
    enqueue(driver, b"1", b"2", b"3")
    enqueue(driver, b"4", option=InBatch("default/other"))
    enqueue(driver, b"5", b"6", option=InBatch(NAME, [later()]))
    driver.do(Lease(QUEUE, 2))
    driver.do(CancelMessage(QUEUE, *to_cancel(driver, limit)[0].position))
    assert [part.position[2] for part in to_cancel(driver, limit)] == [2, 3, 5, 6]


@pytest.mark.parametrize("limit", [1, 2, 3, 100])
def test_the_scan_finds_the_parts_of_every_priority_once_and_the_highest_first(driver: Driver, limit: int) -> None:
    create(driver)
    for priority in 0, 4, 0, 9, 4:
        enqueue(driver, b"a", b"b", priority=priority)
    found = [part.position[1:] for part in to_cancel(driver, limit)]
    assert found == [(9, 7), (9, 8), (4, 3), (4, 4), (4, 9), (4, 10), (0, 1), (0, 2), (0, 5), (0, 6)]


@pytest.mark.machine_version(CancelBatch.since - 1)
def test_the_scope_cancel_needs_its_machine_version() -> None:
    driver, create_token = Driver(), CreateToken("0" * 12, b"\x01" * 32, "web", "*", [Grant("cancel", "*")])
    assert isinstance(driver.do(create_token), Refused)
    driver.do(SetVersion(CancelBatch.since))
    assert driver.do(create_token).created
