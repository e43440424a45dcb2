"""What a quarantine refuses, diverts and parks, and how it ends."""

from typing import Any

import msgspec
import pytest

from raftq.queues import commands as c
from raftq.queues.features.quarantine.parked_timers import PARKED, RESTORE
from raftq.queues.features.quarantine.quarantines import holding_queue
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.replies import QueueReady, Refused, Ticked
from raftq.replication.commands import Incarnate
from raftq.replication.replica import Quarantined
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.features.quarantine.helpers import OTHER, OWNER, SCHEDULE, TOPIC, quarantine, wait

HELD = holding_queue(QUEUE)
REFUSED = Refused("quarantined", OWNER)


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings()))
    return driver


def parts(body: bytes = b"1") -> list[c.EnqueuePart]:
    return [c.EnqueuePart(0, None, blob(body))]


def tick(driver: Driver) -> Any:
    [due] = driver.machine.schedules_due(driver.wall_ms, 9)
    assert due.state.next_ms is not None
    return driver.do(c.Tick(SCHEDULE, due.state.next_ms, due.state.next_ms + 100, due.state.next_ms))


def define_schedule(driver: Driver, queue: str | None = None, topic: str | None = None) -> None:
    driver.do(c.DefineSchedule(SCHEDULE, c.Schedule(None, "UTC", 100, queue, topic, parts()[0]), driver.wall_ms))


def test_only_the_commands_of_the_quarantined_queue_are_refused_also_after_a_restart(driver: Driver) -> None:
    driver.enqueue(b"1")
    driver.do(c.Enqueue(OTHER, parts()))
    quarantine(driver)
    driver.restart()
    for command in (
        c.Enqueue(QUEUE, parts()),
        c.Lease(QUEUE, 1),
        c.DefineQueue(QUEUE, c.QueueSettings(paused=True)),
        c.Transact("default", [c.Enqueue(OTHER, parts()), c.Enqueue(QUEUE, parts())]),
        c.Redrive(OTHER, QUEUE),
    ):
        assert driver.do(command) == REFUSED
        with pytest.raises(Quarantined, match=OWNER):
            QueueMachine(driver.txn).admit(command, None, None)
    assert (driver.info().ready, driver.info(OTHER).ready) == (1, 1)
    assert driver.do(c.Lease(OTHER, 1)).ranges


def test_a_retry_of_a_request_that_succeeded_gets_its_reply(driver: Driver) -> None:
    command = c.Enqueue(QUEUE, parts(), c.RequestKey("first", 60_000))
    driver.do(command)
    quarantine(driver)
    QueueMachine(driver.txn).admit(command, None, None)
    assert driver.do(command).repeated
    assert driver.do(c.Enqueue(QUEUE, parts(), c.RequestKey("second", 60_000))) == REFUSED


def test_all_partitions_share_one_quarantine(driver: Driver) -> None:
    driver.do(c.DefineQueue(OTHER, c.QueueSettings(), partitions=2))
    quarantine(driver, f"queue {OTHER}")
    assert {driver.do(c.Enqueue(key, parts())).reason for key in (OTHER, f"{OTHER}.1")} == {"quarantined"}


def test_a_void_without_a_new_owner_changes_nothing(driver: Driver) -> None:
    assert [quarantine(driver, owner).began_quarantine for owner in (None, OWNER, OWNER)] == [False, True, False]
    [info] = driver.machine.view().quarantines()
    assert (info.name, info.entry, info.error, info.release) == (QUEUE.partition("/")[2], 3, "KeyError", "0.5.0")


def test_indirect_messages_go_to_the_holding_queue_and_their_sources_continue(driver: Driver) -> None:
    driver.do(c.DefineQueue(OTHER, c.QueueSettings(dead_letter_queue=QUEUE)))
    driver.do(c.DefineTopic(TOPIC))
    driver.do(c.Subscribe(TOPIC, QUEUE))
    driver.do(c.Subscribe(TOPIC, OTHER))
    define_schedule(driver, queue=QUEUE)
    then = msgspec.Raw(c.encode(c.InBatch(then=[c.FollowUp(QUEUE, parts()[0])])))
    driver.do(c.EnqueueWithOptions(OTHER, parts(), options=[c.AppliedOption(then)]))
    quarantine(driver)
    assert driver.do(c.Publish(TOPIC, parts())).queues == [2]
    assert tick(driver) == Ticked(1)
    leased = driver.do(c.Lease(OTHER, 2))
    driver.do(c.Ack(OTHER, leased.queue_number, [c.Slots(leased.lease_id, [0])]))
    driver.do(c.Reject(OTHER, leased.queue_number, [c.Slots(leased.lease_id, [1])]))
    assert (driver.info().ready, driver.info(HELD).ready) == (0, 4)


def test_a_redrive_leaves_the_dead_letters_of_a_quarantined_queue_in_place(driver: Driver) -> None:
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(dead_letter_queue=OTHER)))
    driver.enqueue(b"1")
    driver.settle(driver.lease(), 0, kind=c.Reject)
    quarantine(driver)
    driver.do(c.Redrive(OTHER))
    wait(driver, 10)
    assert (driver.info().ready, driver.info(OTHER).ready) == (0, 1)


def test_timers_wait_until_the_quarantine_is_lifted(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.quarantine.parked_timers.RESTORED_AT_ONCE_MAX", 1)
    driver.enqueue(b"ready", b"leased")
    driver.lease(1, 100)
    driver.enqueue(b"soon", delay_ms=100)
    driver.enqueue(b"later", delay_ms=200)
    quarantine(driver)
    driver.do(Incarnate())
    wait(driver, 1_000)
    assert (driver.info().leased, driver.info().delayed, driver.machine.next_due()) == (1, 2, (None, None))
    driver.do(c.LiftQuarantine(OWNER))
    assert driver.effects == [QueueReady(QUEUE, 1)]
    driver.restart()
    wait(driver, 0)
    assert (driver.info().ready, driver.keys(PARKED), driver.keys(RESTORE)) == (4, [], [])
    assert driver.do(c.LiftQuarantine(OWNER)).reason == "unknown_quarantine"


@pytest.mark.parametrize("dead_letter_queue", [None, OTHER])
@pytest.mark.parametrize("quarantine_ms", [99, 1_000], ids=["expires just after the lift", "expires before the lift"])
def test_a_lease_that_a_quarantine_interrupted_ends_without_a_failure(
    driver: Driver, dead_letter_queue: str | None, quarantine_ms: int
) -> None:
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_failures=1, dead_letter_queue=dead_letter_queue)))
    driver.enqueue(b"1", b"2")
    driver.lease(2, 100)
    quarantine(driver)
    wait(driver, quarantine_ms)
    driver.do(c.LiftQuarantine(OWNER))
    driver.restart()
    driver.lease_ms += 1
    assert driver.do(c.Expire()).dead == 0
    assert driver.effects == [QueueReady(QUEUE, 2)]
    assert [(found.count, found.failures) for found in driver.lease(2, 100).ranges] == [(2, 0)]
    driver.lease_ms += 100
    assert driver.do(c.Expire()).dead == 2, "a lease that began after the lift fails as usual"


def test_a_lift_excuses_the_leases_of_all_partitions_and_of_no_other_queue(driver: Driver) -> None:
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_failures=1)))
    driver.do(c.DefineQueue(OTHER, c.QueueSettings(max_failures=1), partitions=2))
    keys = [QUEUE, f"{OTHER}.0", f"{OTHER}.1"]
    for key in keys:
        driver.do(c.Enqueue(key, parts()))
        assert driver.do(c.Lease(key, 1)).ranges
    quarantine(driver, f"queue {OTHER}")
    driver.do(c.LiftQuarantine(f"queue {OTHER}"))
    wait(driver, 3_600_000)
    assert [driver.info(key).ready for key in keys] == [0, 1, 1]


@pytest.mark.parametrize(("command", "stays"), [(c.PurgeQueue(QUEUE), True), (c.DeleteQueue(QUEUE), False)])
def test_a_purge_keeps_the_quarantine_and_a_deletion_ends_it(driver: Driver, command: Any, stays: bool) -> None:
    driver.enqueue(b"1", delay_ms=100)
    quarantine(driver)
    wait(driver, 1_000)
    assert driver.do(command).messages == 1
    wait(driver, 0)
    assert (driver.enqueue(b"2") == REFUSED, driver.keys(PARKED)) == (stays, [])


@pytest.mark.parametrize("owner", [f"schedule {SCHEDULE}", f"topic {TOPIC}"])
def test_a_tick_waits_for_its_schedule_and_its_topic(driver: Driver, owner: str) -> None:
    driver.do(c.DefineTopic(TOPIC))
    define_schedule(driver, topic=TOPIC)
    quarantine(driver, owner)
    assert (tick(driver), driver.machine.next_tick_ms()) == (Ticked(0), None)
    driver.do(c.LiftQuarantine(owner))
    assert tick(driver) == Ticked(1)


def test_a_quarantined_batch_takes_no_parts_and_does_not_fail_meanwhile(driver: Driver) -> None:
    driver.do(c.CreateBatch("default/import", [], 100, 0))
    quarantine(driver, "batch default/import")
    option = c.AppliedOption(msgspec.Raw(c.encode(c.InBatch("default/import"))))
    assert driver.do(c.EnqueueWithOptions(QUEUE, parts(), options=[option])).reason == "quarantined"
    wait(driver, 1_000)
    assert driver.machine.view().batches("default")[0][0].ended_ms is None


def test_the_holding_queue_of_a_long_name_has_a_valid_name_and_leads_back(driver: Driver) -> None:
    keys = [f"default/{'x' * 127}{last}" for last in "ab"]
    for key in keys:
        driver.do(c.DefineQueue(key, c.QueueSettings()))
    assert [len(holding_queue(key).partition("/")[2]) for key in keys] == [128, 128]
    assert [driver.machine.view().queue_held_for(holding_queue(key)) for key in [*keys, QUEUE]] == [*keys, QUEUE]
