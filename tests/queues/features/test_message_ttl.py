"""Messages with an end of their own."""

from typing import Any

import msgspec
import pytest

from raftq.queues import message_format, records
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    DefineQueue,
    DeleteMessage,
    DeleteQueue,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    Nack,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Release,
    Slots,
)
from raftq.queues.expiry import OVERDUE_COST
from raftq.queues.features.message_ttl import EXPIRATION, Expires
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver, blob

DEAD = "default/dead"


@pytest.fixture
def driver(driver: Driver) -> Driver:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD)))
    return driver


def enqueue(driver: Driver, *bodies: bytes, after_ms: int = 1_000, priority: int = 0, delay_ms: int = 0) -> Any:
    chosen = AppliedOption(msgspec.Raw(records.encode(Expires(after_ms))))
    return driver.do(EnqueueWithOptions(QUEUE, [EnqueuePart(priority, delay_ms, blob(*bodies))], options=[chosen]))


def pass_ms(driver: Driver, ms: int, limit: int = 1_000) -> Any:
    """Let time pass, and do what is due then."""
    driver.lease_ms += ms
    driver.wall_ms += ms
    driver.restart()
    reply = driver.do(Expire(limit))
    while reply.more:
        reply = driver.do(Expire(limit))
    return reply


def dead(driver: Driver) -> list[tuple[bytes, str]]:
    """Return the body and the reason of each dead letter."""
    if driver.info(DEAD) is None:
        return []
    found = [message_format.unpack_message(one.data) for one in driver.machine.view().peek(DEAD, "ready", 100)[0]]
    return [(one.body, one.extension.dead.reason) for one in found if one.extension.dead]


def test_a_ready_message_expires_at_its_own_end(driver: Driver) -> None:
    enqueue(driver, b"1", b"2")
    driver.enqueue(b"3")
    pass_ms(driver, 999)
    assert dead(driver) == []
    pass_ms(driver, 1)
    assert dead(driver) == [(b"1", "retention"), (b"2", "retention")]
    assert driver.bodies(driver.lease()) == [b"3"]


def test_without_a_dead_letter_queue_it_is_discarded(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    enqueue(driver, b"1")
    pass_ms(driver, 1_000)
    assert (driver.info().ready, driver.info().discarded) == (0, 1)


@pytest.mark.parametrize(("after_ms", "retention_ms"), [(1_000, 5_000), (5_000, 1_000)])
def test_the_earlier_of_its_end_and_the_retention_counts(driver: Driver, after_ms: int, retention_ms: int) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD, retention_ms=retention_ms)))
    enqueue(driver, b"1", after_ms=after_ms)
    pass_ms(driver, 999)
    assert driver.info().ready == 1
    pass_ms(driver, 1)
    assert dead(driver) == [(b"1", "retention")]
    pass_ms(driver, 9_000)
    assert not driver.keys(EXPIRATION)


def test_a_leased_message_can_be_acked_after_its_end(driver: Driver) -> None:
    enqueue(driver, b"1")
    leased = driver.lease(lease_ms=10_000)
    pass_ms(driver, 2_000)
    assert driver.settle(leased, 0) == [0]
    assert dead(driver) == []
    assert not driver.keys(EXPIRATION)


@pytest.mark.parametrize("way", ["release", "nack", "lease expires"])
def test_a_leased_message_expires_when_it_comes_back(driver: Driver, way: str) -> None:
    enqueue(driver, b"1", b"2", b"3")
    leased = driver.lease(2, lease_ms=5_000)
    pass_ms(driver, 2_000)
    assert dead(driver) == [(b"3", "retention")]
    if way == "lease expires":
        pass_ms(driver, 5_000)
    else:
        driver.settle(leased, 0, 1, kind=Release if way == "release" else Nack)
    pass_ms(driver, 1)
    assert [body for body, _ in dead(driver)] == [b"3", b"1", b"2"]
    assert not driver.keys(EXPIRATION)


def test_a_message_that_comes_back_before_its_end_expires_at_its_end(driver: Driver) -> None:
    enqueue(driver, b"1")
    driver.settle(driver.lease(), 0, kind=Nack)
    pass_ms(driver, 999)
    assert dead(driver) == []
    pass_ms(driver, 1)
    assert dead(driver) == [(b"1", "retention")]


def test_a_delayed_message_expires_when_its_delay_ends(driver: Driver) -> None:
    enqueue(driver, b"1", delay_ms=3_000)
    pass_ms(driver, 2_999)
    assert driver.info().delayed == 1
    pass_ms(driver, 1)
    pass_ms(driver, 1)
    assert dead(driver) == [(b"1", "retention")]


def test_a_dead_letter_and_a_redriven_message_do_not_expire(driver: Driver) -> None:
    enqueue(driver, b"1")
    pass_ms(driver, 1_000)
    pass_ms(driver, 99_000)
    assert len(dead(driver)) == 1
    driver.do(Redrive(DEAD))
    pass_ms(driver, 1)
    pass_ms(driver, 99_000)
    assert driver.bodies(driver.lease()) == [b"1"]


def test_messages_of_a_limited_group_expire(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_leased_per_group=1, dead_letter_queue=DEAD)))
    grouped = message_format.pack([message_format.pack_message(body, group=b"ada") for body in (b"1", b"2", b"3")])
    chosen = AppliedOption(msgspec.Raw(records.encode(Expires(1_000))))
    driver.do(EnqueueWithOptions(QUEUE, [EnqueuePart(0, 0, grouped)], options=[chosen]))
    leased = driver.lease(lease_ms=10_000)
    pass_ms(driver, 1_000)
    assert [body for body, _ in dead(driver)] == [b"2", b"3"]
    driver.settle(leased, 0, kind=Release)
    pass_ms(driver, 1)
    assert [body for body, _ in dead(driver)] == [b"2", b"3", b"1"]


@pytest.mark.parametrize("way", ["ack", "delete", "purge", "delete queue"])
def test_nothing_is_left_of_a_message_that_ended_before(driver: Driver, way: str) -> None:
    number = enqueue(driver, b"1").queue_number
    if way == "ack":
        driver.settle(driver.lease(), 0, kind=Ack)
    else:
        ways = {"delete": DeleteMessage(QUEUE, number, 0, 1), "purge": PurgeQueue(QUEUE)}
        driver.do(ways.get(way, DeleteQueue(QUEUE)))
    pass_ms(driver, 0)
    assert not driver.keys(EXPIRATION)
    assert driver.machine.next_due()[1] is None


def test_messages_that_are_enqueued_together_share_a_record(driver: Driver) -> None:
    enqueue(driver, *[b"1"] * 500)
    assert len(driver.keys(EXPIRATION)) == 1


def test_a_step_expires_a_limited_number_of_messages(driver: Driver) -> None:
    enqueue(driver, *[b"%d" % at for at in range(10)])
    driver.wall_ms += 1_000
    sizes = []
    while (reply := driver.do(Expire(4))).dead:
        sizes.append(reply.dead)
    assert sizes == [4, 2, 2, 2]
    assert [body for body, _ in dead(driver)] == [b"%d" % at for at in range(10)]


def test_a_step_moves_a_limited_number_of_bytes(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.retries.MOVED_BYTES_MAX", 250)
    enqueue(driver, *[b"x" * 100] * 5)
    driver.wall_ms += 1_000
    assert [driver.do(Expire()).dead for _ in range(3)] == [3, 2, 0]


def test_an_end_before_the_enqueue_is_refused(driver: Driver) -> None:
    assert isinstance(enqueue(driver, b"1", after_ms=0), Refused)


@pytest.mark.parametrize("way", ["release", "nack", "nack with a delay", "lease expires"])
def test_a_message_that_returns_after_its_end_is_never_leased_again(driver: Driver, way: str) -> None:
    expiring = AppliedOption(msgspec.Raw(records.encode(Expires(1_000))), [1, 2, 4])
    driver.do(EnqueueWithOptions(QUEUE, [EnqueuePart(0, 0, blob(b"0", b"1", b"2", b"3", b"4"))], options=[expiring]))
    leased = driver.lease(5, lease_ms=5_000)
    pass_ms(driver, 2_000)
    if way == "lease expires":
        pass_ms(driver, 3_000)
    elif way == "nack with a delay":
        driver.do(Nack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0, 1, 2, 3, 4])], 500))
        pass_ms(driver, 500)
    else:
        driver.settle(leased, 0, 1, 2, 3, 4, kind=Release if way == "release" else Nack)
    assert driver.bodies(driver.lease(5)) == [b"0", b"3"]
    pass_ms(driver, 1)
    assert dead(driver) == [(b"1", "retention"), (b"2", "retention"), (b"4", "retention")]
    assert not driver.keys(EXPIRATION)


def test_messages_that_expire_during_their_delay_are_not_ready_between_steps(driver: Driver) -> None:
    enqueue(driver, *[b"1"] * 20, delay_ms=3_000)
    driver.wall_ms += 3_000
    more = True
    while more:
        reply = driver.do(Expire(2 * OVERDUE_COST))
        assert (reply.dead <= 2, driver.info().ready) == (True, 0)
        more = reply.more
    assert len(dead(driver)) == 20
