"""Commands that come between the steps of a changed group limit, or of forgetting a batch."""

from functools import partial

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features.batches.batches import BATCH, BATCH_RETENTION_MS, DEAD_PARTS
from raftq.queues.features.groups import fair_schedule, group_limits
from raftq.queues.features.groups.fair_rotation import ROTATION, TURNS
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

LIMIT_CHANGES = [
    c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=2)),
    c.DefineQueueWithOptions(QUEUE, c.QueueSettings(max_leased_per_group=1), options={"rate": 1_000}),
]


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 2)
    monkeypatch.setattr(fair_schedule, "GROUPS_MAX", 2)


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """A machine in version 10, with an audit that accepts what those rules leave."""
    monkeypatch.setattr(table_audit, "check", partial(table_audit.check, from_version_10=True))
    return Driver(10)


def enqueue(driver: Driver, keys: str, priority: int = 0) -> int:
    """Enqueue a message for each letter, which is its group key and its body. Return the number of the queue."""
    messages = [message_format.pack_message(key.encode(), group=key.encode()) for key in keys]
    return driver.do(c.Enqueue(QUEUE, [c.EnqueuePart(priority, None, message_format.pack(messages))])).queue_number


def consume(driver: Driver) -> str:
    return b"".join(driver.bodies(driver.lease(settle=True))).decode()


def turns(driver: Driver) -> list[bytes]:
    return [key for table in (ROTATION, TURNS, FAIR_SCHEDULE) for key in driver.keys(table)]


def empty_a_stale_group(driver: Driver, change: c.Command = LIMIT_CHANGES[0], priority: int = 0) -> None:
    """Leave a, b and c in a fair queue. The message of z is deleted before the change reaches its group."""
    driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(max_leased_per_group=1), options={"fair": 1}))
    enqueue(driver, "abc")
    number = enqueue(driver, "z", priority)
    driver.together(change, c.DeleteMessage(QUEUE, number, priority, 4), c.Expire())


@pytest.mark.parametrize("change", LIMIT_CHANGES)
def test_a_group_that_is_emptied_during_a_change_of_limits_loses_its_turn(driver: Driver, change: c.Command) -> None:
    empty_a_stale_group(driver, change)
    assert len(driver.keys(ROTATION)) == 3
    assert consume(driver) == "abc"


@pytest.mark.parametrize("version", [10, 11])
@pytest.mark.parametrize("change", LIMIT_CHANGES)
def test_a_lease_skips_the_turn_that_version_10_has_left(old: Driver, change: c.Command, version: int) -> None:
    empty_a_stale_group(old, change)
    assert len(old.keys(ROTATION)) == 4, "the rules of version 10 are frozen"
    old.do(SetVersion(version))
    assert consume(old) == "abc"
    assert turns(old) == []


@pytest.mark.parametrize(("version", "order"), [(10, "zabc"), (11, "abcz")])
def test_a_surplus_turn_gives_no_higher_priority_after_the_switch(old: Driver, version: int, order: str) -> None:
    empty_a_stale_group(old, priority=9)
    old.do(SetVersion(version))
    enqueue(old, "z")
    assert consume(old) == order


@pytest.mark.sweep
@pytest.mark.parametrize("switch", ["before", "after", "never"])
@pytest.mark.parametrize("later", ["d", "def", "defzzg", "zzdefz"])
def test_surplus_turns_lose_no_message_after_the_group_limit_is_removed(old: Driver, later: str, switch: str) -> None:
    empty_a_stale_group(old)
    old.together(*[c.DeleteMessage(QUEUE, old.info().number, 0, number) for number in (1, 2, 3)])
    if switch == "before":
        old.do(SetVersion(11))
    old.do(c.DefineQueue(QUEUE, c.QueueSettings()))
    assert bool(turns(old)) == (switch != "before")
    if switch == "after":
        old.do(SetVersion(11))
    enqueue(old, later)
    assert sorted(consume(old)) == sorted(later)
    assert turns(old) == []


def delete_letters_between_steps(driver: Driver) -> None:
    """Fail a batch with dead letters in two queues, and delete one after the first step that forgets the batch."""
    driver.do(c.CreateBatch("default/import", [], 1, 0))
    option = c.AppliedOption(msgspec.Raw(c.encode(c.InBatch("default/import"))))
    driver.do(c.EnqueueWithOptions(QUEUE, [c.EnqueuePart(0, None, blob(b"1", b"2", b"3", b"4"))], options=[option]))
    for at in range(4):
        driver.do(c.DefineQueue(QUEUE, c.QueueSettings(dead_letter_queue=f"default/dead{at}")))
        driver.settle(driver.lease(1), 0, kind=c.Reject)
    for ms, limit in ((1, 1_000), (BATCH_RETENTION_MS, 2)):
        driver.wall_ms += ms
        driver.do(c.Expire(limit))
    assert len(driver.keys(DEAD_PARTS)) == 3
    driver.do(c.DeleteMessage("default/dead0", driver.info("default/dead0").number, 0, 1))
    assert driver.info("default/dead0").ready == 0


@pytest.mark.machine_version(11)
def test_a_batch_is_forgotten_before_the_counts_of_its_dead_letters(driver: Driver) -> None:
    delete_letters_between_steps(driver)
    assert driver.keys(BATCH) == []
    driver.restart()
    assert not driver.do(c.Expire()).more
    assert driver.keys(DEAD_PARTS) == []


@pytest.mark.parametrize("version", [10, 11])
def test_a_dead_letter_can_be_deleted_while_version_10_forgets_its_batch(old: Driver, version: int) -> None:
    delete_letters_between_steps(old)
    assert old.keys(BATCH), "the rules of version 10 are frozen"
    old.do(SetVersion(version))
    assert not old.do(c.Expire()).more
    assert old.keys(BATCH) + old.keys(DEAD_PARTS) == []
