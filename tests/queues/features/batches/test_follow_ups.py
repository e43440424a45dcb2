"""Which messages of `then` the outcome of a step or a batch sends."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from raftq.queues import versions
from raftq.queues.commands import (
    CancelMessage,
    DefineQueue,
    DefineQueueWithOptions,
    DeleteMessage,
    Expire,
    InBatch,
    Lease,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Slots,
)
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.batches import BATCH
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.replication.commands import SetVersion
from raftq.requests import FAILURE_ATTRIBUTE
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import (
    HOUR_MS,
    NAME,
    NEXT,
    ack,
    close,
    counts,
    create,
    enqueue,
    later,
    sent,
    state,
)
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, DEAD, FAILED, SUCCEEDED, chain

#: The bodies 1 and 2 are sent after a success, 3 after a failure, and 4 after both.
ALL_KINDS = [later(b"1"), later(b"2", SUCCEEDED), later(b"3", FAILED), later(b"4", ALWAYS)]


def bodies(driver: Driver) -> list[int]:
    return [int(body) for body, _ in sent(driver)]


def reject(driver: Driver) -> None:
    leased = driver.do(Lease(QUEUE, 1))
    driver.do(Reject(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])]))


def keep_dead_letters(driver: Driver) -> None:
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(dead_letter_queue=DEAD), options={"result_ms": HOUR_MS}))


def redrive(driver: Driver) -> None:
    driver.do(Redrive(DEAD, QUEUE))
    driver.do(Expire())


def give_up(driver: Driver) -> None:
    reject(driver)
    ack(driver, queue=f"{QUEUE}.dead")


def expire(driver: Driver, _place: Any) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(retention_ms=1_000)))
    driver.wall_ms += 2_000


FAILURES: dict[str, Callable[[Driver, Any], Any]] = {
    "cancelled": lambda driver, place: driver.do(CancelMessage(QUEUE, *place)),
    "deleted": lambda driver, place: driver.do(DeleteMessage(QUEUE, *place)),
    "rejected": lambda driver, _: reject(driver),
    "past retention": expire,
}


def test_an_ack_sends_no_failure_message(driver: Driver) -> None:
    chain(driver, *ALL_KINDS)
    ack(driver)
    assert bodies(driver) == [1, 2, 4]


@pytest.mark.parametrize("failure", FAILURES)
def test_a_step_that_fails_sends_only_failure_messages(driver: Driver, failure: str) -> None:
    FAILURES[failure](driver, chain(driver, *ALL_KINDS))
    driver.do(Expire())
    told = counts(cancelled=1) if failure == "cancelled" else counts(lost=1)
    messages = sent(driver)
    for _, attributes in messages:
        assert attributes.pop(FAILURE_ATTRIBUTE, None) is not None
    assert messages == [(b"3", told), (b"4", told)]
    assert not driver.keys(BATCH)


def test_a_stopped_chain_sends_the_failure_messages_of_its_later_steps(driver: Driver) -> None:
    last = later(b"2", InBatch(None, [later(b"3"), later(b"4", FAILED, InBatch(None, [later(b"5")]))]))
    chain(driver, later(b"1", InBatch(None, [last, later(b"6", ALWAYS)])))
    reject(driver)
    assert bodies(driver) == [4, 6]
    ack(driver, queue=NEXT)
    assert bodies(driver) == [5]


def test_a_success_drops_all_that_follows_a_failure_message(driver: Driver) -> None:
    chain(driver, later(b"9", FAILED, InBatch(None, ALL_KINDS)))
    ack(driver)
    assert bodies(driver) == []
    assert not driver.keys(BATCH)


def test_dropped_steps_count_as_lost_in_their_batch(driver: Driver) -> None:
    create(driver, later(b"9"))
    chain(driver, later(b"1", InBatch(NAME, [later(b"2", InBatch(NAME))])))
    close(driver)
    give_up(driver)
    assert sent(driver) == [(b"9", {"batch": "import", **counts(lost=2)})]


def test_a_dead_letter_without_failure_messages_waits_for_a_redrive(driver: Driver) -> None:
    keep_dead_letters(driver)
    place = chain(driver, later(b"1"), later(b"2", SUCCEEDED))
    reject(driver)
    assert bodies(driver) == []
    redrive(driver)
    ack(driver, results=[b"7"])
    assert bodies(driver) == [1, 2]
    end = driver.machine.view().outcome(place)
    assert (end.state, end.result) == ("acked", b"7")


@pytest.mark.parametrize("when", [FAILED, ALWAYS])
@pytest.mark.parametrize("steps_before", [0, 2])
def test_a_dead_letter_with_a_failure_message_stops_its_chain_for_good(
    driver: Driver, when: SendCondition, steps_before: int
) -> None:
    keep_dead_letters(driver)
    create(driver)
    then = [later(b"1"), later(b"3", when)]
    for _ in range(steps_before):
        then = [later(b"2", InBatch(None, then))]
    chain(driver, *then, batch=NAME)
    reject(driver)
    assert (bodies(driver), state(driver).lost, state(driver).dead) == ([3], 1, 0)
    redrive(driver)
    ack(driver)
    assert bodies(driver) == [3]


def test_the_ack_of_a_dead_letter_is_no_success(driver: Driver) -> None:
    keep_dead_letters(driver)
    create(driver, later(b"9"))
    place = chain(driver, later(b"1"), batch=NAME)
    enqueue(driver, b"0")
    close(driver)
    reject(driver)
    reject(driver)
    ack(driver, results=[b"7", b"8"], queue=DEAD)
    assert sent(driver) == [(b"9", {"batch": "import", **counts(lost=2)})]
    view = driver.machine.view()
    assert view.batch_results(state(driver).number, 0, 10) == [b"", b""]
    end = view.outcome(place)
    assert (end.state, end.reason, end.result, end.position) == ("dead", "rejected", b"", None)


@pytest.mark.parametrize(("acked", "lost", "expected"), [(0, 0, [1, 2, 4]), (2, 0, [1, 2, 4]), (1, 1, [1, 3, 4])])
def test_a_batch_succeeds_only_if_all_parts_are_acked(
    driver: Driver, acked: int, lost: int, expected: list[int]
) -> None:
    create(driver, *ALL_KINDS)
    for settle in [ack] * acked + [give_up] * lost:
        enqueue(driver, b"0")
        settle(driver)
    close(driver)
    assert bodies(driver) == expected


def test_a_purge_sends_and_drops_a_bounded_number_of_messages_in_each_step(driver: Driver) -> None:
    then = [later(b"1", InBatch(None, [later(b"3", FAILED)] * 9))]
    create(driver)
    enqueue(driver, *[b"0"] * 100, option=InBatch(NAME, then))
    driver.do(PurgeQueue(QUEUE))
    totals, more = [0], True
    while more:
        driver.do(Expire())
        totals.append(driver.info(NEXT).ready)
        more = driver.machine.next_due()[1] <= driver.wall_ms  # the batch has a later timer
    assert totals[-1] == 900
    assert max(after - before for before, after in pairwise(totals)) <= follow_up_backlog.FOLLOW_UPS_PER_ENTRY_MAX


@pytest.mark.machine_version(10)
def test_version_10_refuses_when(driver: Driver) -> None:
    assert enqueue(driver, b"0", option=InBatch(None, ALL_KINDS)).reason == "conflict"
    assert create(driver, later(b"1", InBatch(None, ALL_KINDS))).reason == "conflict"


@pytest.mark.machine_version(10)
def test_stored_chains_follow_the_new_rule_from_the_upgrade_on(driver: Driver) -> None:
    chain(driver, later(b"1"))
    chain(driver, later(b"2"))
    reject(driver)
    driver.do(SetVersion(versions.FOLLOW_UP_OUTCOMES))
    reject(driver)
    assert bodies(driver) == [1]
