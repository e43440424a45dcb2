"""A queue refuses producers while its own `QUEUE.dead` is full."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.queues.replies import Enqueued, Refused
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

DEAD = f"{QUEUE}.dead"
OTHER = "default/other"
TOPIC = "default/news"
LIMIT = 1_000


def change(driver: Driver, key: str = QUEUE, **values: Any) -> None:
    assert not isinstance(driver.do(c.DefineQueue(key, c.QueueSettings(**values), only=list(values))), Refused)


def enqueue(key: str = QUEUE, size: int = 400, dedup_id: str | None = None, **fields: Any) -> c.Enqueue:
    return c.Enqueue(key, [c.EnqueuePart(0, 0, blob(b"x" * size), None, dedup_id and [dedup_id])], **fields)


def settlement(driver: Driver, kind: Any, key: str = QUEUE) -> Any:
    leased = driver.do(c.Lease(key, 1))
    return kind(key, leased.queue_number, [c.Slots(leased.lease_id, [0])])


def fail_until_refused(driver: Driver, key: str = QUEUE) -> Refused | None:
    for _ in range(10):
        if isinstance(reply := driver.do(enqueue(key)), Refused):
            return reply
        driver.do(settlement(driver, c.Reject, key))
    return None


@pytest.fixture(params=["whole", "partitioned"])
def held_back(driver: Driver, request: pytest.FixtureRequest) -> Driver:
    if request.param == "partitioned":
        driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_bytes=LIMIT), partitions=2))
    change(driver, max_bytes=LIMIT)
    assert fail_until_refused(driver)
    return driver


@pytest.mark.parametrize("dead_letter_queue", [None, DEAD])
def test_max_bytes_bounds_a_producer_whose_messages_all_fail(driver: Driver, dead_letter_queue: str | None) -> None:
    change(driver, max_bytes=LIMIT, dead_letter_queue=dead_letter_queue)
    refusal = fail_until_refused(driver)

    dead = driver.info(DEAD)
    assert dead.ready == 3
    assert refusal == Refused("full", f"its dead letters in jobs.dead have {dead.bytes} of at most {LIMIT} bytes")


@pytest.mark.sweep
@settings(max_examples=40)
@given(steps=st.lists(st.integers(0, LIMIT), max_size=60), own_limit=st.none() | st.integers(1, 3 * LIMIT))
def test_a_queue_and_its_dead_letters_stay_bounded_and_lose_nothing(steps: list[int], own_limit: int | None) -> None:
    """An even step enqueues that many bytes, and an odd one rejects a message."""
    driver = Driver()
    change(driver, max_bytes=LIMIT)
    change(driver, DEAD, max_bytes=own_limit)
    accepted = 0
    for step in steps:
        if step % 2 == 0:
            accepted += isinstance(driver.do(enqueue(size=step)), Enqueued)
        elif driver.info().ready:
            driver.do(settlement(driver, c.Reject))

        assert driver.info().bytes + driver.info(DEAD).bytes < LIMIT + (own_limit or LIMIT)
        assert driver.info().ready + driver.info(DEAD).ready == accepted


def test_the_dead_letter_queues_own_limit_wins_in_both_directions(driver: Driver) -> None:
    change(driver, DEAD, max_bytes=1)
    assert fail_until_refused(driver)
    assert driver.info(DEAD).ready == 1

    change(driver, max_bytes=LIMIT)
    change(driver, DEAD, max_bytes=100 * LIMIT)
    assert fail_until_refused(driver) is None


@pytest.mark.sweep
def test_max_messages_and_a_shared_dead_letter_queue_hold_back_nobody(driver: Driver) -> None:
    change(driver, max_messages=1)
    change(driver, DEAD, max_messages=1)
    assert fail_until_refused(driver) is None

    change(driver, DEAD, max_bytes=1)
    change(driver, OTHER, max_bytes=LIMIT, dead_letter_queue=DEAD)
    assert fail_until_refused(driver, OTHER) is None

    change(driver, dead_letter_queue="default/shared")
    assert fail_until_refused(driver) is None


@pytest.mark.machine_version(versions.FULL_DEAD_LETTERS - 1)
def test_producers_are_held_back_only_after_the_upgrade(driver: Driver) -> None:
    change(driver, max_bytes=LIMIT)
    assert fail_until_refused(driver) is None
    assert driver.machine.view().full_dead_letters(QUEUE) is None
    assert driver.do(c.as_accepted(enqueue())) == Refused("conflict", c.TOO_EARLY)

    driver.do(SetVersion(versions.FULL_DEAD_LETTERS))
    assert driver.do(enqueue()).reason == "full"


def test_the_queue_opens_once_a_dead_letter_has_gone(held_back: Driver) -> None:
    held_back.restart()
    assert held_back.machine.view().full_dead_letters(QUEUE).key == DEAD

    held_back.do(settlement(held_back, c.Ack, DEAD))
    assert held_back.machine.view().full_dead_letters(QUEUE) is None
    assert isinstance(held_back.do(enqueue()), Enqueued)


def test_a_producer_learns_of_its_duplicates_and_repeated_requests(driver: Driver) -> None:
    change(driver, max_bytes=LIMIT)
    requests = enqueue(size=1, dedup_id="order"), enqueue(size=1, request=c.RequestKey("first", 60_000))
    for request in requests:
        driver.do(request)
    assert fail_until_refused(driver)

    duplicate, repeated = map(driver.do, requests)
    assert (duplicate.messages()[0][3], repeated.repeated) == (True, True)


def test_a_producers_transaction_and_publish_are_refused_as_a_whole(held_back: Driver) -> None:
    held_back.do(c.DefineTopic(TOPIC))
    change(held_back, OTHER)
    for key in OTHER, QUEUE:
        held_back.do(c.Subscribe(TOPIC, key))

    [failure] = held_back.do(c.Transact("default", [enqueue(OTHER), enqueue()])).failures
    assert (failure.operation, failure.reason) == (1, "full")
    assert held_back.do(c.Publish(TOPIC, enqueue().parts)).reason == "full"
    assert held_back.info(OTHER).ready == 0


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [c.Ack, c.Nack, c.Release, c.Reject])
def test_a_transaction_that_settles_a_job_passes(held_back: Driver, kind: Any) -> None:
    held_back.do(enqueue(OTHER))
    reply = held_back.do(c.Transact("default", [settlement(held_back, kind, OTHER), enqueue()]))
    assert (reply.failures, held_back.info().ready) == ([], 1)


@pytest.mark.sweep
@pytest.mark.parametrize("target", [(QUEUE, None), (None, TOPIC)])
def test_a_tick_passes(held_back: Driver, target: Any) -> None:
    held_back.do(c.DefineTopic(TOPIC))
    held_back.do(c.Subscribe(TOPIC, QUEUE))
    due_ms = held_back.wall_ms + 1_000
    schedule = c.Schedule(None, "UTC", 1_000, *target, enqueue().parts[0])
    held_back.do(c.DefineSchedule("default/nightly", schedule, due_ms))
    held_back.do(c.Tick("default/nightly", due_ms, None, due_ms))
    assert held_back.info().ready == 1


@pytest.mark.sweep
@pytest.mark.parametrize("is_transaction", [False, True])
def test_accepted_work_passes_within_the_queues_own_limit(held_back: Driver, is_transaction: bool) -> None:
    def is_stored(size: int) -> bool:
        command = c.as_accepted(enqueue(size=size))
        return held_back.do(c.Transact("default", [command]) if is_transaction else command).has_effect()

    assert (is_stored(1), is_stored(LIMIT)) == (True, False)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [c.Enqueue, c.EnqueueWithOptions])
def test_a_producers_command_is_a_retry_of_its_accepted_variant(held_back: Driver, kind: Any) -> None:
    command = kind(QUEUE, enqueue().parts, c.RequestKey("first", 60_000))
    first = held_back.do(c.as_accepted(command))
    held_back.do(c.PurgeQueue(DEAD))

    assert held_back.do(command).messages() == first.messages()
    assert held_back.info().ready == 1
