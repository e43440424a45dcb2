"""Reading messages without leasing them."""

import pytest

from raftq.queues import keys, message_format
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Lease,
    Nack,
    PurgeQueue,
    QueueSettings,
    RequestKey,
)
from raftq.queues.reads import leased_messages
from raftq.queues.replies import Leased
from raftq.queues.views.view import PeekedMessage
from tests.queues.conftest import QUEUE, Driver, blob


def bodies(page: list[PeekedMessage]) -> list[bytes]:
    return [message_format.unpack_message(message.data).body for message in page]


def test_queues_are_listed_in_pages_of_one_namespace(driver: Driver) -> None:
    for key in ("default/b", "default/a1", "default/a2", "default/a3", "other/a", "default-x/a"):
        driver.do(DefineQueue(key, QueueSettings()))
    view = driver.machine.view()
    page, cursor = view.queues("default", "a", 2)
    assert [info.key for info in page] == ["default/a1", "default/a2"]
    page, cursor = view.queues("default", "a", 2, cursor)
    assert ([info.key for info in page], cursor) == (["default/a3"], None)
    assert [info.key for info in view.queues("other")[0]] == ["other/a"]
    assert view.queues("nobody") == ([], None)


def test_ready_messages_are_shown_in_order_of_delivery(driver: Driver) -> None:
    driver.enqueue(b"1", b"2", b"3", b"4")
    driver.enqueue(b"high", priority=9)
    driver.settle(driver.lease(3), 1, kind=Nack)
    page, cursor = driver.machine.view().peek(QUEUE, "ready", 2)
    assert (bodies(page), cursor) == ([b"1", b"3"], "0-4")
    assert (page[0].deliveries, page[0].failures) == (1, 1)
    page, cursor = driver.machine.view().peek(QUEUE, "ready", 2, cursor)
    assert (bodies(page), cursor) == ([b"4"], None)


def test_a_message_is_found_in_every_state(driver: Driver) -> None:
    driver.enqueue(b"acked", b"leased", b"ready")
    driver.enqueue(b"delayed", delay_ms=1_000)
    leased = driver.lease(2)
    driver.settle(leased, 0)
    view = driver.machine.view()
    assert view.message(QUEUE, 0, 1) is None
    assert view.message(QUEUE, 0, 5) is None
    assert view.message(QUEUE, 1, 2) is None
    assert view.message(QUEUE, 77, -2) is None
    found = [view.message(QUEUE, 0, number) for number in (2, 3, 4)]
    assert [message.state for message in found if message] == ["leased", "ready", "delayed"]
    assert (found[0].deadline_ms, found[2].due_ms) == (leased.deadline_ms, driver.wall_ms + 1_000)


def test_messages_in_any_state_are_listed_in_order_of_enqueue(driver: Driver) -> None:
    driver.enqueue(b"acked", b"leased", b"ready")
    driver.settle(driver.lease(2), 0)
    driver.enqueue(b"high", priority=9)
    driver.enqueue(b"delayed", delay_ms=1_000, priority=5)
    view = driver.machine.view()
    page, cursor = view.peek(QUEUE, "any", 2)
    assert ([message.state for message in page], bodies(page)) == (["leased", "ready"], [b"leased", b"ready"])
    page, cursor = view.peek(QUEUE, "any", 9, cursor)
    assert ([message.state for message in page], bodies(page)) == (["ready", "delayed"], [b"high", b"delayed"])
    assert view.peek(QUEUE, "any", 9, cursor) == view.peek(QUEUE, "any", 9, "end") == ([], cursor)
    driver.enqueue(b"new")
    assert bodies(view.peek(QUEUE, "any", 9, cursor)[0]) == [b"new"]
    driver.do(PurgeQueue(QUEUE))
    driver.enqueue(b"after the purge")
    assert bodies(view.peek(QUEUE, "any", 9, cursor)[0]) == [b"after the purge"]


def test_a_page_of_messages_in_any_state_ends_without_reading_the_next_one(driver: Driver) -> None:
    driver.enqueue(b"1")
    driver.enqueue(b"2")
    view = driver.machine.view()
    next_one = driver.keys(keys.BLOCK)[1]
    value, driver.txn.values[next_one] = driver.txn.values[next_one], b""  # reading it raises an error
    page, cursor = view.peek(QUEUE, "any", 1)
    assert bodies(page) == bodies(view.peek(QUEUE, "any", 9, None, bytes_max=1)[0]) == [b"1"]
    driver.txn.values[next_one] = value
    assert bodies(view.peek(QUEUE, "any", 9, cursor)[0]) == [b"2"]


def test_only_the_oldest_message_of_all_priorities_is_read_for_its_age_and_a_page(driver: Driver) -> None:
    driver.enqueue(b"oldest", priority=3)
    for priority in range(10):
        driver.wall_ms += 1
        driver.enqueue(b"ready", priority=priority)
        driver.enqueue(b"delayed", priority=priority, delay_ms=1_000)
    view = driver.machine.view()
    oldest = next(key for key in driver.keys(keys.BLOCK) if keys.position_of(key) == (3, 1))
    for key in {*driver.keys(keys.BLOCK), *driver.keys(keys.SIDE_BLOCK)} - {oldest}:
        driver.txn.values[key] = b""  # reading it raises an error
    assert bodies(view.peek(QUEUE, "any", 1)[0]) == [b"oldest"]
    assert driver.info().oldest_ready_ms == driver.wall_ms - 10


def test_leased_messages_are_shown_by_lease(driver: Driver) -> None:
    driver.enqueue(*[b"%d" % at for at in range(6)])
    driver.settle(driver.lease(3), 1)
    driver.lease(3)
    page, cursor = driver.machine.view().peek(QUEUE, "leased", 3)
    assert (bodies(page), cursor) == ([b"0", b"2", b"3"], "2-1")
    page, cursor = driver.machine.view().peek(QUEUE, "leased", 3, cursor)
    assert (bodies(page), cursor) == ([b"4", b"5"], None)


def test_a_page_reads_a_bounded_number_of_leases(driver: Driver, monkeypatch) -> None:
    """Settled leases stay until their deadline. Reading all of them for one page would block the event loop."""
    monkeypatch.setattr(leased_messages, "LEASES_SCANNED_MAX", 2)
    driver.enqueue(*[b"%d" % at for at in range(7)])
    for _ in range(3):
        driver.settle(driver.lease(2), 0, 1)
    driver.lease(1)
    page, cursor = driver.machine.view().peek(QUEUE, "leased", 10)
    assert (page, cursor) == ([], "3-0")
    page, cursor = driver.machine.view().peek(QUEUE, "leased", 10, cursor)
    assert (bodies(page), cursor) == ([b"6"], None)


def test_a_message_whose_lease_is_not_found_is_still_leased(driver: Driver, monkeypatch) -> None:
    monkeypatch.setattr(leased_messages, "LEASES_SCANNED_MAX", 1)
    driver.enqueue(b"a", b"b", b"c")
    driver.lease(1)
    driver.settle(driver.lease(2), 0, 1, kind=Ack)
    found = driver.machine.view().message(QUEUE, 0, 1)
    assert found is not None
    assert (found.state, found.deliveries, found.deadline_ms) == ("leased", 0, None)


def test_long_leases_are_looked_through_by_their_bytes(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The record of such a lease names each message with a replace key."""
    monkeypatch.setattr(leased_messages, "LEASES_BYTES_MAX", 200)
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*[b"x"] * 30), replace_keys=[f"k{at}" for at in range(30)])]))
    for _ in range(3):
        driver.settle(driver.lease(10), 0, 7)
    view = driver.machine.view()
    pages, cursor = [], None
    for _ in range(2):
        page, cursor = view.peek(QUEUE, "leased", 100, cursor)
        pages.append([message.number for message in page])
    assert (pages, cursor) == ([[*range(2, 8), 9, 10, *range(12, 18), 19, 20], [*range(22, 28), 29, 30]], None)
    found = [view.message(QUEUE, 0, number) for number in (3, 12, 18, 29)]
    assert [message and (message.state, message.deliveries) for message in found] == [
        ("leased", 0),
        ("leased", 1),
        None,
        ("leased", 1),
    ]


@pytest.mark.parametrize("cursor", ["", "x", "1", "-", "1-", "-1-2", "1-2-3", "10-1", "0-99999999999999999999", "٣-٢"])
def test_a_bad_cursor_is_an_error(driver: Driver, cursor: str) -> None:
    driver.enqueue(b"a")
    with pytest.raises(ValueError, match="invalid cursor"):
        driver.machine.view().peek(QUEUE, "ready", 10, cursor)


def test_an_unknown_queue_is_an_error(driver: Driver) -> None:
    with pytest.raises(KeyError):
        driver.machine.view().peek(QUEUE, "ready", 10)


def test_the_oldest_ready_message_may_be_a_returned_one_of_any_priority(driver: Driver) -> None:
    first_ms = driver.wall_ms
    driver.enqueue(b"old")
    leased = driver.lease()
    driver.wall_ms += 1_000
    driver.enqueue(b"new", priority=9)
    assert driver.info().oldest_ready_ms == first_ms + 1_000
    driver.settle(leased, 0, kind=Nack)
    assert driver.info().oldest_ready_ms == first_ms


def size_of(driver: Driver, leased: Leased) -> int:
    return sum(len(one.data) for one in driver.machine.deliveries(leased) if one is not None)


@pytest.mark.sweep
@pytest.mark.parametrize("groups", [None, 1000])
def test_the_size_of_the_next_messages_is_known_before_they_are_leased(driver: Driver, groups: int | None) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_leased_per_group=groups)))
    for size in (10, 300, 5000, 20, 70_000, 1, 1 << 20):
        driver.enqueue(*[bytes(size)] * 3)
    driver.enqueue(bytes(900), priority=5)
    driver.settle(driver.lease(6), 1, 3, kind=Nack)  # these come first
    upcoming, taken = driver.machine.view().lookahead(QUEUE), 0
    for count in (1, 2, 4, 3, 5):
        expected = upcoming.size(taken, count, 1 << 30)
        assert size_of(driver, driver.lease(count)) == expected
        taken += count
    assert driver.machine.view().lookahead("default/unknown").size(0, 1, 1) == 0


def test_the_size_of_the_next_messages_is_counted_up_to_a_limit(driver: Driver) -> None:
    for _ in range(10):
        driver.enqueue(bytes(200_000))
    upcoming = driver.machine.view().lookahead(QUEUE)
    assert upcoming.size(0, 10, 500_000) == 500_000
    assert upcoming.size(2, 10, 1) == 200_004  # the first message always fits
    assert upcoming.size(8, 10, 500_000) == 400_008
    assert upcoming.size(10, 1, 1) == 0


@pytest.mark.parametrize("size", [20, 200_000])
def test_the_number_of_the_next_messages_follows_from_their_size(driver: Driver, size: int) -> None:
    for _ in range(5):
        driver.enqueue(bytes(size), bytes(size))
    upcoming = driver.machine.view().lookahead(QUEUE)
    for skipped in (0, 3):
        for count in range(8):
            assert upcoming.count(skipped, upcoming.size(skipped, count, 1 << 30)) == min(count, 10 - skipped)


def test_the_next_messages_of_a_small_queue_count_as_average_ones(driver: Driver) -> None:
    driver.enqueue(bytes(96), bytes(296))
    upcoming = driver.machine.view().lookahead(QUEUE)
    assert [upcoming.size(0, count, 1 << 20) for count in (1, 9)] == [200, 400]


def test_the_size_of_a_repeated_lease_is_known(driver: Driver) -> None:
    driver.enqueue(*[bytes(1000)] * 3)
    command = Lease(QUEUE, 2, request=RequestKey("one", 60_000))
    assert driver.machine.view().lookahead(QUEUE).replayed_size(command) == 0
    leased = driver.do(command)
    assert driver.machine.view().lookahead(QUEUE).replayed_size(command) == size_of(driver, leased) > 2000
    driver.do(DeleteQueue(QUEUE))
    assert driver.machine.view().lookahead(QUEUE).replayed_size(command) == 0


def test_a_view_that_a_read_got_before_an_entry_shows_the_state_after_it(driver: Driver) -> None:
    """The event loop may apply an entry before it lets the reader continue."""
    view = driver.machine.view()
    assert view.lookahead(QUEUE).size(0, 1, 1_000) == 0
    driver.lease_ms += 5
    driver.enqueue(b"1")
    assert (view.index, view.lease_ms, view.ready(QUEUE)) == (driver.index, driver.lease_ms, 1)
    assert view.lookahead(QUEUE).size(0, 1, 1_000) > 0
