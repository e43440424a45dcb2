"""`LeaseSingles` and `AckSingles` give the replies, and write the tables, of one command for each request."""

import pytest

from raftq.queues import commands as c
from raftq.queues.hooks import Feature
from raftq.queues.replies import DONE, GONE, Refused, SinglesLeased
from tests.queues.conftest import QUEUE, Driver, blob

KEEP_MS = 1_000
IDS = [f"r{number}" if number % 10 else "" for number in range(40)]


def key(request_id: str, keep_ms: int = KEEP_MS) -> c.RequestKey | None:
    return c.RequestKey(request_id, keep_ms) if request_id else None


def lease_singles(ids: list[str], keep_ms: int = KEEP_MS, **fields) -> c.LeaseSingles:
    return c.LeaseSingles(QUEUE, len(ids), request_ids=ids, keep_ms=keep_ms, workers=ids, **fields)


def lease_one(request_id: str, keep_ms: int = KEEP_MS) -> c.LeaseBy:
    return c.LeaseBy(QUEUE, 1, None, key(request_id, keep_ms), worker=request_id)


def ack_singles(leases: list, ids: list[str]) -> c.AckSingles:
    return c.AckSingles(QUEUE, 1, [c.Slots(lease.lease_id, [0]) for lease in leases], None, ids, KEEP_MS)


def with_messages_of_all_kinds(options: dict[str, int]) -> Driver:
    driver = Driver()
    driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(), options=options))
    driver.enqueue(b"1", b"22", b"333", b"4")
    driver.settle(driver.lease(3), 0, 1, 2, kind=c.NackWithReason, reason="503")
    driver.enqueue(b"5", b"66", delay_ms=1)
    driver.enqueue(b"7", b"88", priority=5)
    driver.enqueue(*[b"9" * size for size in range(1, 21)])
    driver.enqueue(b"1" * 100_000)
    driver.wall_ms += 1
    driver.do(c.Expire())
    return driver


@pytest.mark.sweep
@pytest.mark.parametrize("options", [{}, {"max_leased": 9}])
@pytest.mark.parametrize("keep_ms", [KEEP_MS, 900_000])
def test_replies_and_tables_equal_those_of_separate_commands(options: dict[str, int], keep_ms: int) -> None:
    together, alone = with_messages_of_all_kinds(options), with_messages_of_all_kinds(options)
    shared = together.do(lease_singles(IDS, keep_ms))
    leases = [reply for reply in alone.together(*[lease_one(name, keep_ms) for name in IDS]) if reply.ranges]
    assert (shared.replies, shared.has_more, len(leases)) == (leases, False, options.get("max_leased", 29))
    assert together.txn.values == alone.txn.values

    acked = [*leases[1:], leases[3]]
    acks = [c.Ack(QUEUE, 1, [c.Slots(one.lease_id, [0])], key(name)) for one, name in zip(acked, IDS, strict=False)]
    results = together.do(ack_singles(acked, IDS[: len(acked)])).results
    assert results == [reply.results[0] for reply in alone.together(*acks)] == [bytes([DONE])] * len(acked)
    assert together.txn.values == alone.txn.values


def test_a_shared_ack_of_an_ordinary_queue_checks_each_receipt(driver: Driver) -> None:
    driver.enqueue(b"1", b"2", b"3", b"4", b"5")
    good, wrong, released = driver.do(lease_singles(["", "", ""])).replies
    pair = driver.lease(2)
    driver.settle(released, 0, kind=c.Release)
    receipts = [c.CheckedSlots(good.lease_id, [0], [1]), c.CheckedSlots(wrong.lease_id, [0], [1])]
    receipts += [c.Slots(wrong.lease_id, [1]), c.Slots(released.lease_id, [0]), c.Slots(pair.lease_id, [1])]
    assert driver.do(c.AckSingles(QUEUE, 2, receipts, None, [""] * 5)).results == [bytes([GONE])] * 5
    results = driver.do(c.AckSingles(QUEUE, 1, receipts, None, [""] * 5)).results
    assert (list(b"".join(results)), driver.info().leased) == ([DONE, GONE, GONE, GONE, DONE], 2)


def test_a_retry_refuses_the_shared_command_and_finds_its_own_reply(driver: Driver) -> None:
    driver.enqueue(b"1", b"2", b"3")
    leases = driver.do(lease_singles(["a", "b"])).replies
    assert isinstance(driver.do(lease_singles(["c", "b"])), Refused)
    assert driver.bodies(driver.do(lease_one("b"))) == [b"2"]
    driver.do(ack_singles(leases[:1], ["a"]))
    assert isinstance(driver.do(ack_singles(leases, ["a", "b"])), Refused)
    assert (driver.info().ready, driver.info().leased) == (1, 1)


def test_requests_that_the_byte_limit_has_left_out_are_told_that_messages_remain(driver: Driver) -> None:
    driver.enqueue(b"1" * 100, b"2" * 100)
    reply = driver.do(lease_singles(["a", "b"], max_bytes=150))
    assert (len(reply.replies), reply.has_more) == (1, True)
    assert not driver.do(lease_one("b")).repeated


def test_a_queue_that_has_become_partitioned_refuses_both_commands() -> None:
    driver = Driver()
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(), partitions=2))
    driver.enqueue(b"1", b"2")
    lease = driver.lease(1)
    ack = c.AckSingles(QUEUE, lease.queue_number, [c.Slots(lease.lease_id, [0])], None, ["a"], KEEP_MS)
    assert [driver.do(command).reason for command in (lease_singles(["a"]), ack)] == ["partitioned"] * 2


class AckObserver(Feature):
    def __init__(self) -> None:
        self.acks = []

    def on_worker_ack(self, meta, queue, ranges, worker, since_ms) -> None:
        self.acks.append((meta.wall_ms, queue.key, repr(ranges), worker, since_ms))


def test_shared_acks_of_a_queue_without_features_equal_separate_acks() -> None:
    """A nack or a release would give the queue a history, and its acks would leave the fast path."""
    together, alone = drivers = Driver(), Driver()
    for driver in drivers:
        driver.machine._state.hooks.observers = (AckObserver(),)
        driver.enqueue(b"1", b"22", b"333", b"4", b"55")
        driver.enqueue(b"6", b"77", b"8", b"9", b"10", b"11")
        driver.do(lease_singles(IDS[:8]))
        driver.do(c.LeaseBy(QUEUE, 2, worker="pair"))
        driver.lease(1)
    receipts = [c.Slots(lease_id, [0]) for lease_id in (3, 1, 99, 2, 5, 6, 7, 7, 9, 10)]
    receipts += [c.Slots(4, [1]), c.CheckedSlots(8, [0], [1])]
    for number, ids in (2, IDS[20:32]), (1, IDS[:12]):
        acks = [c.Ack(QUEUE, number, [each], key(name)) for each, name in zip(receipts, ids, strict=True)]
        results = together.do(c.AckSingles(QUEUE, number, receipts, None, ids, KEEP_MS)).results
        assert results == [reply.results[0] for reply in alone.together(*acks)]
        assert together.txn.values == alone.txn.values
    assert together.info().acked == 8
    first, second = (driver.machine._state.hooks.observers[0].acks for driver in drivers)
    assert first == second
    first, second = (driver.machine.view().active_leases(QUEUE, 20, 0) for driver in drivers)
    assert first == second


@pytest.mark.parametrize("count", [0, 2, 3])
def test_the_shared_reply_describes_all_messages_as_one_lease_would(count: int) -> None:
    together, alone = Driver(), Driver()
    for driver in together, alone:
        driver.enqueue(*[b"1"] * (count + 1))
        driver.lease(1)
    shared, single = together.do(lease_singles(["a", "b"])), alone.lease(2)
    last_id = shared.replies[-1].lease_id if count else 0
    assert shared == SinglesLeased(1, last_id, single.ranges, single.deadline_ms, replies=shared.replies)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "command",
    [
        lease_singles(["a"], request=key("a")),
        lease_singles(["a"], settle=True),
        lease_singles(["a"], groups=[]),
        lease_singles(["a"], replay_only=True),
        c.LeaseSingles(QUEUE, 2, request_ids=["a"], workers=["a"]),
        c.LeaseSingles(QUEUE, 1, request_ids=["a"]),
        c.AckSingles(QUEUE, 1, [c.Slots(1, [0])], None, []),
        c.AckSingles(QUEUE, 1, [c.Slots(1, [0])], key("a"), ["a"]),
        c.EnqueueSingles(QUEUE, c.EnqueuePart(0, None, blob(b"1")), ["a", "b"], KEEP_MS),
    ],
)
def test_a_malformed_shared_command_is_refused(driver: Driver, command: c.Command) -> None:
    assert driver.do(command) == driver.do(c.Lease(QUEUE, 1)), "the queue is unknown"
    driver.enqueue(b"1", b"2")
    driver.lease(1)
    assert (driver.do(command).reason, driver.info().ready, driver.info().leased) == ("invalid", 1, 1)
