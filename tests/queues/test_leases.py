"""Leases: what they take, which receipts settle messages, and what expires."""

import pytest
from structlog.testing import capture_logs

from raftq.queues import keys
from raftq.queues.blocks import BlockStore
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DeleteQueue,
    Expire,
    Extend,
    Lease,
    Nack,
    QueueSettings,
    Release,
    ReleaseLater,
    RequestKey,
    Slots,
)
from raftq.queues.replies import DONE, GONE, Leased, LeasedRange, QueueReady
from tests.queues.conftest import QUEUE, Driver

BODIES = [b"%d" % at for at in range(10)]


def test_nothing_ready_is_an_empty_lease(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    assert driver.lease() == Leased(1, 0, [], 0)
    assert driver.machine.next_due() == (None, None)


def test_priorities_then_numbers(driver: Driver) -> None:
    driver.enqueue(b"low", b"low")
    driver.enqueue(b"high", priority=9)
    driver.enqueue(b"low")
    leased = driver.lease(3)
    assert leased.ranges == [LeasedRange(9, 3, 1, 1, 0), LeasedRange(0, 1, 2, 1, 0)]
    assert leased.deadline_ms == driver.wall_ms + 30_000
    assert driver.lease().ranges == [LeasedRange(0, 4, 1, 1, 0)]


def test_ranges_do_not_show_blocks(driver: Driver) -> None:
    for body in BODIES:
        driver.enqueue(body)
    assert driver.lease().ranges == [LeasedRange(0, 1, 10, 1, 0)]


def test_a_lease_is_bounded_in_bytes_but_never_empty(driver: Driver) -> None:
    driver.enqueue(b"x" * 100, b"x" * 100, b"x" * 100)
    driver.enqueue(b"x" * 500)
    assert driver.lease(max_bytes=208).ranges == [LeasedRange(0, 1, 2, 1, 0)]
    assert driver.lease(max_bytes=1).ranges == [LeasedRange(0, 3, 1, 1, 0)]
    assert driver.lease(max_bytes=1).ranges == [LeasedRange(0, 4, 1, 1, 0)]


def test_returned_messages_are_bounded_in_bytes_too(driver: Driver) -> None:
    driver.enqueue(b"x" * 100, b"x" * 100, b"x" * 100)
    driver.settle(driver.lease(), 0, 1, 2, kind=Release)
    assert driver.lease(max_bytes=208).ranges == [LeasedRange(0, 1, 2, 2, 0)]
    assert driver.lease(max_bytes=208).ranges == [LeasedRange(0, 3, 1, 2, 0)]


def test_a_paused_queue_leases_and_announces_nothing_until_it_is_resumed(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(paused=True)))
    driver.enqueue(b"a")
    assert driver.effects == []
    assert driver.lease().ranges == []
    assert driver.machine.view().ready(QUEUE) == 0
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    assert driver.effects == [QueueReady(QUEUE, 1)]
    assert driver.bodies(driver.lease()) == [b"a"]


def test_a_whole_block_acked_leaves_nothing(driver: Driver) -> None:
    driver.enqueue(*BODIES)
    leased = driver.lease()
    assert driver.settle(leased, *range(10)) == [DONE] * 10
    assert driver.keys(keys.BLOCK) == driver.keys(keys.REMOVED) == []
    assert (driver.info().acked, driver.info().bytes) == (10, 0)


def test_the_last_message_of_a_block_deletes_it(driver: Driver) -> None:
    driver.enqueue(*BODIES)
    leased = driver.lease()
    driver.settle(leased, 3, 5, 4, 0)
    assert len(driver.keys(keys.REMOVED)) == 1
    driver.settle(leased, 1, 2, 6, 7, 8, 9)
    assert driver.keys(keys.BLOCK) == driver.keys(keys.REMOVED) == []


def test_a_repeated_ack_is_done_until_the_deadline_and_then_gone(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease(lease_ms=1_000)
    assert driver.settle(leased, 0, 1) == [DONE, DONE]
    driver.lease_ms += 999
    driver.do(Expire())
    driver.restart()
    assert driver.settle(leased, 0) == [DONE]
    driver.lease_ms += 1
    driver.do(Expire())
    assert driver.settle(leased, 0) == [GONE]
    assert driver.keys(keys.LEASE) == driver.keys(keys.DEADLINE) == []


@pytest.mark.parametrize("kind", [Nack, Release, Extend])
def test_only_ack_is_repeatable(driver: Driver, kind: type) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    assert driver.settle(leased, 0) == [DONE]
    assert driver.settle(leased, 0, 1, kind=kind) == [GONE, DONE]
    assert driver.settle(leased, 1, kind=kind) == ([DONE] if kind is Extend else [GONE])


def test_a_late_worker_never_settles_the_lease_of_another(driver: Driver) -> None:
    driver.enqueue(b"a")
    late = driver.lease(lease_ms=1_000)
    driver.lease_ms += 1_000
    driver.do(Expire())
    other = driver.lease()
    for kind in (Ack, Nack, Release, Extend):
        assert driver.settle(late, 0, kind=kind) == [GONE]
    assert other.lease_id > late.lease_id
    assert driver.settle(other, 0) == [DONE]


def test_invalid_receipts_are_gone(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease()
    assert driver.settle(leased, -1, 1, 10**30) == [GONE] * 3
    named = [Slots(leased.lease_id, [0]), Slots(-1, [0]), Slots(10**12, [0]), Slots(leased.lease_id, [])]
    assert driver.do(Ack(QUEUE, leased.queue_number + 1, named)).results == [b"\1", b"\1", b"\1", b""]
    assert driver.do(Ack(QUEUE, leased.queue_number, named)).results == [b"\0", b"\1", b"\1", b""]


def test_receipts_of_a_deleted_queue_are_gone_in_its_namesake(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease()
    driver.do(DeleteQueue(QUEUE))
    assert driver.do(Ack(QUEUE, leased.queue_number, [])).reason == "unknown_queue"
    driver.enqueue(b"b")
    assert driver.settle(leased, 0) == [GONE]


def test_nack_counts_a_failure_and_release_none(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.lease()
    driver.settle(leased, 0, kind=Nack)
    driver.settle(leased, 2, kind=Release)
    assert driver.lease().ranges == [LeasedRange(0, 1, 1, 2, 1), LeasedRange(0, 3, 1, 2, 0)]


@pytest.mark.parametrize("kind", [Nack, ReleaseLater])
def test_a_message_with_a_delay_returns_later_in_its_position(driver: Driver, kind: type) -> None:
    driver.enqueue(*BODIES[:3])
    driver.settle(driver.lease(2), 0, kind=kind, delay_ms=500)
    assert driver.effects == []
    assert driver.info().delayed == 1
    driver.wall_ms += 500
    driver.do(Expire())
    assert driver.bodies(driver.lease()) == [b"0", b"2"]


def test_an_expired_lease_returns_with_a_failure_in_its_position(driver: Driver) -> None:
    driver.enqueue(*BODIES[:4])
    leased = driver.lease(3, lease_ms=1_000)
    driver.settle(leased, 1)
    driver.lease_ms += 1_000
    assert driver.do(Expire()).leases == 2
    assert driver.effects == [QueueReady(QUEUE, 3)]
    assert driver.lease().ranges == [LeasedRange(0, 1, 1, 2, 1), LeasedRange(0, 3, 1, 2, 1), LeasedRange(0, 4, 1, 1, 0)]
    assert driver.info().expired == 2


def test_wall_time_ends_no_lease(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.lease()
    driver.wall_ms += 10**9
    assert driver.do(Expire()).leases == 0


def test_the_returned_deadline_is_an_estimate_in_wall_time(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease(lease_ms=1_000)
    assert leased.deadline_ms == driver.wall_ms + 1_000 != driver.lease_ms + 1_000
    driver.wall_ms = leased.deadline_ms + 1
    driver.do(Expire())
    assert driver.settle(leased, 0) == [DONE]


def test_extending_all_slots_moves_their_one_deadline(driver: Driver) -> None:
    driver.enqueue(*BODIES)
    leased = driver.lease(lease_ms=1_000)
    driver.settle(leased, 0)
    assert driver.settle(leased, *range(1, 10), kind=Extend, lease_ms=5_000) == [DONE] * 9
    assert driver.machine.next_due()[0] == driver.lease_ms + 5_000
    assert len(driver.keys(keys.DEADLINE)) == 1


def test_extending_some_lets_the_others_expire_at_their_time(driver: Driver) -> None:
    driver.enqueue(*BODIES[:4])
    leased = driver.lease(lease_ms=1_000)
    driver.settle(leased, 1, 2, kind=Extend, lease_ms=5_000)
    driver.lease_ms += 1_000
    assert driver.do(Expire()).leases == 2
    assert driver.settle(leased, 0, 1, 2, 3) == [GONE, DONE, DONE, GONE]
    assert driver.bodies(driver.lease()) == [b"0", b"3"]


def test_a_settled_slot_is_remembered_as_long_as_the_last_extended_one(driver: Driver) -> None:
    driver.enqueue(*BODIES[:3])
    leased = driver.lease(lease_ms=1_000)
    driver.settle(leased, 0)
    driver.settle(leased, 1, kind=Extend, lease_ms=5_000)
    driver.lease_ms += 1_000
    driver.do(Expire())
    assert driver.settle(leased, 0, 1, 2) == [DONE, DONE, GONE]
    assert driver.machine.next_due()[0] == driver.lease_ms + 4_000


def test_settled_slots_keep_no_deadline_of_their_own(driver: Driver) -> None:
    """Repeated extending must not leave deadlines that have only settled slots."""
    driver.enqueue(*BODIES[:3])
    leased = driver.lease(lease_ms=1_000)
    driver.settle(leased, 0, kind=Extend, lease_ms=2_000)
    driver.settle(leased, 0)
    driver.settle(leased, 1, 2, kind=Extend, lease_ms=5_000)
    assert driver.machine.next_due()[0] == driver.lease_ms + 5_000


def test_every_slot_has_a_deadline_while_groups_pass_one_after_the_other(driver: Driver) -> None:
    driver.enqueue(*BODIES[:3])
    leased = driver.lease(lease_ms=1_000)
    driver.settle(leased, 1, kind=Extend, lease_ms=3_000)
    driver.settle(leased, 2, kind=Extend, lease_ms=5_000)
    for left_ms in (2_000, 2_000, None):
        driver.lease_ms = driver.machine.next_due()[0]
        assert driver.do(Expire()).leases == 1
        assert driver.machine.next_due()[0] == (left_ms and driver.lease_ms + left_ms)
    assert driver.keys(keys.LEASE) == []


def test_a_deadline_may_be_moved_forward(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    driver.settle(leased, 1, kind=Extend, lease_ms=0)
    assert driver.do(Expire()).leases == 1
    assert driver.settle(leased, 0, 1) == [DONE, GONE]


def test_settle_acks_in_the_same_step_and_still_gives_the_bodies(driver: Driver) -> None:
    driver.enqueue(*BODIES)
    leased = driver.lease(3, settle=True)
    assert driver.bodies(leased) == BODIES[:3]
    assert (driver.info().acked, driver.info().leased, driver.info().ready) == (3, 0, 7)
    assert driver.settle(leased, 0) == [GONE]
    assert driver.bodies(driver.lease(settle=True)) == BODIES[3:]
    assert driver.keys(keys.BLOCK) == driver.keys(keys.LEASE) == []


def test_a_lease_reads_each_large_message_once(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    bodies = [b"%d" % at * 200_000 for at in range(8)]
    for body in bodies:
        driver.enqueue(body)
    get, scan, reads = driver.txn.get, driver.txn.scan, []

    def read(value: bytes | None) -> bytes | None:
        reads.append(len(value or b""))
        return value

    monkeypatch.setattr(driver.txn, "get", lambda key: read(get(key)))
    monkeypatch.setattr(
        driver.txn, "scan", lambda *ends, **way: ((key, read(value)) for key, value in scan(*ends, **way))
    )
    size = driver.machine.view().lookahead(QUEUE).size(0, 8, 1 << 30)
    leased, _ = driver.machine.run(driver.next_meta(), Lease(QUEUE, 8))
    assert driver.bodies(leased) == bodies
    assert sum(map(len, bodies)) <= size < sum(map(len, bodies)) + 100
    assert sum(one > 50_000 for one in reads) == 8


def test_a_retried_lease_is_the_same_lease(driver: Driver) -> None:
    driver.enqueue(*BODIES[:3])
    request = RequestKey("r", 60_000)
    first = driver.lease(2, request=request)
    again = driver.lease(2, request=request)
    assert (again.lease_id, again.ranges, again.repeated) == (first.lease_id, first.ranges, True)
    assert driver.bodies(again) == BODIES[:2]


def test_a_retried_lease_returns_only_messages_it_still_holds(driver: Driver) -> None:
    driver.enqueue(*BODIES[:3])
    request = RequestKey("r", 60_000)
    driver.settle(driver.lease(request=request), 1)
    again = driver.lease(request=request)
    assert [got and got.number for got in driver.machine.deliveries(again)] == [1, None, 3]


def test_an_empty_lease_can_be_retried_with_its_request_id(driver: Driver) -> None:
    """An empty lease is not repeated: a message may arrive while the request waits."""
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    request = RequestKey("r", 60_000)
    assert driver.lease(request=request).ranges == []
    driver.enqueue(b"a")
    assert driver.bodies(driver.lease(request=request)) == [b"a"]


def test_a_repeated_nack_request_repeats_its_reply(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease()
    for _ in range(2):
        assert driver.settle(leased, 0, kind=Nack, request=RequestKey("r", 1_000)) == [DONE]
    assert driver.info().nacked == 1


@pytest.mark.sweep
@pytest.mark.parametrize("skipped", [0, 3, 4, 1000])
def test_leases_that_expect_more_messages_than_are_left_get_an_estimate_of_none(driver: Driver, skipped: int) -> None:
    for _ in range(9):
        driver.enqueue(b"x" * 250_000)
    driver.lease(6)
    lookahead = driver.machine.view().lookahead(QUEUE)
    assert lookahead.count(skipped, lookahead.size(skipped, 4, 1 << 30)) == max(3 - skipped, 0)


def test_a_defect_in_the_estimate_is_logged_and_fails_no_lease(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(9):
        driver.enqueue(b"x" * 250_000)
    monkeypatch.setattr(BlockStore, "sizes_from_head", lambda *_: 1 / 0)
    lookahead = driver.machine.view().lookahead(QUEUE)
    with capture_logs() as lines:
        assert (lookahead.size(0, 4, 1 << 30), lookahead.count(0, 1000)) == (0, 0)
    assert [line["log_level"] for line in lines] == ["error"]
