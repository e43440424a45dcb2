"""Enqueues: positions, blocks, delays, dedup ids and requests."""

from raftq.queues import keys, message_format
from raftq.queues.commands import (
    DefineQueue,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    QueueSettings,
    RequestKey,
)
from raftq.queues.replies import Enqueued, QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver, blob


def one(body: bytes, **options: object) -> Enqueue:
    return Enqueue(QUEUE, [EnqueuePart(0, 0, blob(body))], **options)  # type: ignore[arg-type]


def with_ids(*ids: str | None) -> Enqueue:
    bodies = [b"%d" % at for at in range(len(ids))]
    return Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*bodies), None, list(ids))])


def test_the_first_enqueue_creates_the_queue(driver: Driver) -> None:
    assert driver.enqueue(b"a", b"b") == Enqueued(1, [(0, 1, 2)])
    assert driver.effects == [QueueReady(QUEUE, 2)]
    assert driver.info().settings == QueueSettings()


def test_an_enqueue_may_refuse_to_create(driver: Driver) -> None:
    reply = driver.do(one(b"a", auto_create=False))
    assert isinstance(reply, Refused)
    assert reply.reason == "unknown_queue"
    assert driver.info() is None


def test_a_new_queue_of_the_same_name_has_another_number(driver: Driver) -> None:
    driver.enqueue(b"a")
    driver.do(DeleteQueue(QUEUE))
    assert driver.enqueue(b"b") == Enqueued(2, [(0, 1, 1)])
    assert driver.bodies(driver.lease()) == [b"b"]


def test_more_queues_than_the_limit_are_refused(driver: Driver, monkeypatch) -> None:
    monkeypatch.setattr("raftq.queues.queue_store.QUEUES_MAX", 1)
    driver.enqueue(b"a")
    for command in (DefineQueue("default/b", QueueSettings()), Enqueue("default/b", [EnqueuePart(0, 0, blob(b"x"))])):
        assert driver.do(command).reason == "too_many_queues"
    driver.do(DeleteQueue(QUEUE))
    assert driver.do(DefineQueue("default/b", QueueSettings())).created


def test_small_enqueues_of_one_entry_are_one_block(driver: Driver) -> None:
    replies = driver.together(*[one(b"%d" % at) for at in range(5)])
    assert [reply.spans for reply in replies] == [[(0, at, 1)] for at in range(1, 6)]
    assert len(driver.keys(keys.BLOCK)) == 1
    assert driver.bodies(driver.lease()) == [b"0", b"1", b"2", b"3", b"4"]


def test_joined_enqueues_stay_within_a_blob(driver: Driver) -> None:
    driver.together(*[one(b"x" * 4_000) for _ in range(40)])
    values = [driver.txn.values[key] for key in driver.keys(keys.BLOCK)]
    assert len(values) == 3
    assert max(map(len, values)) <= message_format.BLOB_BYTES_MAX + 8


def test_a_large_blob_is_stored_as_it_came(driver: Driver) -> None:
    large = blob(*[b"x" * 100] * 100)
    driver.together(one(b"a"), Enqueue(QUEUE, [EnqueuePart(0, 0, large)]), one(b"b"))
    assert [driver.txn.values[key][8:] for key in driver.keys(keys.BLOCK)].count(large) == 1
    assert len(driver.keys(keys.BLOCK)) == 3


def test_a_lease_in_the_same_entry_sees_what_was_enqueued_in_it(driver: Driver) -> None:
    leased = driver.together(one(b"a"), one(b"b"), Lease(QUEUE, 5), one(b"c"))[2]
    assert leased.ranges[0].count == 2
    assert driver.info().ready == 1


def test_positions_are_returned_in_request_order(driver: Driver) -> None:
    parts = [EnqueuePart(9, 0, blob(b"1", b"3"), [1, 3]), EnqueuePart(0, 0, blob(b"0", b"2"), [0, 2])]
    reply = driver.do(Enqueue(QUEUE, parts))
    assert reply == Enqueued(1, None, [(0, 3, False), (9, 1, False), (0, 4, False), (9, 2, False)])
    assert driver.bodies(driver.lease()) == [b"1", b"3", b"0", b"2"]


def test_a_malformed_part_is_refused_and_nothing_is_done(driver: Driver) -> None:
    good = EnqueuePart(0, 0, blob(b"a"))
    for bad in (
        EnqueuePart(10, 0, blob(b"a")),
        EnqueuePart(-1, 0, blob(b"a")),
        EnqueuePart(0, 0, b""),
        EnqueuePart(0, 0, message_format.pack([])),
        EnqueuePart(0, 0, blob(b"a") + b"x"),
        EnqueuePart(0, 0, b"\xff" * 12),
        EnqueuePart(0, 0, blob(b"a"), None, ["x", "y"]),
    ):
        assert driver.do(Enqueue(QUEUE, [good, bad])).reason == "invalid"
    assert driver.info() is None


def test_a_dedup_id_enqueues_once_within_its_window(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dedup_window_ms=1_000)))
    assert driver.do(with_ids("x", None, "x")).positions == [(0, 1, False), (0, 2, False), (0, 1, True)]
    driver.wall_ms += 999
    assert driver.do(with_ids("x")).positions == [(0, 1, True)]
    driver.wall_ms += 1
    assert driver.do(with_ids("x")).positions == [(0, 3, False)]
    assert driver.info().duplicates == 2


def test_a_dedup_id_outlives_its_message_and_a_restart(driver: Driver) -> None:
    driver.do(with_ids("x"))
    driver.lease(settle=True)
    driver.restart()
    assert driver.do(with_ids("x")).positions == [(0, 1, True)]
    assert driver.info().ready == 0


def test_a_dedup_window_of_zero_finds_no_duplicates(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dedup_window_ms=0)))
    assert driver.do(with_ids("x", "x")).positions == [(0, 1, False), (0, 2, False)]
    assert driver.keys(keys.DEDUP) == []


def test_a_dedup_id_used_again_after_its_window_has_one_timer(driver: Driver) -> None:
    """The first timer must be removed, or the new record would be removed too early."""
    driver.do(DefineQueue(QUEUE, QueueSettings(dedup_window_ms=1_000)))
    driver.do(with_ids("x"))
    driver.wall_ms += 1_500
    driver.do(with_ids("x"))
    assert len(driver.keys(keys.WALL_TIMER)) == 1
    assert driver.do(Expire()).records_removed == 0
    assert driver.do(with_ids("x")).positions == [(0, 2, True)]


def test_a_repeated_request_gets_its_first_reply(driver: Driver) -> None:
    command = one(b"a", request=RequestKey("r", 1_000))
    first = driver.do(command)
    driver.restart()
    again = driver.do(command)
    assert (again.spans, first.repeated, again.repeated) == (first.spans, False, True)
    assert driver.effects == []
    assert driver.info().enqueued == 1
    driver.wall_ms += 1_000
    assert driver.do(command).spans == [(0, 2, 1)]


def test_a_refused_request_is_tried_again(driver: Driver) -> None:
    command = one(b"a", request=RequestKey("r", 60_000), auto_create=False)
    assert isinstance(driver.do(command), Refused)
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    assert driver.do(command) == Enqueued(1, [(0, 1, 1)])


def test_a_delayed_message_keeps_its_position(driver: Driver) -> None:
    driver.enqueue(b"late", delay_ms=1_000)
    driver.enqueue(b"a")
    driver.enqueue(b"b", priority=9, delay_ms=1_000)
    assert driver.machine.next_due() == (None, driver.wall_ms + 1_000)
    assert (driver.info().ready, driver.info().delayed) == (1, 2)
    driver.wall_ms += 1_000
    assert driver.do(Expire()).delays == 2
    assert driver.effects == [QueueReady(QUEUE, 3)]
    assert driver.bodies(driver.lease()) == [b"b", b"late", b"a"]


def test_the_default_delay_applies_when_none_is_given(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(delay_ms=1_000)))
    driver.enqueue(b"late")
    driver.enqueue(b"now", delay_ms=0)
    assert driver.bodies(driver.lease()) == [b"now"]


def test_a_huge_delay_ends_at_the_latest_time(driver: Driver) -> None:
    driver.enqueue(b"never", delay_ms=1 << 63)
    assert driver.machine.next_due() == (None, keys.MS_MAX)
