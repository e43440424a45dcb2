"""Replace keys: only the newest message of each key stays."""

from typing import Any

import pytest

from raftq.queues.commands import Ack, DefineQueue, Enqueue, EnqueuePart, Expire, Nack, QueueSettings, Reject, Release
from raftq.queues.features.replace_keys import NEWEST, REPLACE_KEY
from raftq.queues.replies import DONE, Leased
from tests.queues.conftest import QUEUE, Driver, blob


def put(driver: Driver, *bodies: bytes, key: str | None = "k", delay_ms: int = 0, priority: int = 0) -> Any:
    part = EnqueuePart(priority, delay_ms, blob(*bodies), None, None, [key] * len(bodies))
    return driver.do(Enqueue(QUEUE, [part]))


def left(driver: Driver) -> list[bytes]:
    return driver.bodies(driver.lease())


def nothing_is_kept(driver: Driver) -> bool:
    return not driver.keys(REPLACE_KEY) and not driver.keys(NEWEST)


@pytest.mark.parametrize("delay_ms", [0, 1_000])
def test_a_newer_message_replaces_a_waiting_one(driver: Driver, delay_ms: int) -> None:
    driver.enqueue(b"first")
    put(driver, b"old", delay_ms=delay_ms)
    driver.enqueue(b"between")
    put(driver, b"new", priority=4)
    assert (driver.info().ready, driver.info().delayed, driver.info().removed) == (3, 0, 1)
    leased = driver.lease()
    assert driver.bodies(leased) == [b"new", b"first", b"between"]
    driver.settle(leased, 0, 1, 2)
    assert nothing_is_kept(driver)


def test_the_last_message_of_a_request_replaces_the_others(driver: Driver) -> None:
    put(driver, b"1", b"2", b"3")
    keyed = [None, "a", None, None, "b", "a"]
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"4", b"5", b"6", b"7", b"8", b"9"), None, None, keyed)]))
    assert left(driver) == [b"3", b"4", b"6", b"7", b"8", b"9"]


def test_a_duplicate_replaces_nothing(driver: Driver) -> None:
    for body in (b"1", b"2"):
        driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(body), None, ["id"], ["k"])]))
    assert left(driver) == [b"1"]


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [Nack, Release, Reject])
def test_a_superseded_message_is_removed_when_it_returns(driver: Driver, kind: type) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue="default/dead", max_failures=1)))
    put(driver, b"old")
    leased = driver.lease()
    put(driver, b"new")
    assert driver.settle(leased, 0, kind=kind) == [DONE]
    info = driver.info()
    assert (info.ready, info.leased, info.removed, info.dead_lettered) == (1, 0, 1, 0)
    assert driver.info("default/dead") is None
    assert left(driver) == [b"new"]


def test_a_superseded_message_is_removed_when_its_lease_expires_or_is_nacked(driver: Driver) -> None:
    put(driver, b"old")
    leased = driver.lease(lease_ms=10)
    put(driver, b"newer")
    driver.lease_ms += 10
    driver.do(Expire())
    assert (driver.info().ready, driver.info().expired, driver.info().removed) == (1, 1, 1)
    leased = driver.lease()
    put(driver, b"newest")
    driver.settle(leased, 0, kind=Nack, delay_ms=1_000)
    assert driver.info().delayed == 0
    assert left(driver) == [b"newest"]


def test_a_superseded_message_can_still_be_acked(driver: Driver) -> None:
    put(driver, b"old")
    leased = driver.lease()
    put(driver, b"new")
    assert driver.settle(leased, 0, kind=Ack) == [DONE]
    put(driver, b"newest")
    assert left(driver) == [b"newest"]
    assert driver.info().removed == 1


def test_a_returned_message_is_still_replaced(driver: Driver) -> None:
    put(driver, b"old")
    driver.settle(driver.lease(), 0, kind=Release)
    driver.restart()
    put(driver, b"new")
    leased = driver.lease()
    assert driver.bodies(leased) == [b"new"]
    driver.settle(leased, 0)
    assert nothing_is_kept(driver)


def test_a_dead_letter_has_no_replace_key(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue="default/dead", max_failures=1)))
    for _ in range(2):
        put(driver, b"x")
        leased = driver.lease()
        assert isinstance(leased, Leased)
        driver.settle(leased, 0, kind=Nack)
    assert driver.info("default/dead").ready == 2
    assert nothing_is_kept(driver)
