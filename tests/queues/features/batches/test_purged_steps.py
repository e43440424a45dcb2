"""What a purge or a deletion does to chains, and the steps that are stored as dead letters."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.queues import versions
from raftq.queues.command_base import TOO_EARLY
from raftq.queues.commands import CancelBatch, CancelMessage, DeadStep, DeleteQueue, Expire, InBatch, PurgeQueue
from raftq.queues.features.batches.batches import BATCH, BATCH_RETENTION_MS
from raftq.queues.features.batches.part_reads import PurgeEffects
from raftq.queues.features.batches.purged_steps import PURGED_STEPS
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver
from tests.queues.features.batches.batches_helpers import HOUR_MS, NAME, ack, close, create, enqueue, later, sent, state
from tests.queues.features.batches.follow_ups_helpers import ALWAYS, FAILED, chain

REMOVALS = pytest.mark.parametrize("remove", [PurgeQueue, DeleteQueue])
ORDER = later(b"1"), later(b"2", FAILED)


def bodies(driver):
    return [body for body, _ in sent(driver)]


def clean_up(driver, limit=1_000):
    while driver.do(Expire(limit)).more:
        pass


def effects_of_purge(driver):
    effects = PurgeEffects()
    cursor = driver.machine.view().add_purge_effects(effects, QUEUE, 1, None)
    while cursor is not None:
        cursor = driver.machine.view().add_purge_effects(effects, QUEUE, 1, cursor)
    return effects


@REMOVALS
def test_a_purged_step_sends_no_follow_up_and_leaves_no_record(driver, remove):
    chain(driver, *ORDER, later(b"3", ALWAYS), later(b"4", InBatch(None, [later(b"5", FAILED)])))
    assert effects_of_purge(driver) == PurgeEffects(dropped_callbacks=3)

    driver.do(remove(QUEUE))
    clean_up(driver)
    assert bodies(driver) == driver.keys(BATCH) == driver.keys(PURGED_STEPS) == []


@REMOVALS
def test_a_purged_step_that_was_cancelled_sends_its_callback_also_after_restarts(driver, remove):
    cancelled = chain(driver, *ORDER)
    chain(driver, *ORDER)
    driver.lease(2)
    driver.do(CancelMessage(QUEUE, *cancelled))

    driver.do(remove(QUEUE))
    while driver.do(Expire(1)).more:
        driver.restart()
    assert bodies(driver) == [b"2"]


@REMOVALS
def test_a_purged_part_counts_as_lost_and_sends_its_callback(driver, remove):
    create(driver)
    chain(driver, *ORDER, batch=NAME)
    close(driver)

    driver.do(remove(QUEUE))
    clean_up(driver)
    assert (state(driver).state, state(driver).lost, bodies(driver)) == ("done", 1, [b"2"])


def test_a_batch_does_not_wait_for_a_later_step_of_a_purged_chain(driver):
    create(driver)
    chain(driver, later(b"1", InBatch(NAME, [later(b"2", FAILED)])))
    close(driver)

    driver.do(PurgeQueue(QUEUE))
    clean_up(driver)
    assert (state(driver).state, state(driver).lost, bodies(driver)) == ("done", 1, [])


def test_a_step_whose_batch_is_forgotten_is_no_part_since_an_undo_returns_it(driver):
    create(driver)
    chain(driver, *ORDER, batch=NAME)
    for ms in HOUR_MS, BATCH_RETENTION_MS:
        driver.wall_ms += ms
        clean_up(driver)
    assert (state(driver), effects_of_purge(driver)) == (None, PurgeEffects(dropped_callbacks=1))

    driver.do(PurgeQueue(QUEUE))
    clean_up(driver)
    assert bodies(driver) == []


@pytest.mark.machine_version(versions.PURGED_CHAINS - 1)
@REMOVALS
def test_a_purge_before_the_upgrade_sends_all_callbacks_even_if_its_cleanup_comes_later(driver, remove):
    chain(driver, *ORDER)
    driver.do(remove(QUEUE))
    driver.do(SetVersion(versions.PURGED_CHAINS))
    clean_up(driver)
    assert bodies(driver) == [b"2"]


CHAINS = st.recursive(
    st.just([]),
    lambda chains: st.lists(
        st.tuples(st.sampled_from([None, FAILED, ALWAYS]), st.sampled_from([None, NAME]), chains),
        min_size=1,
        max_size=2,
    ),
    max_leaves=4,
).filter(bool)


def follow_ups(shape):
    found = []
    for when, batch, then in shape:
        options = [InBatch(batch, follow_ups(then))] if batch or then else []
        found.append(later(b"1", *options, *filter(None, [when])))
    return found


@pytest.mark.sweep
@given(
    steps=st.lists(st.tuples(CHAINS, st.sampled_from([None, NAME]), st.booleans()), min_size=1, max_size=4),
    cancels_batch=st.booleans(),
)
def test_the_counted_callbacks_are_those_that_a_purge_sends_or_would_have_sent_before(steps, cancels_batch):
    def purge(version):
        driver = Driver(version)
        create(driver)
        positions = [chain(driver, *follow_ups(shape), batch=batch) for shape, batch, _ in steps]
        driver.lease(len(steps))
        for position, (_, _, is_cancelled) in zip(positions, steps, strict=True):
            if is_cancelled:
                driver.do(CancelMessage(QUEUE, *position))
        if cancels_batch:
            driver.do(CancelBatch(NAME))
        else:
            close(driver)

        was_done = state(driver).ended_ms is not None
        effects = effects_of_purge(driver)
        driver.do(PurgeQueue(QUEUE))
        clean_up(driver, 3)
        assert len(sent(driver)) == effects.sent_callbacks
        assert effects.parts == state(driver).lost
        assert effects.finished_batches == (not was_done and state(driver).ended_ms is not None)
        return effects

    old = purge(versions.PURGED_CHAINS - 1)
    new = purge(versions.PURGED_CHAINS)
    assert (old.dropped_callbacks, old.sent_callbacks) == (0, new.dropped_callbacks + new.sent_callbacks)


def test_the_ack_of_a_dead_step_continues_nothing(driver):
    enqueue(driver, b"0", option=DeadStep(None, [later()]))
    ack(driver)
    assert bodies(driver) == driver.keys(BATCH) == []


def test_a_dead_step_cannot_join_a_batch(driver):
    create(driver)
    assert enqueue(driver, b"0", option=DeadStep(NAME, [later()])).reason == "invalid"


@pytest.mark.machine_version(versions.COPIED_DEAD_STEPS - 1)
def test_a_dead_step_is_refused_before_the_upgrade(driver):
    assert enqueue(driver, b"0", option=DeadStep(None, [later()])).detail == TOO_EARLY
