"""A receipt with a check acts only on the messages that its worker received."""

from typing import Any

import pytest

from raftq.queues import commands
from raftq.queues.commands import CheckedSlots, Slots
from raftq.queues.receipt_checks import check_of
from raftq.queues.replies import DONE, GONE, Leased, LeasedRange
from tests.queues.conftest import QUEUE, Driver

SETTLEMENTS = [kind for kind in commands.COMMANDS if issubclass(kind, commands.Settle)]


@pytest.fixture
def leased(driver: Driver) -> Leased:
    """A lease of the messages 1 to 3, which are stored in two blocks."""
    driver.enqueue(b"a", b"b")
    driver.enqueue(b"c")
    return driver.lease(lease_ms=1_000)


def settle(driver: Driver, leased: Leased, slots: list[int], check: Any, kind: Any = commands.Ack) -> list[int]:
    ids = {"request_ids": [""]} if kind is commands.AckSingles else {}
    command = kind(QUEUE, leased.queue_number, [CheckedSlots(leased.lease_id, slots, check)], **ids)
    return list(driver.do(command).results[0])


def check_of_numbers(*numbers: int) -> int:
    return check_of([LeasedRange(0, number, 1, 1, 0) for number in numbers])


def test_the_check_depends_on_the_messages_and_their_order_but_not_on_the_ranges() -> None:
    assert check_of_numbers(4, 5, 6) == check_of([LeasedRange(0, 4, 3, 1, 0)])
    others = [(4, 5, 6), (4, 5), (5, 6), (4, 6), (4, 6, 5), (5, 6, 7), (4, 5, 6, 7)]
    assert len({check_of_numbers(*numbers) for numbers in others}) == len(others)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", SETTLEMENTS, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("by_number", [False, True])
def test_a_receipt_for_other_messages_is_gone(driver: Driver, leased: Leased, kind: Any, by_number: bool) -> None:
    assert settle(driver, leased, [0, 1], [1, 3] if by_number else check_of_numbers(1, 3, 4), kind) == [GONE, GONE]
    assert driver.info().leased == 3
    assert settle(driver, leased, [0, 1], [1, 2] if by_number else check_of(leased.ranges), kind) == [DONE, DONE]


def test_a_transaction_refuses_a_receipt_for_other_messages(driver: Driver, leased: Leased) -> None:
    acks: list[Any] = [
        commands.Ack(QUEUE, leased.queue_number, [CheckedSlots(leased.lease_id, [slot], check)])
        for slot, check in enumerate([check_of(leased.ranges), check_of_numbers(2, 3, 4)])
    ]
    [failure] = driver.do(commands.Transact("default", acks)).failures
    assert (failure.operation, failure.reason, driver.info().leased) == (1, "gone", 3)


def test_the_check_stays_valid_while_the_lease_is_settled_and_extended_in_parts(driver: Driver, leased: Leased) -> None:
    check = check_of(leased.ranges)
    assert settle(driver, leased, [1], check) == [DONE]
    assert settle(driver, leased, [2], check, commands.Extend) == [DONE]
    driver.lease_ms += 1_000
    driver.do(commands.Expire())
    driver.restart()
    assert settle(driver, leased, [0, 1, 2], check) == [GONE, DONE, DONE]
    assert settle(driver, leased, [0, 1, 2], check) == [GONE, DONE, DONE], "a repeated ack gets the same results"


def test_a_lease_that_is_extended_after_its_expiry_is_checked_by_number(driver: Driver, leased: Leased) -> None:
    driver.lease_ms += 1_000
    driver.do(commands.Expire())
    receipts, messages = [CheckedSlots(leased.lease_id, [1], [2])], [[commands.DeliveredMessage(0, 2, 1)]]
    assert driver.do(commands.ExtendLate(QUEUE, leased.queue_number, receipts, messages=messages)).results == [b"\0"]
    assert settle(driver, leased, [1], [3]) == [GONE]
    assert settle(driver, leased, [0, 1, 2], [1, 2, 3]) == [GONE, DONE, GONE]


def test_receipts_without_a_check_keep_their_encoding_next_to_checked_ones() -> None:
    assert commands.encode(Slots(7, [0])) == commands.encode([7, [0]])
    ack = commands.Ack(QUEUE, 1, [Slots(7, [0]), CheckedSlots(8, [1], 5), CheckedSlots(9, [1], [5])])
    assert commands.decode(commands.encode(ack)) == ack
