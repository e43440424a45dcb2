"""Redrives move dead letters back in steps."""

from typing import Any

import pytest

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    CancelRedrive,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    Nack,
    PurgeQueue,
    QueueSettings,
    Redrive,
    RequestKey,
    Slots,
)
from raftq.queues.features import redrives
from raftq.queues.features.redrives import REDRIVE
from raftq.queues.replies import LeasedRange, QueueReady, RedriveProgress
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver

DEAD = "default/dead"


def die(driver: Driver, *bodies: bytes, queue: str = QUEUE, priority: int = 0, attributes: bytes = b"") -> None:
    """Enqueue, lease and nack messages, so that DEAD has dead letters."""
    driver.do(DefineQueue(queue, QueueSettings(dead_letter_queue=DEAD, max_failures=1)))
    blob = message_format.pack([message_format.pack_message(body, attributes=attributes) for body in bodies])
    driver.do(Enqueue(queue, [EnqueuePart(priority, 0, blob)]))
    leased = driver.do(Lease(queue, 1_000))
    slots = list(range(sum(taken.count for taken in leased.ranges)))
    driver.do(Nack(queue, leased.queue_number, [Slots(leased.lease_id, slots)]))


def run(driver: Driver, steps: int = 100) -> Any:
    """Let the redrive take its steps, and return its state."""
    for _ in range(steps):
        due_ms = driver.next_work()[1]
        if due_ms is None:
            break
        driver.wall_ms = max(driver.wall_ms, due_ms)
        driver.do(Expire())
    return driver.machine.view().redrive(DEAD)


def bodies(driver: Driver, queue: str = QUEUE) -> list[bytes]:
    peeked, _ = driver.machine.view().peek(queue, "ready", 1_000)
    return [message_format.unpack_message(one.data).body for one in peeked]


def test_each_dead_letter_returns_to_its_queue(driver: Driver) -> None:
    die(driver, b"1", b"2", b"3")
    die(driver, b"other", queue="default/other")
    die(driver, b"high", priority=9, attributes=b'{"a":1}')
    begun = driver.do(Redrive(DEAD))
    assert begun == RedriveProgress("running", None, b"{}", None, None, None, 0, 0, 5, driver.wall_ms, None)
    ended = run(driver)
    assert (ended.state, ended.moved, ended.skipped, ended.left, ended.ended_ms) == ("done", 5, 0, 0, driver.wall_ms)
    assert driver.effects == [QueueReady(QUEUE, 4), QueueReady("default/other", 1)]
    assert (driver.info(DEAD).ready, driver.info(DEAD).bytes, driver.info(DEAD).redriven) == (0, 0, 5)
    assert (bodies(driver), bodies(driver, "default/other")) == ([b"high", b"1", b"2", b"3"], [b"other"])
    leased = driver.lease()
    assert leased.ranges == [LeasedRange(9, 5, 1, 1, 0), LeasedRange(0, 6, 3, 1, 0)]
    message = message_format.unpack_message(driver.machine.deliveries(leased)[0].data)  # type: ignore[union-attr]
    assert (message.attributes, message.extension) == (b'{"a":1}', message_format.Extension(redriven=1))


def test_a_redrive_can_name_a_target_queue(driver: Driver) -> None:
    driver.do(DefineQueue("default/to", QueueSettings(max_messages=1, delay_ms=1_000)))
    driver.enqueue(b"no dead letter")
    driver.do(Redrive(QUEUE, "default/to"))
    die(driver, b"1", queue="default/x")
    driver.do(Redrive(DEAD, "default/to"))
    run(driver)
    assert bodies(driver, "default/to") == [b"no dead letter", b"1"]


def test_messages_without_a_queue_to_return_to_stay(driver: Driver) -> None:
    die(driver, b"1", queue="default/gone")
    die(driver, b"2")
    driver.do(Enqueue(DEAD, [EnqueuePart(0, 0, message_format.pack([message_format.pack_message(b"own")]))]))
    driver.do(DeleteQueue("default/gone"))
    driver.do(Redrive(DEAD))
    assert run(driver).skipped == 2
    assert bodies(driver, DEAD) == [b"1", b"own"]
    assert bodies(driver) == [b"2"]


@pytest.mark.parametrize(("version", "state"), [(versions.AWS - 1, "done"), (versions.AWS, "failed")])
@pytest.mark.machine_version(1)
def test_a_redrive_to_a_queue_that_is_deleted_fails(driver: Driver, version: int, state: str) -> None:
    driver.do(SetVersion(version))
    driver.do(DefineQueue("default/to", QueueSettings()))
    die(driver, *[b"%d" % number for number in range(9)])
    driver.do(Redrive(DEAD, "default/to", per_second=10))
    run(driver, 2)
    driver.do(DeleteQueue("default/to"))
    ended = run(driver)
    assert (ended.state, ended.moved, ended.ended_ms) == (state, 2, driver.wall_ms)
    assert len(bodies(driver, DEAD)) == 7
    driver.do(Redrive(DEAD))
    assert run(driver).state == "done"


def test_a_redrive_with_a_filter_takes_messages_from_the_middle(driver: Driver) -> None:
    for number in range(9):
        die(driver, b"%d" % number, b"%da" % number, attributes=b'{"n":%d}' % (number % 3))
    driver.do(Redrive(DEAD, filter=b'{"n": [1]}'))
    ended = run(driver)
    assert (ended.filter, ended.moved, ended.skipped) == (b'{"n":[1]}', 6, 12)
    assert bodies(driver) == [b"1", b"1a", b"4", b"4a", b"7", b"7a"]
    assert len(bodies(driver, DEAD)) == 12


@pytest.mark.sweep
def test_a_redrive_moves_only_messages_that_existed_at_its_start(driver: Driver) -> None:
    die(driver, *[b"%d" % number for number in range(300)])
    driver.do(Redrive(DEAD))
    run(driver, 1)
    die(driver, b"late", b"late too", queue="default/x")
    die(driver, b"first", queue="default/x", priority=9)
    assert run(driver).moved == 300
    assert bodies(driver, DEAD) == [b"first", b"late", b"late too"]


def test_messages_redriven_too_often_stay(driver: Driver) -> None:
    die(driver, b"x")
    for expected in (1, 1, 0):
        driver.do(Redrive(DEAD, redrives_max=2))
        assert run(driver).moved == expected
        if expected:
            leased = driver.lease()
            driver.settle(leased, 0, kind=Nack)
    assert bodies(driver, DEAD) == [b"x"]
    peeked, _ = driver.machine.view().peek(DEAD, "ready", 1)
    extension = message_format.extension_of(peeked[0].data)
    assert (extension.redriven, extension.dead.failures) == (2, 1)  # type: ignore[union-attr]


def test_a_redrive_respects_its_limit_and_rate(driver: Driver) -> None:
    die(driver, *[b"%d" % number for number in range(50)])
    driver.do(Redrive(DEAD, limit=7))
    assert (run(driver).moved, driver.info().ready) == (7, 7)
    began_ms = driver.wall_ms
    driver.do(Redrive(DEAD, per_second=20))
    run(driver, 5)
    assert driver.machine.view().redrive(DEAD).moved == 10  # type: ignore[union-attr]
    assert run(driver).moved == 43
    assert 2_000 <= driver.wall_ms - began_ms <= 2_200


def test_a_redrive_can_be_cancelled(driver: Driver) -> None:
    die(driver, *[b"%d" % number for number in range(50)])
    assert driver.do(CancelRedrive(DEAD)).reason == "unknown_redrive"
    driver.do(Redrive(DEAD, per_second=10))
    run(driver, 3)
    cancelled = driver.do(CancelRedrive(DEAD))
    assert (cancelled.state, cancelled.moved, driver.next_work()[1]) == ("cancelled", 3, None)
    assert driver.do(CancelRedrive(DEAD)) == cancelled
    assert run(driver) == cancelled
    driver.do(Redrive(DEAD))
    assert run(driver).moved == 47


@pytest.mark.parametrize(
    ("command", "reason", "detail"),
    [
        (Redrive("default/none"), "unknown_queue", "none"),
        (Redrive(DEAD, DEAD), "invalid", "another queue"),
        (Redrive(DEAD, "default/none"), "invalid", "to: there is no queue none"),
        (Redrive(DEAD, filter=b"{"), "invalid", "filter: "),
        (Redrive(DEAD, limit=0), "invalid", "limit"),
        (Redrive(DEAD, per_second=0), "invalid", "per_second"),
    ],
)
def test_invalid_redrives_are_refused(driver: Driver, command: Redrive, reason: str, detail: str) -> None:
    die(driver, b"x")
    refused = driver.do(command)
    assert refused.reason == reason
    assert detail in refused.detail
    assert driver.machine.next_due()[1] is None


def test_a_queue_has_one_redrive_at_a_time(driver: Driver) -> None:
    die(driver, b"x")
    request = RequestKey("r", 60_000)
    first = driver.do(Redrive(DEAD, request=request))
    assert driver.do(Redrive(DEAD, request=request)) == first
    assert driver.do(Redrive(DEAD)).reason == "redrive_runs"


@pytest.mark.parametrize("end", [PurgeQueue, DeleteQueue])
def test_a_redrive_ends_when_its_queue_is_purged_or_deleted(driver: Driver, end: type) -> None:
    die(driver, b"x", b"y")
    driver.do(Redrive(DEAD))
    driver.do(end(DEAD))
    if end is PurgeQueue:
        assert driver.machine.view().redrive(DEAD) is None
    while driver.machine.next_due()[1] is not None:
        driver.wall_ms += 10
        driver.do(Expire(1))
    assert not driver.keys(REDRIVE)
    assert bodies(driver) == []


def test_a_redrive_step_is_bounded_in_messages_and_bytes(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redrives, "SCANNED_BYTES_MAX", 3_000)
    die(driver, *[b"x" * 1_000] * 10)
    driver.do(Redrive(DEAD))
    assert run(driver, 1).moved == 2
    driver.wall_ms += 10
    driver.do(Expire(1))
    assert run(driver, 0).moved == 3
    driver.restart()
    assert run(driver).moved == 10


def test_a_delayed_redrive_catches_up(driver: Driver) -> None:
    die(driver, *[b"%d" % number for number in range(400)])
    driver.do(Redrive(DEAD, per_second=100))
    driver.do(Expire())
    assert run(driver, 0).moved == 10
    driver.wall_ms += 500
    driver.do(Expire())
    assert run(driver, 0).moved == 60
    driver.wall_ms += 10_000
    driver.do(Expire())
    assert run(driver, 0).moved == 60 + 10 + 110
