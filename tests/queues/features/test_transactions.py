from typing import Any

import pytest

from raftq.queues import keys
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    Nack,
    Operation,
    QueueSettings,
    Reject,
    Release,
    RequestKey,
    Slots,
    Transact,
    decode,
    encode,
)
from raftq.queues.replies import DONE, GONE, Enqueued, Leased, OperationFailure, QueueReady, Transacted
from tests.queues.conftest import QUEUE, Driver, blob

NEXT = "default/next"


def transact(driver: Driver, *operations: Operation, **options: Any) -> Any:
    return driver.do(Transact("default", list(operations), **options))


def put(queue: str, *bodies: bytes, **options: Any) -> Enqueue:
    return Enqueue(queue, [EnqueuePart(0, None, blob(*bodies))], **options)


def of(leased: Leased, *slots: int, kind: Any = Ack, queue: str = QUEUE) -> Any:
    return kind(queue, leased.queue_number, [Slots(leased.lease_id, list(slots))])


@pytest.fixture
def leased(driver: Driver) -> Leased:
    driver.enqueue(b"a", b"b", b"c", b"d")
    return driver.lease()


def test_the_operations_of_a_transaction_are_applied_in_order(driver: Driver, leased: Leased) -> None:
    reply = transact(
        driver,
        of(leased, 0),
        put(NEXT, b"x", b"y"),
        of(leased, 1, kind=Release),
        of(leased, 2, kind=Nack),
        of(leased, 3, kind=Reject),
        put(QUEUE, b"z"),
    )
    number = driver.info(NEXT).number
    assert reply == Transacted([Enqueued(number, [(0, 1, 2)]), Enqueued(leased.queue_number, [(0, 5, 1)])])
    assert driver.effects == [QueueReady(QUEUE, 3), QueueReady(NEXT, 2), QueueReady(f"{QUEUE}.dead", 1)]
    info = driver.info()
    assert (info.acked, info.released, info.nacked, info.dead_lettered, info.leased) == (1, 1, 1, 1, 0)


def test_one_receipt_that_holds_nothing_refuses_all(driver: Driver, leased: Leased) -> None:
    driver.settle(leased, 1)
    before = dict(driver.txn.values)
    reply = transact(driver, put(NEXT, b"x"), of(leased, 0, 1, 9), of(leased, 2))
    assert reply == Transacted([], [OperationFailure(1, "gone", "", [bytes((DONE, GONE, GONE))])])
    assert driver.effects == []
    assert {key for key in driver.txn.values if driver.txn.values[key] != before.get(key)} <= {keys.CLUSTER}
    assert driver.info(NEXT) is None


def test_a_message_that_was_acked_is_not_acked_again(driver: Driver, leased: Leased) -> None:
    """Otherwise the result of its work would be enqueued twice."""
    transact(driver, of(leased, 0), put(NEXT, b"x"))
    assert transact(driver, of(leased, 0), put(NEXT, b"x")).failures[0].reason == "gone"
    assert driver.info(NEXT).ready == 1


def test_a_transaction_names_each_receipt_once(driver: Driver, leased: Leased) -> None:
    reply = transact(driver, of(leased, 0, 1), of(leased, 1, kind=Nack))
    assert reply.failures == [OperationFailure(1, "gone", "", [bytes((GONE,))])]
    assert transact(driver, of(leased, 0, 0)).failures[0].results == [bytes((DONE, GONE))]


def test_every_obstacle_is_named(driver: Driver, leased: Leased) -> None:
    driver.settle(leased, 0)
    reply = transact(
        driver,
        of(leased, 0),
        put(NEXT, b"x", auto_create=False),
        of(leased, 1),
        of(leased, 0, queue="default/none"),
        Enqueue(QUEUE, [EnqueuePart(0, None, b"")]),
    )
    assert [(one.operation, one.reason) for one in reply.failures] == [
        (0, "gone"),
        (1, "unknown_queue"),
        (3, "unknown_queue"),
        (4, "invalid"),
    ]


def test_receipts_of_another_queue_hold_nothing(driver: Driver, leased: Leased) -> None:
    driver.do(put(NEXT, b"x"))
    assert transact(driver, of(leased, 0, queue=NEXT)).failures == [OperationFailure(0, "gone", "", [bytes((GONE,))])]


def test_an_expired_lease_cannot_be_extended(driver: Driver, leased: Leased) -> None:
    driver.lease_ms += 30_000
    driver.do(Expire())
    assert transact(driver, of(leased, 0)).failures[0].reason == "gone"


def test_all_enqueues_of_a_transaction_must_fit_together(driver: Driver, leased: Leased) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_messages=5)))
    assert transact(driver, put(QUEUE, b"x")).failures == []
    reply = transact(driver, put(NEXT, b"x"), put(QUEUE, b"y"), of(leased, 0))
    assert [(one.operation, one.reason) for one in reply.failures] == [(1, "full")]
    assert driver.settle(leased, 0) == [DONE]
    reply = transact(driver, put(QUEUE, b"y"), put(QUEUE, b"z"))
    assert [(one.operation, one.reason) for one in reply.failures] == [(0, "full"), (1, "full")]
    assert transact(driver, put(QUEUE, b"y")).failures == []


def test_a_dead_letter_does_not_make_a_checked_enqueue_fail(driver: Driver, leased: Leased) -> None:
    driver.do(DefineQueue(NEXT, QueueSettings(max_messages=1)))
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=NEXT)))
    assert transact(driver, of(leased, 0, kind=Reject), put(NEXT, b"x")).failures == []
    assert driver.info(NEXT).ready == 2


def test_dead_letters_are_announced_in_their_queue(driver: Driver, leased: Leased) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue="default/dead", max_failures=1)))
    transact(driver, of(leased, 0, kind=Nack), of(leased, 1, kind=Reject))
    assert driver.effects == [QueueReady("default/dead", 2)]


def test_dead_letters_are_bounded_together(driver: Driver, monkeypatch: pytest.MonkeyPatch, leased: Leased) -> None:
    monkeypatch.setattr("raftq.queues.retries.MOVED_BYTES_MAX", 8)
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue="default/dead")))
    reply = transact(driver, of(leased, 0, kind=Reject), of(leased, 1, kind=Reject))
    assert [(one.operation, one.reason) for one in reply.failures] == [(1, "too_large")]
    assert driver.info("default/dead") is None


def test_the_number_of_queues_is_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.queue_store.QUEUES_MAX", 2)
    reply = transact(driver, put("default/1", b"x"), put("default/2", b"x"), put("default/3", b"x"))
    assert [(one.operation, one.reason) for one in reply.failures] == [(2, "too_many_queues")]
    assert transact(driver, put("default/1", b"x"), put("default/2", b"x"), put("default/1", b"x")).failures == []


def test_a_transaction_creates_its_queues_before_dead_letter_queues(
    driver: Driver, leased: Leased, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.queues.queue_store.QUEUES_MAX", 2)
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue="default/dead")))
    assert transact(driver, of(leased, 0, kind=Reject), put(NEXT, b"x")).failures == []
    assert (driver.info("default/dead").ready, driver.info(NEXT).ready) == (1, 1)


def test_a_transaction_is_of_one_namespace(driver: Driver) -> None:
    reply = driver.do(Transact("default", [put(NEXT, b"x"), put("other/next", b"x")]))
    assert reply.reason == "invalid"
    assert driver.info(NEXT) is None


def test_a_retried_transaction_repeats_its_first_reply(driver: Driver, leased: Leased) -> None:
    request = RequestKey("r", 1_000)
    first = transact(driver, of(leased, 0), put(NEXT, b"x"), request=request)
    again = transact(driver, of(leased, 0), put(NEXT, b"x"), request=request)
    assert (again.enqueued, again.repeated) == (first.enqueued, True)
    assert driver.info(NEXT).ready == 1
    driver.wall_ms += 1_000
    assert driver.do(Expire()).records_removed == 1
    assert transact(driver, of(leased, 0), put(NEXT, b"x"), request=request).failures


def test_a_refusal_is_not_kept_for_retries(driver: Driver, leased: Leased) -> None:
    request = RequestKey("r", 1_000)
    assert transact(driver, put(NEXT, b"x", auto_create=False), request=request).failures
    assert not transact(driver, put(NEXT, b"x"), request=request).failures


def test_a_request_id_belongs_to_its_namespace(driver: Driver) -> None:
    for namespace in ("default", "other"):
        operation = put(f"{namespace}/q", b"x")
        reply = driver.do(Transact(namespace, [operation], RequestKey("r", 1_000)))
        assert not reply.repeated


def test_a_transaction_after_a_restart(driver: Driver, leased: Leased) -> None:
    driver.restart()
    assert transact(driver, of(leased, *range(4))) == Transacted([])
    assert driver.info().acked == 4


def test_a_transaction_with_an_enqueue_adds_messages() -> None:
    acks = Transact("default", [Ack(QUEUE, 1, [Slots(1, [0])])], RequestKey("r", 1))
    both = Transact("default", [*acks.operations, put(QUEUE, b"x")])
    assert [decode(encode(acks)), decode(encode(both))] == [acks, both]
    assert [acks.needs_disk_space(), both.needs_disk_space()] == [False, True]
    assert not Lease(QUEUE, 1).needs_disk_space()
