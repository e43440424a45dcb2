"""When schedules tick: cron, daylight saving time, missed ticks, and how the leader proposes them."""

from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from raftq.common import cron_syntax
from raftq.queues.commands import EnqueuePart, Schedule, Tick
from raftq.queues.features.schedules import cron, tick_proposer
from raftq.queues.features.schedules.schedules import ScheduleRecord
from raftq.queues.replies import ScheduleState
from raftq.replication.entries import Clocks

HOUR = 3_600_000
MISSED = tick_proposer.MISSED_MS


def schedule(expression: str | None = None, zone: str = "UTC", **fields: Any) -> Schedule:
    made = Schedule(expression, zone, None if expression else 1_000, "default/jobs", None, EnqueuePart(0, None, b""))
    return msgspec.structs.replace(made, **fields)


def ms(text: str, zone: str = "UTC", fold: int = 0) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone), fold=fold).timestamp()) * 1000


def after(expression: str, zone: str, start: str, count: int) -> list[str]:
    """Return the next ticks in local time, with the offset from UTC in hours."""
    found, at_ms = [], ms(start, zone)
    for _ in range(count):
        next_ms = cron.next_after(schedule(expression, zone), at_ms)
        assert next_ms is not None
        at_ms = next_ms
        shown = datetime.fromtimestamp(at_ms / 1000, ZoneInfo(zone))
        found.append(f"{shown:%m-%d %H:%M} {(shown.utcoffset() or timedelta()) // timedelta(hours=1):+d}")
    return found


def test_next_ticks_of_cron_expressions() -> None:
    assert after("*/5 * * * *", "UTC", "2026-05-01 00:03", 2) == ["05-01 00:05 +0", "05-01 00:10 +0"]
    assert after("0 9 * * MON-FRI", "Europe/Berlin", "2026-05-01 09:00", 1) == ["05-04 09:00 +2"]
    assert after("0 0 29 2 *", "UTC", "2026-05-01", 1) == ["02-29 00:00 +0"]
    assert cron.next_after(schedule("* * * * *"), 60_000) == 120_000
    assert cron.next_after(schedule("* * * * *"), 59_999) == 60_000


@pytest.mark.parametrize(
    ("name", "first"),
    [
        ("@hourly", "05-01 13:00"),
        ("@daily", "05-02 00:00"),
        ("@midnight", "05-02 00:00"),
        ("@weekly", "05-03 00:00"),
        ("@monthly", "06-01 00:00"),
        ("@yearly", "01-01 00:00"),
        ("@Annually", "01-01 00:00"),
        ("0 0 * jun Sat-Sun", "06-06 00:00"),
        ("0 9 * * MON\N{EN DASH}FRI", "05-04 09:00"),
        ("*/60 */24 * * *", "05-02 00:00"),
    ],
)
def test_a_named_schedule_is_stored_as_five_fields(name: str, first: str) -> None:
    assert after(cron_syntax.normalize(name), "UTC", "2026-05-01 12:30", 1) == [f"{first} +0"]


@pytest.mark.parametrize(
    ("name", "words"),
    [("@reboot", "a cluster keeps running when its nodes"), ("@fortnightly", "is unknown: give @hourly, @daily")],
)
def test_an_unsupported_name_is_refused_with_advice(name: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        cron_syntax.normalize(name)


def test_a_skipped_time_ticks_right_after_the_gap() -> None:
    """In Berlin, 02:00 to 03:00 on 29 March 2026 does not exist."""
    assert after("30 2 * * *", "Europe/Berlin", "2026-03-28 02:30", 2) == ["03-29 03:00 +2", "03-30 02:30 +2"]
    assert after("15,45 2 * * *", "Europe/Berlin", "2026-03-28 02:45", 2) == ["03-29 03:00 +2", "03-30 02:15 +2"]


def test_a_repeated_time_ticks_only_the_first_time() -> None:
    """In Berlin, 02:00 to 03:00 on 25 October 2026 happens twice."""
    assert after("30 2 * * *", "Europe/Berlin", "2026-10-24 02:30", 2) == ["10-25 02:30 +2", "10-26 02:30 +1"]


def test_a_schedule_created_in_a_repeated_hour() -> None:
    start = ms("2026-10-25 02:10", "Europe/Berlin", fold=1)
    assert cron.next_after(schedule("30 2 * * *", "Europe/Berlin"), start) == ms("2026-10-26 02:30", "Europe/Berlin")


@pytest.mark.parametrize("expression", ["*/5 * * * *", "*/20 2-4 * * *", "0 * * * *"])
@pytest.mark.parametrize("day", ["2026-03-28 22:00", "2026-10-24 22:00"])
def test_schedules_with_a_star_follow_elapsed_time(expression: str, day: str) -> None:
    """They tick twice in a repeated hour, and not at all in a skipped one."""
    start = at = ms(day, "Europe/Berlin")
    found = []
    while at < start + 12 * HOUR:
        at = cron.next_after(schedule(expression, "Europe/Berlin"), at) or 0
        found.append(at)
    steps = {later - earlier for earlier, later in pairwise(found)}
    assert len(found) == len(set(found))
    if "2-4" not in expression:
        assert len(steps) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Beirut", "UTC"])
@pytest.mark.parametrize("expression", ["30 2 * * *", "0 0 * * *", "5 0,1,2,3 * * *", "*/7 * * * *", "59 23 31 12 *"])
def test_each_tick_is_later_than_the_last(zone: str, expression: str) -> None:
    at = ms("2026-01-01", zone)
    for _ in range(400):
        later = cron.next_after(schedule(expression, zone), at)
        assert later is not None
        assert later > at
        at = later


@pytest.mark.sweep
@pytest.mark.parametrize(
    "bad",
    [
        *("", "* * * *", "* * * * * *", "60 * * * *", "*/0 * * * *", "0 0 31 2 *", "0 0 * * X", "* " * 200),
        *("MON#1/2 * * * *", "0 0 * * MON#1/2", "0 0 * * 5L/2", f"{'9' * 190} * * * *", "1-² * * * *", ", , , , ,"),
    ],
)
def test_bad_cron_says_what_is_wrong(bad: str) -> None:
    with pytest.raises(ValueError, match="minute, hour, day of month, month and day of week"):
        cron_syntax.normalize(bad)


@pytest.mark.parametrize(
    ("expression", "why"),
    [
        ("*/90 * * * *", "the step 90 in a field of 60 values"),
        ("0 8-18/48 * * *", "the step 48 in a field of 24 values"),
        ("0 0 */45 * *", "the step 45 in a field of 31 values"),
    ],
)
def test_a_step_beyond_its_field_is_refused(expression: str, why: str) -> None:
    """cronsim would read */90 as every hour."""
    with pytest.raises(ValueError, match="for a longer time, give an interval instead of cron") as caught:
        cron_syntax.normalize(expression)
    assert f"{expression!r} has {why}" in str(caught.value)


@pytest.mark.parametrize("days", ["FRI/2", "5/2", "mon,fri/2", "0/1"])
def test_a_step_after_a_single_weekday_is_refused(days: str) -> None:
    """FRI/2 looks like every second Friday, but cronsim ticks on each Friday and Sunday."""
    with pytest.raises(ValueError, match="a step after a single weekday"):
        cron_syntax.normalize(f"0 9 * * {days}")
    assert cron_syntax.check_values(f"0 9 * * {days}")


@pytest.mark.parametrize("expression", ["0 9 * * MON-FRI/2", "0 9 * * */2", "5/15 * * * FRI", "0 9 * * FRI#2"])
def test_other_steps_are_accepted(expression: str) -> None:
    assert cron_syntax.normalize(expression) == expression


def test_the_zone_of_one_machine_is_refused() -> None:
    with pytest.raises(ValueError, match="may differ from node to node"):
        cron_syntax.check_zone("localtime")


@pytest.mark.parametrize("bad", ["", "Mars/Base", "../etc/passwd", "/etc/passwd", "Europe", "x" * 300, "a\0b"])
def test_an_unknown_time_zone_is_refused(bad: str) -> None:
    with pytest.raises(ValueError, match="there is no time zone"):
        cron_syntax.load_zone(bad)


def record(given: Schedule, next_ms: int, key: str = "default/s") -> ScheduleRecord:
    return ScheduleRecord(key, given, 1, ScheduleState(next_ms))


def test_a_tick_counts_as_on_time_for_a_minute() -> None:
    """Each is taken, one after the other, even if the next ones are already due."""
    assert tick_proposer.build_tick(record(schedule(), 5_000), 5_000) == Tick("default/s", 5_000, 6_000, 5_000)
    assert tick_proposer.build_tick(record(schedule(), 5_000), 5_000 + MISSED) == Tick("default/s", 5_000, 6_000, 5_000)


@pytest.mark.parametrize("missed", ["skip", "one"])
@pytest.mark.parametrize("expression", [None, "* * * * *"])
def test_missed_ticks(expression: str | None, missed: Any) -> None:
    step = 60_000 if expression else 1_000
    given = schedule(expression, missed=missed)
    now, due = 10 * step + MISSED, 6 * step
    proposed = tick_proposer.build_tick(record(given, due), now + 1)
    if missed == "skip":
        assert proposed == Tick("default/s", due, 11 * step, None, 5)
    else:
        assert proposed == Tick("default/s", due, 11 * step, 10 * step, 4)


def catch_up(given: Schedule, due: int | None, now: int) -> list[Tick]:
    found = []
    while due is not None and due < now - MISSED:
        found.append(tick_proposer.build_tick(record(given, due), now))
        due = found[-1].next_ms
    return found


def test_ticks_of_a_long_downtime_are_skipped_in_a_few_bounded_steps() -> None:
    start, ticks = ms("2026-03-01"), 60 * 1440
    now = start + ticks * 60_000 + MISSED
    found = catch_up(schedule("* * * * *", "Europe/Berlin"), start, now)
    assert [tick.at_ms for tick in found if tick.at_ms is not None] == [now - MISSED - 60_000]
    assert sum(tick.skipped for tick in found) == ticks - 1
    assert max(tick.skipped for tick in found) <= tick_proposer.STEPS_MAX * 1440
    assert len(found) <= 5
    assert tick_proposer.build_tick(record(schedule(), 1), 1 << 62).skipped > 1 << 50, "an interval takes no steps"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("zone", "day"),
    [
        *[("Europe/Berlin", day) for day in ("2026-03-28", "2026-10-24")],
        *[("Australia/Lord_Howe", day) for day in ("2026-04-04", "2026-10-03")],
        *[("America/Santiago", day) for day in ("2026-04-03", "2026-09-05")],
    ],
)
@pytest.mark.parametrize(
    "expression",
    ["*/7 * * * *", "*/20 2 * * *", "15,45 0-3,23 * * *", "30 1,2 * * *", "0 2,3 * * *", "5 */2 * * SAT,SUN"],
)
def test_skipping_whole_days_counts_the_same_ticks_across_daylight_saving(zone: str, day: str, expression: str) -> None:
    given, times = schedule(expression, zone), [ms(day, zone)]
    while times[-1] < times[0] + 80 * HOUR:
        times.append(cron.next_after(given, times[-1]) or 0)
    for end in range(2, len(times), max(len(times) // 12, 1)):
        found = catch_up(given, times[1], times[end] + MISSED)
        assert (found[-1].at_ms, found[-1].next_ms) == (times[end - 1], times[end])
        assert sum(tick.skipped for tick in found) == end - 2


def test_an_unknown_time_zone_does_not_stop_other_schedules() -> None:
    ticker = tick_proposer.TickProposer()
    due = [record(schedule("* * * * *", "Mars/Base"), 60_000, "default/bad"), record(schedule(), 60_000)]
    for lease_ms in (0, 30_000):
        found = ticker.due(lambda _now, _limit: due, Clocks(lease_ms, 60_000))
        assert [tick.schedule for tick in found] == ["default/s"]
    due[0] = record(schedule(), 60_000, "default/bad")
    assert len(ticker.due(lambda _now, _limit: due, Clocks(61_000, 60_000))) == 2


@pytest.mark.parametrize(
    ("days", "dates"),
    [("SUN-SUN", [3, 10, 17]), ("0-sun", [3, 10, 17]), ("SAT-SUN,WED", [2, 3, 6]), ("FRI-SUN/2", [3, 8, 10])],
)
def test_a_range_of_days_may_end_on_sunday(days, dates):
    expected = [f"05-{date:02} 00:00 +0" for date in dates]
    assert after(cron_syntax.normalize(f"0 0 * * {days}"), "UTC", "2026-05-01 12:30", 3) == expected
