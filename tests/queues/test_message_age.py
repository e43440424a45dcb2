"""Retention and age count from the end of the delay that a message was enqueued with."""

from typing import Any

import pytest

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    DefineQueue,
    DefineQueueWithOptions,
    DefineTopic,
    Enqueue,
    EnqueuePart,
    Expire,
    ManageMessages,
    Nack,
    Publish,
    QueueSettings,
    Subscribe,
)
from raftq.queues.message_age import AGE, DELAY_END
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver

RETENTION_MS = 3_000
KINDS = pytest.mark.parametrize("kind", ["plain", "grouped", "fair", "fair and grouped", "partitioned"])


def define(driver: Driver, kind: str = "plain", **settings: Any) -> None:
    given = QueueSettings(retention_ms=RETENTION_MS, max_leased_per_group=1 if "grouped" in kind else None, **settings)
    options: dict[str, int | None] = {"fair": 1} if "fair" in kind else {}
    driver.do(DefineQueueWithOptions(QUEUE, given, partitions=2 if kind == "partitioned" else None, options=options))


def part(*bodies: bytes, delay_ms: int | None = None) -> EnqueuePart:
    return EnqueuePart(
        0, delay_ms, message_format.pack([message_format.pack_message(body, group=b"g") for body in bodies])
    )


def wait(driver: Driver, ms: int) -> None:
    driver.wall_ms += ms
    while driver.do(Expire()).more:
        pass


def counts(driver: Driver) -> tuple[int, int, int | None]:
    """Return the numbers of ready and discarded messages, and the age of the oldest ready one."""
    info = driver.info()
    return info.ready, info.discarded, info.oldest_ready_ms and driver.wall_ms - info.oldest_ready_ms


@KINDS
def test_retention_and_age_count_from_the_end_of_the_initial_delay(driver: Driver, kind: str) -> None:
    define(driver, kind)
    driver.do(Enqueue(QUEUE, [part(b"a", b"b", delay_ms=10_000)]))
    wait(driver, 10_000)
    assert counts(driver) == (2, 0, 0)
    driver.restart()
    wait(driver, RETENTION_MS - 1)
    assert counts(driver) == (2, 0, RETENTION_MS - 1)
    wait(driver, 1)
    assert counts(driver) == (0, 2, None)
    assert driver.keys(AGE) == driver.keys(DELAY_END) == []


@KINDS
def test_a_message_whose_delay_ended_does_not_hide_older_ones_behind_it(driver: Driver, kind: str) -> None:
    define(driver, kind)
    for body, delay_ms in ((b"late", 2_000), (b"early", 1_000), (b"now", 0)):
        driver.do(Enqueue(QUEUE, [part(body, delay_ms=delay_ms)]))
    wait(driver, 2_000)
    assert counts(driver) == (3, 0, 2_000)
    wait(driver, 1_000)
    assert counts(driver) == (2, 1, 2_000)
    wait(driver, 1_000)
    assert counts(driver) == (1, 2, 2_000)
    assert driver.bodies(driver.lease()) == [b"late"]


def test_the_default_delay_of_a_subscribed_queue_does_not_count(driver: Driver) -> None:
    define(driver, delay_ms=10_000)
    driver.together(DefineTopic("default/news"), Subscribe("default/news", QUEUE))
    driver.do(Publish("default/news", [part(b"a")]))
    wait(driver, 10_000)
    wait(driver, 500)
    assert counts(driver) == (1, 0, 500)


def test_a_nack_does_not_change_when_a_message_started_to_age(driver: Driver) -> None:
    define(driver)
    driver.enqueue(b"a", b"b", delay_ms=10_000)
    wait(driver, 10_000)
    leased = driver.lease()
    driver.settle(leased, 0)
    driver.settle(leased, 1, kind=Nack, delay_ms=2_000)
    wait(driver, 2_000)
    assert counts(driver) == (1, 0, 2_000)
    wait(driver, 1_000)
    assert counts(driver) == (0, 1, None)


def test_a_message_that_is_made_ready_early_ages_from_then(driver: Driver) -> None:
    define(driver)
    [_, (number, priority, second, _), _] = driver.enqueue(b"a", b"b", b"c", delay_ms=10_000).messages()
    wait(driver, 8_000)
    driver.do(ManageMessages(QUEUE, "make_ready", [(number, priority, second)]))
    wait(driver, 2_000)
    assert counts(driver) == (3, 0, 2_000)
    wait(driver, 1_000)
    assert driver.bodies(driver.lease()) == [b"a", b"c"]


def test_a_retention_that_is_set_later_counts_from_the_end_of_the_delay(driver: Driver) -> None:
    driver.enqueue(b"a", delay_ms=10_000)
    wait(driver, 11_000)
    driver.do(DefineQueue(QUEUE, QueueSettings(retention_ms=RETENTION_MS)))
    wait(driver, 1)
    assert counts(driver) == (1, 0, 1_001)


def test_the_age_of_a_group_does_not_include_the_delay(driver: Driver) -> None:
    define(driver, "grouped")
    driver.do(Enqueue(QUEUE, [part(b"a", delay_ms=10_000)]))
    wait(driver, 10_000)
    assert driver.machine.view().oldest_of_group(QUEUE, "g") == driver.wall_ms


@pytest.mark.sweep
@KINDS
@pytest.mark.machine_version(versions.MESSAGE_AGES - 1)
def test_messages_that_an_older_version_stored_follow_the_rule_after_the_upgrade(driver: Driver, kind: str) -> None:
    define(driver, kind)
    driver.do(Enqueue(QUEUE, [part(b"reminder", delay_ms=10_000)]))
    wait(driver, 8_000)
    driver.do(Enqueue(QUEUE, [part(b"now")]))
    driver.do(SetVersion(versions.MESSAGE_AGES))
    wait(driver, 2_000)
    assert counts(driver) == (2, 0, 2_000)
    wait(driver, 1_000)
    assert driver.bodies(driver.lease()) == [b"reminder"]


@pytest.mark.machine_version(versions.MESSAGE_AGES - 1)
def test_older_versions_still_count_from_the_enqueue(driver: Driver) -> None:
    define(driver)
    driver.enqueue(b"a", delay_ms=10_000)
    wait(driver, 10_000)
    assert (counts(driver), driver.keys(AGE), driver.keys(DELAY_END)) == ((1, 0, 10_000), [], [])
    wait(driver, 1)
    assert counts(driver) == (0, 1, None)


@pytest.mark.machine_version(versions.MESSAGE_AGES - 1)
def test_the_upgrade_indexes_a_bounded_number_of_messages(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.waiting_messages.INDEXED_MAX", 3)
    define(driver, "grouped")
    for delay_ms in (10_000, 0, 0, 0, 0):
        driver.do(Enqueue(QUEUE, [part(b"a", delay_ms=delay_ms)]))
    driver.do(SetVersion(versions.MESSAGE_AGES))
    assert len(driver.keys(AGE)) == 2
    wait(driver, RETENTION_MS)
    assert counts(driver) == (0, 4, None)
