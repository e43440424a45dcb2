"""A lease that has just expired continues when its worker extends it, if no other one got the message."""

from typing import Any

import pytest

from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeliveredMessage,
    Expire,
    ExtendLate,
    LeaseBy,
    Nack,
    QueueSettings,
    Slots,
)
from raftq.queues.leases import DONE, GONE
from raftq.queues.replies import Leased
from tests.queues.conftest import QUEUE, Driver


@pytest.fixture
def late(driver: Driver) -> Leased:
    """A lease of three messages that has expired."""
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.do(LeaseBy(QUEUE, 3, 1_000, worker="w"))
    driver.lease_ms += 1_000
    driver.do(Expire())
    return leased


def extend(leased: Leased, *slots: int, deliveries: int = 1) -> ExtendLate:
    messages = [DeliveredMessage(0, slot + 1, deliveries) for slot in slots]
    named = [Slots(leased.lease_id, list(slots))]
    return ExtendLate(QUEUE, leased.queue_number, named, 5_000, None, [messages], "w")


def test_an_expired_lease_continues_with_its_receipts_whatever_their_order(driver: Driver, late: Leased) -> None:
    for slot in (2, 0):
        assert driver.do(extend(late, slot)).results == [bytes([DONE])]
        driver.restart()
    assert (driver.info().leased, driver.info().ready) == (2, 1)
    assert driver.settle(late, 0, 1, 2, kind=Ack) == [DONE, GONE, DONE]
    assert driver.bodies(driver.lease()) == [b"b"]


def test_it_continues_in_the_entry_in_which_it_has_expired(driver: Driver, late: Leased) -> None:
    driver.do(extend(late, 0))
    driver.lease_ms += 5_000
    driver.together(Expire(), extend(late, 0))
    [holder] = driver.machine.view().active_leases(QUEUE, 10)
    assert (holder.worker, holder.lease_id, holder.messages) == ("w", late.lease_id, 1)


def test_the_failure_of_the_expired_lease_is_taken_back(driver: Driver, late: Leased) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=2)))
    driver.do(extend(late, 0))
    driver.settle(late, 0, kind=Nack)
    assert driver.info().discarded == 0
    [first, *_] = driver.lease().ranges
    assert (first.first, first.deliveries, first.failures) == (1, 2, 1)


@pytest.mark.parametrize("other", ["leased again", "returned again", "another message"])
def test_it_never_takes_what_another_lease_has_or_had(driver: Driver, late: Leased, other: str) -> None:
    command: Any = extend(late, 0)
    if other == "another message":
        driver.do(extend(late, 0, 1))
        command.messages = [[DeliveredMessage(0, 3, 1)]]
        driver.settle(late, 0, kind=Nack)
    else:
        newer = driver.lease(1)
        if other == "returned again":
            driver.settle(newer, 0, kind=Nack)
    assert driver.do(command).results == [bytes([GONE])]


def test_a_message_that_continues_in_a_second_slot_is_shown_with_its_worker(driver: Driver, late: Leased) -> None:
    driver.do(extend(late, 0, 1))
    driver.settle(late, 0, kind=Nack)
    command = extend(late, 3)
    command.messages = [[DeliveredMessage(0, 1, 1)]]
    assert driver.do(command).results == [bytes([DONE])]
    found = driver.machine.view().message(QUEUE, 0, 1)
    assert (found.state, found.worker) == ("leased", "w")
