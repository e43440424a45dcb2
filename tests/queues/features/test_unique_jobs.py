"""Dedup ids that a message holds until it is done, or until it is leased."""

from typing import Any

import msgspec
import pytest

from raftq.queues import records, versions
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    CancelMessage,
    DefineQueue,
    DeleteMessage,
    DeleteQueue,
    EditMessage,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    Nack,
    PurgeQueue,
    PurgeQueueAndIds,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    ReleaseLater,
    Slots,
    Transact,
)
from raftq.queues.features.unique_jobs import EARLIER_HOLDERS_MAX, HELD_ID, PREFIXES, HoldsId
from raftq.queues.message_format import pack_message
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.features.helpers import pass_ms

DEAD = "default/dead"
#: (priority, number, duplicate) of the first message, and of its repetition.
FIRST, AGAIN = (0, 1, False), (0, 1, True)

each_end = pytest.mark.parametrize("until", ["done", "leased"])


@pytest.fixture(params=[0, 300_000])
def driver(driver: Driver, request: pytest.FixtureRequest) -> Driver:
    """With and without a dedup window."""
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD, dedup_window_ms=request.param)))
    return driver


def command(until: Any, *ids: str | None, queue: str = QUEUE, **fields: Any) -> EnqueueWithOptions:
    held = [one and PREFIXES[until] + one for one in ids]
    part = EnqueuePart(0, fields.pop("delay_ms", None), blob(*[b"1"] * len(ids)), None, held)
    return EnqueueWithOptions(queue, [part], options=[AppliedOption(msgspec.Raw(records.encode(HoldsId())))], **fields)


def enqueue(driver: Driver, until: str, *ids: str | None, **fields: Any) -> list[tuple[int, int, bool]]:
    reply = driver.do(command(until, *ids, **fields))
    return [message[1:] for message in reply.messages()]


@each_end
def test_an_id_is_held_while_its_message_waits(driver: Driver, until: str) -> None:
    assert enqueue(driver, until, "a", "b", "a", None) == [FIRST, (0, 2, False), AGAIN, (0, 3, False)]
    pass_ms(driver, 10 * 24 * 3_600_000)
    assert enqueue(driver, until, "a", "c") == [AGAIN, (0, 4, False)]
    assert driver.info().duplicates == 2


@each_end
def test_an_id_is_held_while_its_message_is_delayed(driver: Driver, until: str) -> None:
    assert enqueue(driver, until, "a", delay_ms=5_000) == [FIRST]
    assert enqueue(driver, until, "a") == [AGAIN]


def test_until_done_it_is_held_while_the_message_is_leased(driver: Driver) -> None:
    enqueue(driver, "done", "a")
    leased = driver.lease()
    assert enqueue(driver, "done", "a") == [AGAIN]
    driver.settle(leased, 0, kind=Nack)
    assert enqueue(driver, "done", "a") == [AGAIN]
    driver.settle(driver.lease(), 0)
    assert enqueue(driver, "done", "a") == [(0, 2, False)]


def test_until_leased_one_runs_and_one_waits(driver: Driver) -> None:
    enqueue(driver, "leased", "a")
    driver.lease()
    assert enqueue(driver, "leased", "a") == [(0, 2, False)]
    assert enqueue(driver, "leased", "a") == [(0, 2, True)]


def test_a_message_that_returns_holds_its_id_again_unless_another_has_it(driver: Driver) -> None:
    enqueue(driver, "leased", "a")
    driver.settle(driver.lease(), 0, kind=Nack, delay_ms=1_000)
    assert enqueue(driver, "leased", "a") == [AGAIN]
    pass_ms(driver, 1_000)
    leased = driver.lease()
    enqueue(driver, "leased", "a")
    driver.settle(leased, 0, kind=Nack)
    assert driver.info().ready == 2
    assert enqueue(driver, "leased", "a") == [(0, 2, True)]


@pytest.mark.sweep
@each_end
@pytest.mark.parametrize("way", ["ack", "reject", "delete", "cancel", "purge", "purge with ids", "delete queue"])
def test_the_id_is_free_when_the_message_is_gone(driver: Driver, until: str, way: str) -> None:
    number = driver.do(command(until, "a")).queue_number
    commands = {
        "delete": DeleteMessage(QUEUE, number, 0, 1),
        "cancel": CancelMessage(QUEUE, number, 0, 1),
        "purge": PurgeQueue(QUEUE),
        "purge with ids": PurgeQueueAndIds(QUEUE),
        "delete queue": DeleteQueue(QUEUE),
    }
    if way in commands:
        driver.do(commands[way])
    else:
        driver.settle(driver.lease(), 0, kind=Ack if way == "ack" else Reject)
    [(_, _, duplicate)] = enqueue(driver, until, "a")
    assert not duplicate


@pytest.mark.parametrize("end", [Ack, Release])
def test_a_cancellation_frees_the_id_at_once_and_the_next_job_keeps_it(driver: Driver, end: Any) -> None:
    number = driver.do(command("done", "a")).queue_number
    leased = driver.lease()
    assert enqueue(driver, "done", "a") == [AGAIN]

    driver.do(CancelMessage(QUEUE, number, 0, 1))
    assert enqueue(driver, "done", "a", "a") == [(0, 2, False), (0, 2, True)]
    driver.settle(leased, 0, kind=end)
    assert enqueue(driver, "done", "a") == [(0, 2, True)]


@pytest.mark.machine_version(versions.CANCELLED_UNIQUE_JOBS - 1)
def test_in_an_older_version_a_cancelled_message_holds_its_id_until_its_work_ends(driver: Driver) -> None:
    number = driver.do(command("done", "a")).queue_number
    leased = driver.lease()
    driver.do(CancelMessage(QUEUE, number, 0, 1))
    assert enqueue(driver, "done", "a") == [AGAIN]
    driver.settle(leased, 0, kind=Release)
    assert enqueue(driver, "done", "a") == [(0, 2, False)]


def test_dead_letters_and_redriven_messages_have_no_id(driver: Driver) -> None:
    enqueue(driver, "done", "a")
    driver.settle(driver.lease(), 0, kind=Reject)
    assert enqueue(driver, "done", "a", queue=DEAD) == [(0, 2, False)]
    driver.do(Redrive(DEAD, QUEUE))
    pass_ms(driver, 1)
    assert enqueue(driver, "done", "a") == [(0, 4, False)]


def test_ids_with_another_end_or_a_window_are_others(driver: Driver) -> None:
    plain = EnqueuePart(0, None, blob(b"1"), None, ["a"])
    assert [duplicate for _, _, duplicate in enqueue(driver, "done", "a") + enqueue(driver, "leased", "a")] == [
        False
    ] * 2
    assert not driver.do(EnqueueWithOptions(QUEUE, [plain])).messages()[0][3]


def test_duplicates_need_no_room(driver: Driver) -> None:
    enqueue(driver, "done", "a")
    driver.do(DefineQueue(QUEUE, QueueSettings(max_messages=1, dedup_window_ms=0), True, ["max_messages"]))
    assert enqueue(driver, "done", "a") == [AGAIN]
    assert driver.do(command("done", "b")).reason == "full"


def test_a_transaction_can_enqueue_what_it_acks(driver: Driver) -> None:
    enqueue(driver, "done", "a")
    leased = driver.lease()
    ack = Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    reply = driver.do(Transact("default", [ack, command("done", "a")]))
    assert reply.enqueued[0].messages() == [(leased.queue_number, 0, 2, False)]


def test_an_id_stays_within_a_partition(driver: Driver) -> None:
    name = "default/parted"
    driver.do(DefineQueue(name, QueueSettings(dedup_window_ms=0), partitions=4))
    ids = [f"id{at}" for at in range(20)]
    first = driver.do(command("done", *ids, queue=name)).messages()
    again = driver.do(command("done", *ids, queue=name)).messages()
    assert again == [(*message[:3], True) for message in first]


@pytest.mark.sweep
@each_end
def test_an_edited_job_keeps_its_id(driver: Driver, until: str) -> None:
    enqueue(driver, until, "a")
    position = 0, 1
    for priority in (3, 0, 5):
        edited = driver.do(EditMessage(QUEUE, driver.info().number, *position, QUEUE, pack_message(b"2"), priority))
        position = edited.priority, edited.number
        assert enqueue(driver, until, "a") == [(*position, True)]
        pass_ms(driver, 3_600_000)
    assert (enqueue(driver, until, "a"), len(driver.keys(HELD_ID))) == ([(*position, True)], 3)
    driver.settle(driver.lease(), 0)
    assert enqueue(driver, until, "a") == [(0, 5, False)]
    driver.settle(driver.lease(), 0)
    pass_ms(driver, 4 * 3_600_000)
    assert not driver.keys(HELD_ID)


def test_the_record_of_an_id_is_removed_some_time_after_its_message(driver: Driver) -> None:
    enqueue(driver, "done", "a", "b")
    driver.settle(driver.lease(1), 0)
    pass_ms(driver, 60_000)
    assert len(driver.keys(HELD_ID)) == 1
    driver.settle(driver.lease(), 0)
    pass_ms(driver, 60_000)
    assert not driver.keys(HELD_ID)
    assert driver.next_work()[1] is None


@pytest.mark.machine_version(versions.DEDUP_ID_OWNERS - 1)
def test_older_machine_versions_keep_such_an_id_for_the_window() -> None:
    """Nodes with older code do the same."""
    driver = Driver()
    message = Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"1"), None, [PREFIXES["done"] + "a"])])
    driver.do(message)
    driver.settle(driver.lease(), 0)
    assert driver.do(message).messages() == [(1, *AGAIN)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("version", "copies"), [(versions.EARLIER_ID_HOLDERS, 2), (versions.EARLIER_ID_HOLDERS - 1, 11)]
)
@pytest.mark.machine_version(1)
def test_a_job_that_keeps_failing_does_not_multiply(driver: Driver, version: int, copies: int) -> None:
    driver.do(SetVersion(version))
    enqueue(driver, "leased", "a")
    for _ in range(10):
        leased = driver.lease(1)
        enqueue(driver, "leased", "a")
        driver.settle(leased, 0, kind=ReleaseLater, delay_ms=1_000)
        pass_ms(driver, 1_000 * (not driver.info().ready))
    assert driver.info().ready + driver.info().delayed == copies


def test_an_earlier_holder_blocks_duplicates_only_while_it_waits(driver: Driver) -> None:
    enqueue(driver, "leased", "a")
    first = driver.lease()
    enqueue(driver, "leased", "a")
    driver.settle(driver.lease(), 0)
    driver.settle(first, 0, kind=Nack)
    pass_ms(driver, 3_600_000)
    assert enqueue(driver, "leased", "a", "ab") == [AGAIN, (0, 3, False)]
    leased = driver.lease(2)
    assert enqueue(driver, "leased", "a") == [(0, 4, False)]
    driver.settle(leased, 0, 1)
    driver.settle(driver.lease(), 0)
    pass_ms(driver, 2 * 3_600_000)
    assert not driver.keys(HELD_ID)


@pytest.mark.sweep
@pytest.mark.parametrize(("running", "keys"), [(1, 2), (EARLIER_HOLDERS_MAX + 2, EARLIER_HOLDERS_MAX + 1)])
def test_the_records_of_earlier_holders_are_reused_and_limited(driver: Driver, running: int, keys: int) -> None:
    leases = []
    for _ in range(EARLIER_HOLDERS_MAX + 4):
        assert not enqueue(driver, "leased", "a")[0][2]
        leases.append(driver.lease())
        if len(leases) > running:
            driver.settle(leases.pop(0), 0)
    assert len(driver.keys(HELD_ID)) == keys
