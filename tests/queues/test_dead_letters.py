"""Messages that fail too often, are rejected, or are past retention; and full queues."""

from typing import Any

import pytest

from raftq.queues import keys, message_format, retries, versions
from raftq.queues.commands import (
    Backoff,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    Nack,
    QueueSettings,
    Reject,
    Release,
    Slots,
)
from raftq.queues.message_format import DeadLetter, Extension
from raftq.queues.replies import QueueReady, Refused
from raftq.replication.commands import Incarnate
from tests.queues.conftest import QUEUE, Driver, blob

DEAD = "default/dead"


def define(driver: Driver, **settings: Any) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(**settings)))


def letters(driver: Driver, key: str = DEAD) -> list[message_format.UnpackedMessage]:
    found, _ = driver.machine.view().peek(key, "ready", 100)
    return [message_format.unpack_message(one.data) for one in found]


def origins(driver: Driver) -> list[DeadLetter]:
    return [letter.extension.dead for letter in letters(driver) if letter.extension.dead]


def test_the_last_failure_moves_a_message(driver: Driver) -> None:
    define(driver, dead_letter_queue=DEAD, max_failures=2)
    message = message_format.pack_message(b"x", group=b"g", attributes=b'{"a":1}')
    driver.do(Enqueue(QUEUE, [EnqueuePart(4, 0, message_format.pack([message, message]))]))
    at_ms = driver.wall_ms
    driver.settle(driver.lease(1), 0, kind=Nack)
    driver.wall_ms += 7
    driver.settle(driver.lease(1), 0, kind=Nack)
    assert driver.effects == [QueueReady(DEAD, 1)]
    [letter] = letters(driver)
    assert letter[:4] == message_format.unpack_message(message)[:4]
    assert letter.extension == Extension(DeadLetter(QUEUE, 1, 4, 1, "max_failures", 2, 2, at_ms, driver.wall_ms))
    info, dead = driver.info(), driver.info(DEAD)
    assert (info.nacked, info.dead_lettered, info.discarded, info.ready, info.bytes) == (2, 1, 0, 1, len(message))
    assert (dead.enqueued, dead.ready, dead.settings) == (1, 1, QueueSettings())
    [peeked], _ = driver.machine.view().peek(DEAD, "ready", 9)
    assert (peeked.priority, peeked.number, peeked.failures, peeked.enqueued_at_ms) == (4, 1, 0, driver.wall_ms)


def test_a_dead_letter_queue_implies_a_limit_of_failures() -> None:
    assert QueueSettings().failures_max() is None
    assert QueueSettings(dead_letter_queue=DEAD).failures_max() == 20
    assert QueueSettings(dead_letter_queue=DEAD, max_failures=3).failures_max() == 3


@pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)
def test_an_older_version_discards_a_failed_message_without_a_dead_letter_queue(driver: Driver) -> None:
    define(driver, max_failures=1)
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(1), 0, kind=Nack)
    driver.settle(driver.lease(1), 0, kind=Reject)
    info = driver.info()
    assert (info.discarded, info.dead_lettered, info.rejected, info.ready, info.bytes) == (2, 0, 1, 0, 0)
    assert not driver.keys(keys.BLOCK)


def test_expired_leases_are_dead_lettered_in_steps(driver: Driver) -> None:
    define(driver, dead_letter_queue=DEAD, max_failures=1)
    driver.enqueue(*[b"%d" % at for at in range(5)])
    driver.lease(lease_ms=1_000)
    driver.lease_ms += 1_000
    first, second = driver.do(Expire(2)), driver.do(Expire(9))
    assert (first.leases, first.dead, first.more) == (2, 2, True)
    assert driver.effects == [QueueReady(DEAD, 5)]
    assert (second.leases, second.dead, second.more) == (3, 3, False)
    assert [letter.body for letter in letters(driver)] == [b"0", b"1", b"2", b"3", b"4"]
    assert (driver.info().expired, driver.info().dead_lettered) == (5, 5)


def test_reject_says_why_and_counts_no_failure(driver: Driver) -> None:
    define(driver, dead_letter_queue=DEAD)
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.lease()
    assert driver.settle(leased, 2, 0, 0, 7, kind=Reject, reason="bad") == [0, 0, 0, 1]
    assert driver.settle(leased, 1, 0, kind=Reject) == [0, 1]
    assert [(dead.number, dead.reason, dead.failures) for dead in origins(driver)] == [
        (1, "rejected: bad", 0),
        (3, "rejected: bad", 0),
        (2, "rejected", 0),
    ]
    refused = driver.do(Reject(QUEUE, 1, [], "é" * 513))
    assert refused == Refused("invalid", "reason: give at most 1,024 bytes")


def test_release_and_a_new_incarnation_dead_letter_no_message(driver: Driver) -> None:
    define(driver, dead_letter_queue=DEAD, max_failures=1)
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Release)
    driver.lease()
    driver.do(Incarnate())
    assert (driver.info().ready, driver.info(DEAD)) == (1, None)


def test_a_dead_letter_queue_is_an_ordinary_queue(driver: Driver) -> None:
    """Its own limits and delay do not apply to dead letters.

    It can have a dead-letter queue itself, and is created again after a deletion.
    """
    define(driver, dead_letter_queue=DEAD, max_failures=1)
    driver.do(
        DefineQueue(DEAD, QueueSettings(delay_ms=9, max_messages=1, max_bytes=1, dead_letter_queue="default/end"))
    )
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(), 0, 1, kind=Nack)
    assert driver.info(DEAD).ready == 2
    leased = driver.do(Lease(DEAD, 1))
    driver.do(Reject(DEAD, leased.queue_number, [Slots(leased.lease_id, [0])], "again"))
    [letter] = letters(driver, "default/end")
    assert letter.extension.dead is not None
    assert (letter.extension.dead.queue, letter.body) == (DEAD, b"a")
    driver.do(DeleteQueue(DEAD))
    driver.enqueue(b"c")
    driver.settle(driver.lease(), 0, kind=Nack)
    assert [letter.body for letter in letters(driver)] == [b"c"]


def test_no_queue_is_its_own_dead_letter_queue(driver: Driver) -> None:
    refused = driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=QUEUE)))
    assert isinstance(refused, Refused)
    assert driver.info() is None


def test_a_dead_letter_queue_is_created_beyond_the_limit_of_queues(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    define(driver, dead_letter_queue=DEAD, max_failures=1)
    driver.enqueue(b"a")
    monkeypatch.setattr("raftq.queues.queue_store.QUEUES_MAX", 1)
    driver.settle(driver.lease(), 0, kind=Nack)
    assert driver.info(DEAD).ready == 1


def test_a_paused_dead_letter_queue_announces_no_messages(driver: Driver) -> None:
    define(driver, dead_letter_queue=DEAD)
    driver.do(DefineQueue(DEAD, QueueSettings(paused=True)))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Reject)
    assert (driver.effects, driver.info(DEAD).ready) == ([], 1)


def test_backoff_grows_to_its_maximum() -> None:
    backoff = Backoff(100, 1_500, 1_000)
    assert [retries.backoff_delay_ms(backoff, failures) for failures in range(1, 9)] == [
        100,
        150,
        225,
        337,
        505,
        757,
        1_000,
        1_000,
    ]
    assert retries.backoff_delay_ms(Backoff(100, 1_000, 500), 1 << 40) == 100
    assert retries.backoff_delay_ms(Backoff(1, 1_001, 500), 1 << 40) == 1


def test_a_nack_without_a_delay_waits_for_the_backoff(driver: Driver) -> None:
    define(driver, backoff=Backoff(100, 2_000, 1_000))
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(1), 0, kind=Nack)
    assert (driver.info().delayed, driver.machine.next_due()[1]) == (1, driver.wall_ms + 100)
    driver.wall_ms += 100
    driver.do(Expire())
    driver.settle(driver.lease(), 0, 1, kind=Nack)
    found, _ = driver.machine.view().peek(QUEUE, "delayed", 9)
    assert [one.due_ms for one in found] == [driver.wall_ms + 200, driver.wall_ms + 100]
    driver.wall_ms += 200
    driver.do(Expire())
    driver.settle(driver.lease(1), 0, kind=Nack, delay_ms=0)
    assert driver.info().ready == 2


@pytest.mark.machine_version(versions.MESSAGE_AGES - 1)
def test_retention_is_judged_while_a_message_is_ready(driver: Driver) -> None:
    define(driver, retention_ms=1_000, dead_letter_queue=DEAD)
    driver.enqueue(b"leased", b"ready")
    driver.enqueue(b"delayed", delay_ms=2_000)
    leased = driver.lease(1, lease_ms=60_000)
    driver.wall_ms += 999
    driver.enqueue(b"young")
    assert driver.do(Expire()).dead == 0
    driver.wall_ms += 1
    assert driver.machine.next_due()[1] == driver.wall_ms
    assert driver.do(Expire()).dead == 1
    driver.settle(leased, 0, kind=Release)
    assert driver.machine.next_due()[1] == driver.wall_ms + 1
    driver.wall_ms += 1
    assert driver.do(Expire()).dead == 1
    driver.wall_ms += 999
    # The delayed message is ready now. The next step finds it.
    assert driver.do(Expire()).dead == 1
    driver.wall_ms += 1
    assert driver.do(Expire()).dead == 1
    assert [(letter.body, dead.reason) for letter, dead in zip(letters(driver), origins(driver), strict=True)] == [
        (b"ready", "retention"),
        (b"leased", "retention"),
        (b"young", "retention"),
        (b"delayed", "retention"),
    ]
    assert driver.machine.next_due()[1] is None
    assert [dead.deliveries for dead in origins(driver)] == [0, 1, 0, 0]


def test_retention_takes_bounded_steps(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    define(driver, retention_ms=1_000, dead_letter_queue=DEAD)
    for priority in (0, 9):
        driver.enqueue(*[b"x" * 96] * 6, priority=priority)
    driver.wall_ms += 1_000
    first = driver.do(Expire(4))
    assert (first.dead, first.more) == (4, True)
    driver.restart()
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 250)
    # A step ends after the message that exceeds the limit of bytes.
    assert [driver.do(Expire()).dead for _ in range(3)] == [3, 3, 2]
    assert driver.info().ready == 0
    assert [dead.priority for dead in origins(driver)] == [9] * 6 + [0] * 6


def test_messages_past_retention_are_discarded_in_bounded_steps(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Discarded messages are read too, to find their age."""
    define(driver, retention_ms=1_000)
    driver.enqueue(*[b"x" * 96] * 6)
    driver.wall_ms += 1_000
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 250)
    found = [driver.do(Expire()) for _ in range(3)]
    assert [(done.dead, done.more) for done in found] == [(3, True), (3, False), (0, False)]


def test_a_changed_retention_applies_to_existing_messages(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.wall_ms += 1_000
    define(driver, retention_ms=5_000)
    assert driver.machine.next_due()[1] == driver.wall_ms + 4_000
    define(driver, retention_ms=1_000)
    assert driver.machine.next_due()[1] == driver.wall_ms
    define(driver)
    assert driver.machine.next_due()[1] is None
    define(driver, retention_ms=1_000)
    assert driver.do(Expire()).dead == 1
    driver.do(DeleteQueue(QUEUE))
    driver.do(Expire())
    assert not driver.keys(keys.WALL_TIMER)


def test_leases_leave_the_timer_of_retention_alone(driver: Driver) -> None:
    """A busy queue moves the timer once in each retention period, not with every lease."""
    define(driver, retention_ms=1_000)
    driver.enqueue(b"a")
    due = driver.keys(keys.WALL_TIMER)
    driver.wall_ms += 500
    driver.settle(driver.lease(), 0)
    driver.enqueue(b"b")
    assert driver.keys(keys.WALL_TIMER) == due
    driver.wall_ms += 500
    assert driver.do(Expire()).dead == 0
    assert driver.machine.next_due()[1] == driver.wall_ms + 500


def test_a_full_queue_refuses_the_whole_command(driver: Driver) -> None:
    define(driver, max_messages=3, max_bytes=40)
    driver.enqueue(b"a", b"b")
    driver.enqueue(b"c", delay_ms=1_000)
    driver.lease(1)
    detail = "max_messages is 3, the queue has 3, and 1 more would come"
    assert driver.enqueue(b"d") == Refused("full", detail)
    define(driver, max_messages=9, max_bytes=20)
    assert driver.enqueue(b"x" * 2) == Refused("full", "max_bytes is 20, the queue has 15, and 6 more would come")
    assert driver.enqueue(b"x").spans == [(0, 4, 1)]


def test_a_duplicate_needs_no_room_in_a_full_queue(driver: Driver) -> None:
    define(driver, max_messages=1)

    def enqueue(*ids: str | None) -> Any:
        return driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*[b"x"] * len(ids)), dedup_ids=list(ids))]))

    assert enqueue("x", "x").positions == [(0, 1, False), (0, 1, True)]
    assert enqueue("x").positions == [(0, 1, True)]
    assert enqueue("x", None).reason == "full"


def test_more_bytes_than_one_command_may_move_are_refused(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 250)
    define(driver, dead_letter_queue=DEAD, max_failures=2)
    driver.enqueue(*[b"x" * 96] * 5)
    leased = driver.lease()
    assert driver.settle(leased, 0, 1, 2, kind=Nack) == [0, 0, 0]
    again = driver.lease()
    for kind in (Nack, Reject):
        command = kind(QUEUE, 1, [Slots(again.lease_id, [0, 1]), Slots(again.lease_id, [1, 2]), Slots(7, [0])])
        assert driver.do(command).reason == "too_large"
    # The fourth and fifth message have failures left after this nack.
    assert driver.settle(again, 0, 1, kind=Nack) == [0, 0]
    assert driver.settle(leased, 3, 4, kind=Nack) == [0, 0]
    assert driver.info(DEAD).ready == 2
