from typing import Any

import msgspec

from raftq.queues import message_format, records
from raftq.queues.commands import (
    Ack,
    AckWithResults,
    AppliedOption,
    CloseBatch,
    CreateBatch,
    EnqueuePart,
    EnqueueWithOptions,
    FollowUp,
    InBatch,
    Lease,
    MessageOption,
    Slots,
)
from tests.queues.conftest import QUEUE, Driver, blob

NAME = "default/import"
NEXT = "default/next"
HOUR_MS = 3_600_000


def raw(option: MessageOption) -> msgspec.Raw:
    return msgspec.Raw(records.encode(option))


def later(body: bytes = b"7", *options: MessageOption, queue: str = NEXT, takes_result: bool = False) -> FollowUp:
    return FollowUp(queue, EnqueuePart(0, None, blob(body)), [raw(option) for option in options], takes_result)


def create(driver: Driver, *then: FollowUp, name: str = NAME, **options: Any) -> Any:
    return driver.do(CreateBatch(name, list(then), **{"open_ms": HOUR_MS, "keep_ms": HOUR_MS, **options}))


def enqueue(
    driver: Driver, *bodies: bytes, option: MessageOption | None = None, priority: int = 0, **options: Any
) -> Any:
    chosen = [AppliedOption(raw(option or InBatch(NAME)))]
    return driver.do(EnqueueWithOptions(QUEUE, [EnqueuePart(priority, None, blob(*bodies))], options=chosen, **options))


def close(driver: Driver) -> Any:
    return driver.do(CloseBatch(NAME))


def ack(driver: Driver, count: int = 1_000, results: list[bytes] | None = None, queue: str = QUEUE) -> None:
    leased = driver.do(Lease(queue, count))
    slots = list(range(sum(one.count for one in leased.ranges)))
    named = [Slots(leased.lease_id, slots)]
    driver.do(
        Ack(queue, leased.queue_number, named)
        if results is None
        else AckWithResults(queue, leased.queue_number, named, results=[results])
    )


def sent(driver: Driver, queue: str = NEXT) -> list[tuple[bytes, dict[str, Any]]]:
    """Return the body and the attributes of each waiting message."""
    if driver.info(queue) is None:
        return []
    found = [message_format.unpack_message(one.data) for one in driver.machine.view().peek(queue, "ready", 100)[0]]
    return [(one.body, msgspec.json.decode(one.attributes or b"{}")) for one in found]


def counts(acked: int = 0, cancelled: int = 0, lost: int = 0) -> dict[str, int]:
    return {"batch_acked": acked, "batch_cancelled": cancelled, "batch_lost": lost}


def state(driver: Driver, name: str = NAME) -> Any:
    return driver.machine.view().batch(name)
