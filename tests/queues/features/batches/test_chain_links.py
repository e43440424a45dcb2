"""The records that link a step to the steps that it has sent, and to the batches that wait for it."""

import pytest

from raftq.queues import versions
from raftq.queues.commands import (
    DefineQueueWithOptions,
    DeleteMessage,
    Expire,
    InBatch,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
)
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.parts_ahead import PARTS_AHEAD
from raftq.queues.features.batches.sent_steps import SENT, MarkedStep, SentRecord, SentStep, describe
from raftq.queues.message_format import pack, pack_message
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE
from tests.queues.features.batches.batches_helpers import NAME, NEXT, ack, close, create, later, sent, state
from tests.queues.features.batches.follow_ups_helpers import DEAD, chain


def define(driver, result_ms=1_000):
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(dead_letter_queue=DEAD), options={"result_ms": result_ms}))


def reject(driver):
    driver.settle(driver.lease(1), 0, kind=Reject)


def test_the_sent_steps_expire_with_the_outcome_also_after_a_restart(driver):
    define(driver)
    first = chain(driver, later(), later())
    driver.enqueue(b"plain")
    ack(driver)
    steps = [MarkedStep((driver.info(NEXT).number, 0, number), is_callback=False) for number in (1, 2)]
    assert (driver.machine.view().sent_by(first), len(driver.keys(SENT))) == (SentRecord(steps), 1)

    driver.restart()
    driver.wall_ms += 1_000
    driver.do(Expire())
    assert driver.keys(SENT) == []


def test_a_step_without_a_stored_outcome_writes_no_record(driver):
    define(driver, result_ms=None)
    chain(driver, later())
    ack(driver)
    assert (len(sent(driver)), driver.keys(SENT)) == (1, [])


@pytest.mark.parametrize("is_purged", [False, True])
def test_postponed_steps_are_recorded_when_they_are_sent(driver, monkeypatch, is_purged):
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 0)
    define(driver)
    first = chain(driver, later())
    ack(driver)
    assert driver.machine.view().sent_by(first) == SentRecord(None)

    driver.restart()
    if is_purged:
        driver.enqueue(b"plain")
        driver.do(PurgeQueue(QUEUE))
    driver.do(Expire())
    record = SentRecord([MarkedStep((driver.info(NEXT).number, 0, 1), is_callback=False)])
    assert driver.machine.view().sent_by(first) == (None if is_purged else record)


@pytest.mark.parametrize(
    ("attributes", "fields"),
    [(b'{"kind":"f","raftq_keeps_result":true,"n":1e999}', ("f", True)), (b'{"kind":7}', ()), (b"", ())],
)
def test_a_sent_step_has_the_name_of_its_task(attributes, fields):
    assert describe((1, 0, 1), pack([pack_message(b"1", attributes=attributes)])) == SentStep((1, 0, 1), *fields)


def dead_step_before_two_parts(driver):
    define(driver)
    create(driver, later(b"end", queue="default/end"))
    chain(driver, later(b"1", InBatch(NAME)), later(b"2", InBatch(None, [later(b"3", InBatch(NAME))])))
    close(driver)
    reject(driver)


def dead_letters(driver):
    view = driver.machine.view()
    batch = state(driver)
    listed, _ = view.pending_parts(batch.number, DEAD, 10, 100, None)
    return batch.dead, view.dead_letter_queues_of_batch(batch.number), len(listed)


@pytest.mark.parametrize("way", ["redrive", "delete", "ack", "purge"])
def test_a_dead_step_counts_for_each_later_part_until_it_leaves(driver, way):
    dead_step_before_two_parts(driver)
    assert dead_letters(driver) == (2, [DEAD], 1)

    if way == "ack":
        ack(driver, queue=DEAD)
    else:
        delete = DeleteMessage(DEAD, driver.info(DEAD).number, 0, 1)
        driver.do({"redrive": Redrive(DEAD, QUEUE), "delete": delete, "purge": PurgeQueue(DEAD)}[way])
    driver.do(Expire())
    assert dead_letters(driver) == (0, [], 0)

    for queue in (QUEUE, NEXT, NEXT) if way == "redrive" else ():
        ack(driver, queue=queue)
    batch = state(driver)
    assert (batch.state, batch.acked, batch.lost) == (("done", 2, 0) if way == "redrive" else ("done", 0, 2))
    assert (len(sent(driver, "default/end")), driver.keys(PARTS_AHEAD)) == (1, [])


@pytest.mark.machine_version(versions.DEAD_STEPS - 1)
def test_a_step_from_before_the_upgrade_is_never_counted(driver):
    dead_step_before_two_parts(driver)
    driver.do(SetVersion(versions.DEAD_STEPS))
    assert dead_letters(driver) == (0, [], 0)

    driver.do(Redrive(DEAD, QUEUE))
    driver.do(Expire())
    reject(driver)
    assert dead_letters(driver) == (0, [], 0)


@pytest.mark.machine_version(versions.SENT_STEPS - 1)
def test_an_older_version_records_no_steps(driver):
    define(driver)
    chain(driver, later())
    ack(driver)
    assert (len(sent(driver)), driver.keys(SENT)) == (1, [])
