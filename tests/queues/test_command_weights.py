"""The estimated weight of a command is near the work of applying it, which counts the function calls that it takes.

Calls do not depend on the speed of the machine. They differ from time by less than a factor of two.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from msgspec.structs import astuple

from raftq.queues import message_format
from raftq.queues.commands import (
    Ack,
    AckSingles,
    Command,
    DefineQueue,
    DefineQueueWithOptions,
    DefineTopic,
    Enqueue,
    EnqueueCopies,
    EnqueuePart,
    EnqueueRepair,
    EnqueueSingles,
    EnqueueStartedRepair,
    Extend,
    ExtendAndReport,
    Lease,
    LeaseSingles,
    Nack,
    Origin,
    Original,
    Publish,
    QueueSettings,
    Reject,
    Release,
    Slots,
    Subscribe,
    Transact,
)
from raftq.queues.features.replace_keys import FirstEnqueue
from tests.queues.command_weights_helpers import GROUPED, PLAIN, enqueue, part, work
from tests.queues.conftest import QUEUE, Driver

pytestmark = pytest.mark.sweep

MANY = 50
TOPIC = "default/news"
FAIR = DefineQueueWithOptions(QUEUE, QueueSettings(), options={"fair": 1})
PARTITIONED = DefineQueue(QUEUE, QueueSettings(), partitions=8)
DYING = QueueSettings(dead_letter_queue="default/dead", max_failures=1)
KEEPING = DefineQueueWithOptions(QUEUE, DYING, options={"result_ms": 60_000})


def slots(driver: Driver, kind: type[Any], leases: int) -> Command:
    """Settle MANY messages that were leased in as many steps."""
    driver.do(enqueue(MANY))
    granted = [driver.lease(MANY // leases) for _ in range(leases)]
    named = [Slots(one.lease_id, list(range(MANY // leases))) for one in granted]
    command: Command = kind(QUEUE, granted[0].queue_number, named)
    return command


def publish(driver: Driver) -> Publish:
    """Publish to the test's queue and 3 others with the same settings."""
    info = driver.info()
    driver.do(DefineTopic(TOPIC, partitions=info.partitions))
    for queue in (QUEUE, *(f"{QUEUE}-{number}" for number in range(3))):
        driver.do(DefineQueue(queue, info.settings, partitions=info.partitions))
        driver.do(Subscribe(TOPIC, queue))
    return Publish(TOPIC, [part(MANY)])


def lease_singles(driver: Any) -> LeaseSingles:
    driver.do(enqueue(MANY))
    ids = list(map(str, range(MANY)))
    return LeaseSingles(QUEUE, MANY, request_ids=ids, keep_ms=1_000, workers=ids)


def ack_singles(driver: Any) -> AckSingles:
    leased = driver.do(lease_singles(driver))
    receipts = [Slots(lease.lease_id, [0]) for lease in leased.replies]
    return AckSingles(QUEUE, leased.queue_number, receipts, None, list(map(str, range(len(receipts)))), 1_000)


def copies(**options: Any) -> EnqueueCopies:
    origins = [Origin(bytes([1 + at]) * 24, FirstEnqueue(0, at)) for at in range(MANY)]
    return EnqueueCopies(QUEUE, [part(MANY, **options)], origins=origins)


def restored_copies() -> EnqueueRepair:
    command = copies(ids=True, keys=True)
    origins = [Origin(origin.identity, FirstEnqueue("old", 10**13)) for origin in command.origins]
    originals = [Original(10**13, (1, 0, at)) for at in range(MANY)]
    return EnqueueRepair(QUEUE, command.parts, origins=origins, source=QUEUE, is_restore=True, originals=originals)


def started_copies() -> EnqueueStartedRepair:
    return EnqueueStartedRepair(*astuple(restored_copies()), list(range(MANY)))


def cases() -> Iterator[Any]:
    def case(name: str, define: Command, make: Callable[[Driver], Command]) -> Any:
        return pytest.param(define, make, id=name)

    for kind, define in (("plain", PLAIN), ("grouped", GROUPED), ("fair", FAIR), ("partitioned", PARTITIONED)):
        yield case(f"{kind} enqueue of 1", define, lambda _: enqueue(1))
        yield case(f"{kind} enqueue", define, lambda _: enqueue(MANY))
        yield case(f"{kind} enqueue with dedup ids", define, lambda _: enqueue(MANY, ids=True))
        yield case(f"{kind} enqueue with replace keys", define, lambda _: enqueue(MANY, keys=True))
        yield case(f"{kind} enqueue with all", define, lambda _: enqueue(MANY, ids=True, keys=True, delay_ms=9))
        yield case(f"{kind} copies", define, lambda _: copies())
        yield case(f"{kind} copies with ids and keys", define, lambda _: copies(ids=True, keys=True))
        yield case(f"{kind} restored copies", define, lambda _: restored_copies())
        yield case(f"{kind} copies of started jobs", define, lambda _: started_copies())
        many = [part(1, delay_ms=at) for at in range(1, MANY)]
        yield case(f"{kind} enqueue with a delay each", define, lambda _, many=many: Enqueue(QUEUE, many))
        yield case(f"{kind} transaction", define, lambda _: Transact("default", [enqueue(MANY), enqueue(MANY)]))
        yield case(f"publish to {kind}", define, publish)
        if define is not PARTITIONED:
            singles = EnqueueSingles(QUEUE, part(MANY), list(map(str, range(MANY))), 1_000)
            yield case(f"{kind} coalesced enqueues", define, lambda _, singles=singles: singles)
            yield case(f"{kind} lease", define, lambda driver: driver.do(enqueue(MANY)) and Lease(QUEUE, 1000))
            yield case(f"{kind} coalesced leases", define, lease_singles)
            yield case(f"{kind} coalesced acks", define, ack_singles)
            for settle in (Ack, Nack, Release, Reject, Extend):
                for leases in (1, MANY):
                    name = f"{kind} {settle.__name__} of {leases}"
                    yield case(name, define, lambda driver, of=(settle, leases): slots(driver, *of))
    report = partial(ExtendAndReport, progress=b"1")
    for define, queue in ((DefineQueue(QUEUE, DYING), "plain queue"), (KEEPING, "queue that keeps ends")):
        for name, settle in {"ack": Ack, "last nack": Nack, "reject": Reject, "report": report}.items():
            yield case(f"{name} in a {queue}", define, lambda driver, settle=settle: slots(driver, settle, 1))


@pytest.mark.parametrize(("define", "make"), [*cases()])
def test_the_weight_of_a_command_is_near_its_work(driver: Driver, define: Command, make: Any) -> None:
    driver.do(define)
    command = make(driver)
    weight = driver.machine.weight_of(command)
    unit = work(new := Driver(), PLAIN) and work(new, enqueue(1))
    units = work(driver, command) / unit
    # The estimate is too high for messages that share a record, which only applying the command would show.
    assert units / 2 <= weight <= 4 * units + MANY


def test_a_publish_weighs_its_bodies_if_a_filter_reads_them(driver: Driver) -> None:
    """Otherwise one entry could hold many publishes that each take tens of milliseconds."""
    large = Publish(
        TOPIC,
        [EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"[" + b"1," * 250_000 + b"1]")]))],
    )
    for command in (PLAIN, DefineTopic(TOPIC), Subscribe(TOPIC, QUEUE, b'{"a":["b"]}')):
        driver.do(command)
    assert driver.machine.weight_of(large) < 10
    driver.do(Subscribe(TOPIC, QUEUE, b'{"$body":{"a":["b"]}}'))
    assert driver.machine.weight_of(large) > 900
