from typing import Any

import msgspec
import pytest

from raftq.queues import message_format
from raftq.queues.commands import (
    DefineQueue,
    DefineSchedule,
    DefineScheduleWithRepeat,
    DefineTopic,
    DeleteQueue,
    DeleteSchedule,
    DeleteTopic,
    EnqueuePart,
    QueueSettings,
    Schedule,
    Subscribe,
    Tick,
    decode,
    encode,
)
from raftq.queues.features.schedules.schedules import SCHEDULE, SCHEDULE_BYTES_MAX, TICK
from raftq.queues.replies import QueueReady, ScheduleDefined, ScheduleState, ScheduleWithRepeatDefined, Ticked
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

NAME = "default/minutely"
TOPIC = "default/news"
#: Time of the first tick, and time between two ticks.
FIRST, STEP = 1_700_000_001_000, 60_000


def given(**fields: Any) -> Schedule:
    part = EnqueuePart(3, None, blob(b'"report"'))
    return msgspec.structs.replace(Schedule(None, "UTC", STEP, QUEUE, None, part), **fields)


@pytest.fixture
def minutely(driver: Driver) -> Driver:
    assert driver.do(DefineSchedule(NAME, given(), FIRST)) == ScheduleDefined(True, ScheduleState(FIRST))
    return driver


def state(driver: Driver) -> ScheduleState:
    schedule = driver.machine.view().schedule(NAME)
    assert schedule is not None
    return schedule.state


def tick(driver: Driver, at_ms: int = FIRST) -> Any:
    return driver.do(Tick(NAME, at_ms, at_ms + STEP, at_ms))


def attributes(driver: Driver, queue: str = QUEUE) -> list[Any]:
    return [
        msgspec.json.decode(message_format.unpack_message(message.data).attributes)
        for message in driver.machine.view().peek(queue, "ready", 1_000)[0]
    ]


def test_a_tick_enqueues_the_message_once(minutely: Driver) -> None:
    """It does not matter how often, or by how many leaders, the tick is proposed."""
    assert tick(minutely) == Ticked(1)
    assert minutely.effects == [QueueReady(QUEUE, 1)]
    minutely.restart()
    assert tick(minutely) == Ticked(0)
    assert state(minutely) == ScheduleState(FIRST + STEP, FIRST, ticks=1)
    assert tick(minutely, FIRST + STEP) == Ticked(2)
    [first, second] = minutely.machine.view().peek(QUEUE, "ready", 9)[0]
    assert (first.priority, message_format.unpack_message(second.data).body) == (3, b'"report"')
    assert attributes(minutely) == [
        {"schedule": "minutely", "tick": number, "tick_at_ms": FIRST + at} for number, at in ((1, 0), (2, STEP))
    ]


def test_a_redriven_message_keeps_its_fields(driver: Driver) -> None:
    message = message_format.pack_message(b"\0", kind=message_format.BINARY, group=b"g", attributes=b'{"color":"red"}')
    part = EnqueuePart(0, None, message_format.pack([message]), None, None, ["newest"])
    driver.do(DefineSchedule(NAME, given(part=part), FIRST))
    tick(driver)
    tick(driver, FIRST + STEP)
    [one] = driver.machine.view().peek(QUEUE, "ready", 9)[0]
    unpacked = message_format.unpack_message(one.data)
    assert (unpacked.kind, unpacked.group, unpacked.body) == (message_format.BINARY, "g", b"\0")
    assert attributes(driver) == [{"color": "red", "schedule": "minutely", "tick": 2, "tick_at_ms": FIRST + STEP}]


def test_missed_ticks_are_counted(minutely: Driver) -> None:
    """First, three missed ticks are skipped. Then one tick stands for three."""
    assert minutely.do(Tick(NAME, FIRST, FIRST + 3 * STEP, None, 3)) == Ticked(3)
    assert state(minutely) == ScheduleState(FIRST + 3 * STEP, skipped=3)
    assert minutely.do(Tick(NAME, FIRST + 3 * STEP, FIRST + 6 * STEP, FIRST + 5 * STEP, 2)) == Ticked(6)
    assert state(minutely) == ScheduleState(FIRST + 6 * STEP, FIRST + 5 * STEP, ticks=1, skipped=5)
    assert attributes(minutely)[0]["tick"] == 6


def test_a_deleted_queue_is_created_again(minutely: Driver) -> None:
    tick(minutely)
    minutely.do(DeleteQueue(QUEUE))
    assert tick(minutely, FIRST + STEP) == Ticked(2)
    assert minutely.info().ready == 1


def test_refused_ticks_are_counted_as_failed(minutely: Driver) -> None:
    minutely.do(DefineQueue(QUEUE, QueueSettings(max_messages=1)))
    tick(minutely)
    assert tick(minutely, FIRST + STEP) == Ticked(2)
    assert state(minutely).failure == "full: max_messages is 1, the queue has 1, and 1 more would come"
    minutely.do(DefineQueue(QUEUE, QueueSettings()))
    tick(minutely, FIRST + 2 * STEP)
    assert state(minutely) == ScheduleState(FIRST + 3 * STEP, FIRST + 2 * STEP, ticks=2, failed=1)


def test_a_schedule_can_publish_to_a_topic(driver: Driver) -> None:
    to_topic = DefineSchedule(NAME, given(queue=None, topic=TOPIC), FIRST)
    assert driver.do(to_topic).reason == "unknown_topic"
    driver.do(DefineTopic(TOPIC))
    driver.do(Subscribe(TOPIC, "default/a"))
    driver.do(Subscribe(TOPIC, "default/b", b'{"schedule":["another"]}'))
    driver.do(to_topic)
    assert tick(driver) == Ticked(1)
    assert [len(attributes(driver, queue)) for queue in ("default/a", "default/b")] == [1, 0]
    driver.do(DeleteTopic(TOPIC))
    assert tick(driver, FIRST + STEP) == Ticked(2)
    assert (state(driver).failed, state(driver).failure) == (1, "unknown_topic: there is no topic default/news")


def test_a_change_keeps_counts_and_the_next_tick_unless_the_times_change(minutely: Driver) -> None:
    tick(minutely)
    reply = minutely.do(DefineSchedule(NAME, given(missed="skip"), FIRST + 5))
    assert reply == ScheduleDefined(False, ScheduleState(FIRST + STEP, FIRST, ticks=1))
    for fields in ({"interval_ms": 7_000}, {"interval_ms": None, "cron": "* * * * *"}):
        later = state(minutely).next_ms + 5  # type: ignore[operator]
        assert minutely.do(DefineSchedule(NAME, given(**fields), later)).state.next_ms == later
    zoned = given(interval_ms=None, cron="* * * * *", time_zone="Europe/Berlin")
    assert minutely.do(DefineSchedule(NAME, zoned, FIRST + 9)).state == ScheduleState(FIRST + 9, FIRST, ticks=1)


def test_a_paused_schedule_has_no_tick(minutely: Driver) -> None:
    minutely.do(DefineSchedule(NAME, given(paused=True), FIRST))
    assert minutely.machine.schedules_due(FIRST, 9) == []
    assert tick(minutely) == Ticked(0)
    minutely.do(DefineSchedule(NAME, given(), FIRST + 5))
    assert state(minutely) == ScheduleState(FIRST + 5)


def test_a_schedule_can_end(minutely: Driver) -> None:
    assert minutely.do(Tick(NAME, FIRST, None, FIRST)) == Ticked(1)
    assert state(minutely).next_ms is None
    assert minutely.keys(TICK) == []


def test_a_deleted_schedule_stops_and_can_be_created_again(minutely: Driver) -> None:
    tick(minutely)
    reply = minutely.do(DeleteSchedule(NAME))
    assert reply == ScheduleDefined(False, ScheduleState(FIRST + STEP, FIRST, ticks=1))
    assert tick(minutely, FIRST + STEP) == Ticked(0)
    assert minutely.do(DeleteSchedule(NAME)).reason == "unknown_schedule"
    assert minutely.keys(TICK) + minutely.keys(SCHEDULE) == []
    minutely.do(DefineSchedule(NAME, given(), FIRST))
    assert tick(minutely) == Ticked(1)


def test_due_schedules_are_limited_and_sorted(driver: Driver) -> None:
    for at, name in ((3, "c"), (1, "b"), (2, "a"), (9, "d")):
        driver.do(DefineSchedule(f"default/{name}", given(), FIRST + at))
    due = driver.machine.schedules_due
    assert [one.key for one in due(FIRST + 3, 9)] == ["default/b", "default/a", "default/c"]
    assert [one.key for one in due(FIRST + 9, 2)] == ["default/b", "default/a"]
    assert due(FIRST, 9) == []
    assert len(due(1 << 64, 9)) == 4


def test_schedules_are_listed_in_pages(driver: Driver) -> None:
    for name in ("default/b", "default/a1", "default/a2", "other/a3"):
        target = f"{name.partition('/')[0]}/jobs"
        driver.do(DefineSchedule(name, given(queue=target), FIRST))
    view = driver.machine.view()
    assert [one.key for one in view.schedules("default", "a")[0]] == ["default/a1", "default/a2"]
    found, cursor = view.schedules("default", limit=2)
    assert ([one.key for one in found], cursor) == (["default/a1", "default/a2"], "a2")
    assert [one.key for one in view.schedules("default", cursor="a2")[0]] == ["default/b"]


def test_invalid_schedules_are_refused(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    for fields in (
        {"queue": None},
        {"topic": TOPIC},
        {"queue": "other/jobs"},
        {"cron": "* * * * *"},
        {"interval_ms": None},
        {"part": EnqueuePart(0, None, blob(b"1", b"2"))},
        {"part": EnqueuePart(11, None, blob(b"1"))},
        {"part": EnqueuePart(0, None, blob(b"x" * SCHEDULE_BYTES_MAX))},
    ):
        assert driver.do(DefineSchedule(NAME, given(**fields), FIRST)).reason == "invalid", fields
    for next_ms in (-1, 0, 1 << 63):
        assert driver.do(DefineSchedule(NAME, given(), next_ms)).reason == "invalid"
    monkeypatch.setattr("raftq.queues.features.schedules.schedules.SCHEDULES_MAX", 1)
    driver.do(DefineSchedule(NAME, given(), FIRST))
    assert driver.do(DefineSchedule("default/more", given(), FIRST)).reason == "too_many_schedules"


@pytest.mark.parametrize("bad", [(FIRST, 0), (FIRST - 1, 0), (1 << 63, 0), (FIRST + 1, -1)])
def test_the_next_tick_must_be_later(minutely: Driver, bad: tuple[int, int]) -> None:
    next_ms, skipped = bad
    assert minutely.do(Tick(NAME, FIRST, next_ms, FIRST, skipped)).reason == "invalid"
    assert state(minutely) == ScheduleState(FIRST)


def test_the_commands_are_what_they_were() -> None:
    for command in (DefineSchedule(NAME, given(), FIRST), DeleteSchedule(NAME), Tick(NAME, FIRST, None, FIRST, 2)):
        assert decode(encode(command)) == command


def test_a_schedule_ends_after_ticks_that_enqueued_its_message(driver: Driver) -> None:
    define = DefineScheduleWithRepeat(NAME, given(), FIRST, 2)
    assert driver.do(define) == ScheduleWithRepeatDefined(True, ScheduleState(FIRST), 2)
    assert driver.do(Tick(NAME, FIRST, FIRST + STEP, None, 1)) == Ticked(1)  # missed
    driver.do(DefineQueue(QUEUE, QueueSettings(max_messages=0)))
    tick(driver, FIRST + STEP)  # refused
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    tick(driver, FIRST + 2 * STEP)
    assert driver.do(define).left == 1
    driver.restart()
    tick(driver, FIRST + 3 * STEP)
    assert state(driver) == ScheduleState(None, FIRST + 3 * STEP, ticks=2, skipped=1, failed=1)
    assert driver.do(define) == ScheduleWithRepeatDefined(False, state(driver), 0)
    assert state(driver).next_ms is None
    driver.do(DeleteSchedule(NAME))
    assert driver.machine.view().schedule_repeat_limit(NAME) is None
    assert driver.do(define).left == 2


@pytest.mark.machine_version(DefineScheduleWithRepeat.since - 1)
def test_schedules_that_end_need_the_new_version(driver: Driver) -> None:
    assert driver.do(DefineScheduleWithRepeat(NAME, given(), FIRST, 2)).reason == "conflict"
    driver.do(SetVersion(DefineScheduleWithRepeat.since))
    for repeat in (0, -1, 1 << 62):
        assert driver.do(DefineScheduleWithRepeat(NAME, given(), FIRST, repeat)).reason == "invalid"
