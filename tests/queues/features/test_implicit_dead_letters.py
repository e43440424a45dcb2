"""`QUEUE.dead`, which keeps the failed messages of a queue without `dead_letter_queue`, and its retention."""

from typing import Any

import pytest

from raftq.common import queue_names
from raftq.queues import commands as c
from raftq.queues import message_format, retries, versions
from raftq.queues.features.quarantine.quarantines import holding_queue
from raftq.queues.replies import QueueReady, Refused
from raftq.replication.commands import SetVersion, Void
from raftq.requests import NAME_CHARACTERS_MAX
from tests.queues.conftest import QUEUE, Driver, blob

DEAD = f"{QUEUE}.dead"
HOUR_MS = 3_600_000


def change(driver: Driver, key: str = QUEUE, **settings: Any) -> None:
    driver.do(c.DefineQueue(key, c.QueueSettings(**settings), only=list(settings)))


def enqueue(driver: Driver, key: str = QUEUE) -> None:
    driver.do(c.Enqueue(key, [c.EnqueuePart(0, 0, blob(b"failed"))]))


def fail(driver: Driver, key: str = QUEUE, kind: Any = c.Reject) -> Any:
    leased = driver.do(c.Lease(key, 1))
    return driver.do(kind(key, leased.queue_number, [c.Slots(leased.lease_id, [0])]))


def reject_new(driver: Driver, key: str = QUEUE) -> None:
    enqueue(driver, key)
    fail(driver, key)


def left_after(driver: Driver, ms: int, key: str = DEAD) -> int:
    driver.restart()
    driver.wall_ms += ms
    driver.lease_ms += ms
    while driver.do(c.Expire()).more:
        pass
    return int(driver.info(key).ready)


def test_rejects_last_nacks_and_last_expiries_become_dead_letters(driver: Driver) -> None:
    change(driver, max_failures=1)
    driver.enqueue(b"rejected", b"nacked", b"expired")
    fail(driver)
    assert driver.effects == [QueueReady(DEAD, 1)]
    fail(driver, kind=c.Nack)
    driver.lease(1, 10)

    assert left_after(driver, 10) == 3
    letters = [message_format.unpack_message(one.data) for one in driver.machine.view().peek(DEAD, "ready", 9)[0]]
    assert [letter.body for letter in letters] == [b"rejected", b"nacked", b"expired"]
    assert (driver.info().dead_lettered, driver.info().discarded) == (3, 0)
    assert driver.info().settings == c.QueueSettings(max_failures=1)


@pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)
def test_failed_messages_are_kept_only_after_the_upgrade(driver: Driver) -> None:
    reject_new(driver)
    assert (driver.info().discarded, driver.info(DEAD), driver.machine.view().dead_letters_to(QUEUE)) == (1, None, None)

    driver.do(SetVersion(versions.IMPLICIT_DEAD_LETTERS))
    reject_new(driver)
    assert (driver.info(DEAD).ready, driver.machine.view().dead_letters_to(QUEUE)) == (1, DEAD)


def test_a_reject_gives_the_queue_no_failure_limit(driver: Driver) -> None:
    reject_new(driver)
    enqueue(driver)
    for _ in range(25):
        fail(driver, kind=c.Nack)
    assert (driver.info().ready, driver.info(DEAD).ready) == (1, 1)


def test_retention_still_discards(driver: Driver) -> None:
    change(driver, retention_ms=1_000)
    enqueue(driver)
    assert left_after(driver, 1_000, QUEUE) == 0
    assert (driver.info().discarded, driver.info(DEAD)) == (1, None)


def test_all_partitions_share_the_queue_and_give_it_their_retention(driver: Driver) -> None:
    driver.do(c.DefineQueue("shop/jobs", c.QueueSettings(), partitions=2))
    for key in "shop/jobs.0", "shop/jobs.1":
        reject_new(driver, key)
    assert left_after(driver, HOUR_MS, "shop/jobs.dead") == 2

    change(driver, "shop/jobs", retention_ms=1_000)
    assert left_after(driver, 1, "shop/jobs.dead") == 0


def test_the_longest_names_get_different_queues_that_clients_can_name(driver: Driver) -> None:
    sources = [f"default/{last.rjust(NAME_CHARACTERS_MAX, 'x')}" for last in "ab"]
    for key in sources:
        reject_new(driver, key)

    targets = [queue_names.implicit_key(key) for key in sources]
    assert [driver.info(key).ready for key in targets] == [1, 1]
    assert [len(key.removeprefix("default/")) for key in targets] == [NAME_CHARACTERS_MAX] * 2


def test_a_reject_moves_a_limited_size(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 1)
    enqueue(driver)
    refusal = fail(driver)
    assert isinstance(refusal, Refused)
    assert (refusal.reason, DEAD in refusal.detail) == ("too_large", True)


def test_a_nack_without_a_failure_limit_may_have_any_size(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 1)
    enqueue(driver)
    fail(driver, kind=c.Nack)
    assert (driver.info().nacked, driver.info().ready) == (1, 1)


@pytest.mark.parametrize(
    ("before", "after", "left"), [(1_000, HOUR_MS, 1), (1_000, None, 1), (HOUR_MS, 1_000, 0), (None, 1_000, 0)]
)
def test_dead_letters_follow_the_current_retention_of_their_source(
    driver: Driver, before: int | None, after: int | None, left: int
) -> None:
    change(driver, retention_ms=before)
    reject_new(driver)
    change(driver, retention_ms=after)

    assert left_after(driver, 999) == 1
    assert left_after(driver, 1) == left
    assert driver.info(DEAD).settings == c.QueueSettings()


def test_a_retention_of_its_own_wins_until_it_is_removed(driver: Driver) -> None:
    reject_new(driver)
    change(driver, DEAD, retention_ms=HOUR_MS)
    change(driver, retention_ms=1_000)
    assert left_after(driver, 5_000) == 1

    driver.do(c.DefineQueue(DEAD, c.QueueSettings(lease_ms=5)))
    assert left_after(driver, 1) == 0


def test_the_last_retention_of_a_deleted_source_stays(driver: Driver) -> None:
    change(driver, retention_ms=1_000)
    reject_new(driver)
    driver.do(c.DeleteQueue(QUEUE))
    assert [left_after(driver, ms) for ms in (999, 1)] == [1, 0]


def test_a_new_source_of_the_same_name_is_followed(driver: Driver) -> None:
    change(driver, retention_ms=1_000)
    reject_new(driver)
    driver.do(c.DeleteQueue(QUEUE))
    enqueue(driver)
    assert left_after(driver, HOUR_MS) == 1


def test_a_purged_queue_stays_implicit_and_a_deleted_one_does_not(driver: Driver) -> None:
    change(driver, retention_ms=1_000)
    reject_new(driver)
    driver.do(c.PurgeQueue(DEAD))
    reject_new(driver)
    assert left_after(driver, 1_000) == 0

    driver.do(c.DeleteQueue(DEAD))
    enqueue(driver, DEAD)
    assert left_after(driver, HOUR_MS) == 1


def test_a_rejected_dead_letter_is_kept_under_the_same_retention(driver: Driver) -> None:
    reject_new(driver)
    fail(driver, DEAD)
    assert left_after(driver, HOUR_MS, f"{DEAD}.dead") == 1

    change(driver, retention_ms=1_000)
    assert left_after(driver, 1, f"{DEAD}.dead") == 0


def test_a_queue_that_a_program_has_created_inherits_nothing(driver: Driver) -> None:
    enqueue(driver, DEAD)
    change(driver, retention_ms=1_000)
    reject_new(driver)
    change(driver, retention_ms=500)
    assert left_after(driver, HOUR_MS) == 2


@pytest.mark.parametrize("naming", [QUEUE, "default/new"])
def test_a_queue_that_a_setting_has_named_inherits_nothing_any_more(driver: Driver, naming: str) -> None:
    change(driver, retention_ms=1_000)
    reject_new(driver)
    change(driver, naming, dead_letter_queue=DEAD)
    change(driver, naming, dead_letter_queue=None)
    assert left_after(driver, HOUR_MS) == 1


def test_the_dead_letters_of_another_queue_do_not_expire_with_those_of_the_source(driver: Driver) -> None:
    change(driver, "default/other", dead_letter_queue=DEAD)
    change(driver, retention_ms=1_000)
    reject_new(driver)
    reject_new(driver, "default/other")
    assert left_after(driver, HOUR_MS) == 2


def test_a_quarantined_queue_expires_nothing_and_its_holding_queue_inherits_nothing(driver: Driver) -> None:
    reject_new(driver)
    driver.do(Void(driver.index, f"queue {DEAD}", "Error", "here", "0"))
    change(driver, retention_ms=1_000)
    reject_new(driver)
    assert left_after(driver, HOUR_MS) == 1

    driver.do(c.LiftQuarantine(f"queue {DEAD}"))
    assert (left_after(driver, 1), driver.info(holding_queue(DEAD)).ready) == (0, 1)
