"""The reason of a nack: how long a message keeps it, and where it goes with the message."""

from typing import Any

import pytest

from raftq.queues import keys, message_format
from raftq.queues.commands import (
    TOO_EARLY,
    Ack,
    DefineQueue,
    DeleteMessage,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    ManageMessages,
    Nack,
    NackWithReason,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    RequestKey,
    Slots,
    Transact,
)
from raftq.queues.replies import OperationFailure, Refused, Transacted
from tests.queues.conftest import QUEUE, Driver, blob

DEAD = "default/dead"


def fail(driver: Driver, *slots: int, reason: str = "no answer", count: int = 1_000) -> None:
    assert set(driver.settle(driver.lease(count), *slots, kind=NackWithReason, reason=reason)) == {0}


def reasons(driver: Driver, queue: str = QUEUE, state: Any = "ready") -> list[str | None]:
    return [one.nack_reason for one in driver.machine.view().peek(queue, state, 100)[0]]


def test_a_message_keeps_the_reason_of_its_last_failure(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    fail(driver, 0, 2)
    assert reasons(driver) == ["no answer", "no answer"]
    fail(driver, 0, reason="späte Antwort", count=1)
    assert reasons(driver) == ["späte Antwort", "no answer"]
    driver.restart()
    assert reasons(driver) == ["späte Antwort", "no answer"]


def test_a_worker_learns_why_the_message_failed_before(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    fail(driver, 0, count=1)
    assert [one and one.nack_reason for one in driver.machine.deliveries(driver.lease())] == ["no answer", None]
    assert reasons(driver, state="leased") == reasons(driver, state="any") == ["no answer", None]


def test_a_lease_that_acks_at_once_says_why_the_message_failed_before(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    fail(driver, 0, count=1)
    assert [one and one.nack_reason for one in driver.machine.deliveries(driver.lease(settle=True))] == [
        "no answer",
        None,
    ]


@pytest.mark.parametrize("failure", ["nack", "expired"])
def test_a_failure_without_a_reason_removes_the_one_before(driver: Driver, failure: str) -> None:
    """Otherwise a reader would take it for the reason of this failure."""
    driver.enqueue(b"a")
    fail(driver, 0)
    leased = driver.lease(lease_ms=500)
    if failure == "nack":
        driver.settle(leased, 0, kind=Nack)
    else:
        driver.lease_ms += 500
        driver.do(Expire())
    assert reasons(driver) == [None]
    assert not driver.keys(keys.REASON)


def test_a_release_keeps_the_reason(driver: Driver) -> None:
    driver.enqueue(b"a")
    fail(driver, 0)
    driver.settle(driver.lease(), 0, kind=Release)
    assert reasons(driver) == ["no answer"]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["ack", "delete", "manage", "purge", "replace", "retention", "reject"])
def test_a_message_that_leaves_takes_its_reason_along(driver: Driver, way: str) -> None:
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), replace_keys=["k"])]))
    fail(driver, 0)
    assert driver.keys(keys.REASON)
    if way == "ack":
        driver.settle(driver.lease(), 0, kind=Ack)
    elif way == "delete":
        driver.do(DeleteMessage(QUEUE, 1, 0, 1))
    elif way == "manage":
        driver.do(ManageMessages(QUEUE, "delete", [(1, 0, 1)]))
    elif way == "purge":
        driver.do(PurgeQueue(QUEUE))
        driver.do(Expire())
    elif way == "replace":
        driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"b"), replace_keys=["k"])]))
    elif way == "retention":
        driver.do(DefineQueue(QUEUE, QueueSettings(retention_ms=1)))
        driver.wall_ms += 9
        driver.do(Expire())
    else:
        driver.settle(driver.lease(), 0, kind=Reject)
    assert not driver.keys(keys.REASON)


@pytest.mark.parametrize(
    ("way", "reason"), [("failures", "max_failures"), ("reject", "rejected: bad"), ("retention", "retention")]
)
def test_a_dead_letter_and_its_redrive_keep_the_reason(driver: Driver, way: str, reason: str) -> None:
    settings = QueueSettings(dead_letter_queue=DEAD, max_failures=2)
    driver.do(DefineQueue(QUEUE, settings))
    driver.enqueue(b"a", b"b")
    fail(driver, 0, 1, reason="first")
    if way == "failures":
        fail(driver, 0, 1, reason="second")
    elif way == "reject":
        driver.settle(driver.lease(), 0, 1, kind=Reject, reason="bad")
    else:
        driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD, retention_ms=1)))
        driver.wall_ms += 9
        driver.do(Expire())
        driver.do(DefineQueue(QUEUE, settings))
    expected = ["second" if way == "failures" else "first"] * 2
    assert reasons(driver, DEAD) == expected
    leased = driver.do(Lease(DEAD, 2))
    driver.do(Nack(DEAD, leased.queue_number, [Slots(leased.lease_id, [0, 1])]))
    assert reasons(driver, DEAD) == expected, "it still says why the message is dead"
    letters, _ = driver.machine.view().peek(DEAD, "ready", 9)
    assert {dead.reason for one in letters if (dead := message_format.extension_of(one.data).dead)} == {reason}
    driver.do(ManageMessages(DEAD, "redrive", [(driver.info(DEAD).number, 0, 1)]))
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    assert reasons(driver) == expected
    driver.settle(driver.lease(1), 0, kind=Nack)
    assert reasons(driver) == [None, expected[1]], "the new failure has no reason"


def test_a_dead_letter_that_fails_again_is_redriven_with_its_new_reason(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD, max_failures=1)))
    driver.enqueue(b"a")
    fail(driver, 0, reason="first")
    leased = driver.do(Lease(DEAD, 1))
    driver.do(NackWithReason(DEAD, leased.queue_number, [Slots(leased.lease_id, [0])], reason="second"))
    assert reasons(driver, DEAD) == ["second"]
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    assert reasons(driver) == ["second"]


def test_messages_without_a_reason_keep_their_bytes(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD, max_failures=1)))
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(1), 0, kind=Nack)
    fail(driver, 0)
    plain, reasoned = (one.data for one in driver.machine.view().peek(DEAD, "ready", 9)[0])
    assert plain[6:7] == b"\x93", "an array of the three fields that every release writes"
    assert reasoned[6:7] == b"\x94"


def test_a_retry_in_the_form_of_an_older_version_takes_effect_once(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease()
    named = QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])], None, RequestKey("r", 60_000)
    for command in (NackWithReason(*named, "no answer"), Nack(*named)):
        assert list(driver.do(command).results[0]) == [0]
    assert driver.info().nacked == 1


def test_a_reason_needs_version_8(driver: Driver) -> None:
    driver.txn.values.clear()
    driver.restart()
    driver.enqueue(b"a")
    leased = driver.lease()
    nack = NackWithReason(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])], reason="no answer")
    assert driver.do(nack) == Refused("conflict", TOO_EARLY)
    assert driver.do(Transact("default", [nack])) == Transacted([], [OperationFailure(0, "conflict", TOO_EARLY)])
    assert not driver.keys(keys.REASON)
