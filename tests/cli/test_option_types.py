"""Durations, sizes and paths on the command line."""

from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from raftq.cli.commands import COMMANDS, raftq
from raftq.cli.common.option_types import (
    FILE,
    FOLDER,
    Duration,
    DurationOrTime,
    Number,
    PastTime,
    PeriodEnd,
    Rate,
    Size,
    resolve_period_end,
)
from raftq.cli.common.times import parse_time

#: Python's own explanation of February 30.
NO_SUCH_DAY = "day 30 must be in range 1..28"


@pytest.mark.parametrize(
    ("kind", "given", "value"),
    [
        (Duration(0.001), "30s", 30.0),
        (Duration(0, 60), "1m", 60.0),
        (Duration(0), "1.5", 1.5),
        (Duration(0), "7d", 604_800.0),
        (Size(1), "16KiB", 16_384),
        (Size(1), "100", 100),
        (DurationOrTime(0), "1h30", 5400.0),
        (Number(1), "1000", 1000),
        (Rate(0.1), "0.5", 0.5),
    ],
)
def test_units_are_optional(kind: click.ParamType, given: str, value: Any) -> None:
    assert kind.convert(given, None, None) == value


@pytest.mark.parametrize(
    ("kind", "given", "why"),
    [
        (Duration(0, 60), "2m", "2m is too long: give 60 seconds or less"),
        (Duration(0.001), "0", "0 is too short: give 0.001 seconds or more"),
        (Duration(0), "soon", "'soon' is not a duration: write 30s, 5m"),
        (Size(1, 1_000_000), "16MB", "1<=x<=1000000"),
        (Size(1), "big", "'big' is not a size: write 16MB, 16MiB"),
        (Number(1, 1000), "1001", "1<=x<=1000"),
        (Number(1), "10k", "'10k' is not a whole number: write digits only, as 1000"),
        (Rate(0.1), "1.000", "'1.000' is ambiguous: write 1000 or 1"),
        (DurationOrTime(0), "24.12.2026", "or a time, as tomorrow, 'tomorrow 9:00' or '2026-12-24 18:00' (UTC)"),
        (DurationOrTime(0), "01/02/2026", "or a time, as tomorrow"),
        (
            DurationOrTime(0),
            "18:00",
            "'18:00' is ambiguous: write 18h00m or 18m00s; or a time, as tomorrow, 'tomorrow 9:00'",
        ),
        (DurationOrTime(0), "2026-02-30", f"'2026-02-30' is not a time: {NO_SUCH_DAY}"),
        (DurationOrTime(0), "2020-02-29 12:00", "'2020-02-29 12:00' has passed: it is 20"),
        (Duration(0), "tomorrow", "'tomorrow' is not a duration"),
    ],
)
def test_a_value_that_cannot_be_used_is_named(kind: click.ParamType, given: str, why: str) -> None:
    with pytest.raises(click.BadParameter, match=r".") as caught:
        kind.convert(given, None, None)
    assert why in str(caught.value.message)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "at"),
    [
        ("today", "2026-12-31 00:00+00:00"),
        ("tomorrow", "2027-01-01 00:00+00:00"),
        ("Tomorrow 9:00", "2027-01-01 09:00+00:00"),
        ("2026-12-24", "2026-12-24 00:00+00:00"),
        ("2026-12-24 18:00", "2026-12-24 18:00+00:00"),
        ("2026-12-24T18:00:05Z", "2026-12-24 18:00:05+00:00"),
        ("2026-12-24 18:00 +0100", "2026-12-24 17:00+00:00"),
        (" 2026-12-24\N{NO-BREAK SPACE}18:00 UTC", "2026-12-24 18:00+00:00"),
        ("2026-12-24 18:00:05.120 UTC", "2026-12-24 18:00:05.120Z"),  # a worker's log
        ('"2026-12-24T18:00:05.120999Z",', "2026-12-24 18:00:05.120Z"),  # a node's log
        ("24 December 18:00 UTC.", "2026-12-24 18:00Z"),  # raftq why
        ("2026-12-24 19:00:05 CET", "2026-12-24 18:00:05Z"),  # the dashboard
        ("2026-12-24 13:00:05 GMT\N{MINUS SIGN}5", "2026-12-24 18:00:05Z"),
        ("2026-12-24 23:30:05 GMT+5:30", "2026-12-24 18:00:05Z"),
        ("[2026-12-24 18:00:05,120]", "2026-12-24 18:00:05.120Z"),  # Python's logging
        ("2026-12-24 19:00:05.12+01", "2026-12-24 18:00:05.120Z"),  # psql
        ("2026-12-24 19:00:05.123456789 +0100 CET", "2026-12-24 18:00:05.123Z"),  # Go
        ("2026/12/24 18:00:05", "2026-12-24 18:00:05Z"),
        ("[24/Dec/2026:19:00:05 +0100]", "2026-12-24 18:00:05Z"),  # nginx
        ("Thu Dec 24 18:00:05 UTC 2026", "2026-12-24 18:00:05Z"),  # date
        ("Thu Dec  3 12:00:05 AM PST 2026", "2026-12-03 08:00:05Z"),
        ("Thu Dec 24 19:00:05 2026 +0100", "2026-12-24 18:00:05Z"),  # git
        ("Thu, 24 Dec 2026 18:00:05 GMT", "2026-12-24 18:00:05Z"),  # HTTP
        ("Thu 2026-12-24 18:00:05 UTC", "2026-12-24 18:00:05Z"),  # systemctl
        ("Mar 24 18:00:05", "2026-03-24 18:00:05Z"),  # journalctl
        ("Jan 2", "2027-01-02 00:00Z"),
        ("Thu Dec 24 2026 19:00:05 GMT+0100 (Central European Standard Time)", "2026-12-24 18:00:05Z"),  # JavaScript
        ("December 24th, 2026 at 6pm", "2026-12-24 18:00Z"),
        ("2026-12-24 19:00 Europe/Berlin", "2026-12-24 18:00Z"),
        ("2026-07-24 14:00 america/new_york", "2026-07-24 18:00Z"),
        ("today 0:10 Europe/Berlin", "2026-12-31 23:10Z"),
        ("20261224T180005Z", "2026-12-24 18:00:05Z"),
        ("@1798135205", "2026-12-24 18:00:05Z"),
        ("@1798135205120", "2026-12-24 18:00:05.120Z"),
    ],
)
def test_a_time_is_in_utc_unless_it_names_its_offset(text: str, at: str) -> None:
    now = datetime(2027, 1, 1, 0, 30, tzinfo=timezone(timedelta(hours=1)))
    assert getattr(parse_time(text, now), "at", None) == datetime.fromisoformat(at)


@pytest.mark.parametrize("text", ["14:00", "today 0:00", "2026-01-01", "2h", "90 min ago", "yesterday 23:59", "now"])
def test_a_time_that_has_passed(text: str) -> None:
    assert datetime.now(UTC) - timedelta(days=1000) < PastTime().convert(text, None, None) <= datetime.now(UTC)


@pytest.mark.parametrize(
    ("text", "utc"), [("7:00Z", "07:00"), ("07:00 UTC", "07:00"), ("0:30+14:00", "10:30"), ("23:30-12:00", "11:30")]
)
def test_a_time_of_day_with_an_offset_is_in_the_last_24_hours(text: str, utc: str) -> None:
    before = datetime.now(UTC)
    assert before - timedelta(days=1) < PastTime().convert(text, None, None) <= datetime.now(UTC)
    assert f"{PeriodEnd().convert(text, None, None):%H:%M %Z}" == f"{utc} UTC"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("15.30", "write 15:30 or 15.30s"),
        ("9.05", "write 9:05 or 9.05s"),
        ("20261224", "write 20261224s for seconds"),
        ("1798135205", "write @1798135205 for a Unix time"),
        ("1798135205.5", "write @1798135205.5 for a Unix time"),
        ("2026-12-24 18:00 XYZ", "the zone XYZ is unknown or ambiguous"),
        ("2026-12-24 18:00 Europe/Bonn", "its zone is unknown"),
        ("18:00 Europe/Berlin", "needs a date"),
        ("2025-10-26 2:30 Europe/Berlin", "when the clocks change"),
        ("2025-03-30 2:30 Europe/Berlin", "when the clocks change"),
        ("13:00 pm", "the hour must be in 1..12"),
        ("Monday 14:00", "or a time, as"),
        ("01/02/2026", "or a time, as"),
    ],
)
def test_text_that_could_mean_several_times_is_refused(text: str, advice: str) -> None:
    with pytest.raises(click.BadParameter, match=advice):
        PastTime().convert(text, None, None)


@pytest.mark.parametrize(
    ("text", "seconds"), [("1.5", 1.5), ("90.25", 90.25), ("15.30s", 15.3), ("1.50h", 5400), ("2h AGO ", 7200)]
)
def test_other_numbers_are_durations(text: str, seconds: float) -> None:
    assert PastTime(keeps_duration=True).convert(text, None, None) == timedelta(seconds=seconds)


def test_a_future_date_without_a_year_may_be_in_the_next_year() -> None:
    parsed = parse_time("24 March 9:00", datetime(2026, 12, 31, tzinfo=UTC), is_future=True)
    assert getattr(parsed, "at", None) == datetime(2027, 3, 24, 9, tzinfo=UTC)


def test_a_duration_may_be_given_by_the_time_when_it_ends() -> None:
    assert 0 < DurationOrTime(0).convert("tomorrow", None, None) <= 86_400
    again = f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%d %H:%M:%SZ}"  # as `raftq messages show` prints it
    assert 0 < DurationOrTime(0).convert(again, None, None) <= 3600


@pytest.mark.parametrize("kind", [FILE, FOLDER])
def test_a_path_may_begin_with_the_home_folder(
    kind: click.ParamType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert kind.convert("~/new", None, None) == tmp_path / "new"


def _options(command: click.Command) -> list[click.Parameter]:
    members = command.commands.values() if isinstance(command, click.Group) else ()
    return [*command.params, *(option for member in members for option in _options(member))]


@pytest.mark.sweep
@pytest.mark.parametrize("name", COMMANDS)
def test_all_commands_use_the_same_types(name: str) -> None:
    command = raftq.get_command(click.Context(raftq), name)
    assert command is not None
    for option in _options(command):
        assert type(option.type) is not click.Path, option
        assert type(option.type) is not click.FloatRange, option


def test_help_names_the_kind_of_value() -> None:
    assert "--delay DURATION|TIME" in CliRunner().invoke(raftq, ["enqueue", "--help"]).output


@pytest.mark.parametrize(
    ("now", "start", "given", "end"),
    [
        ("10 14:05", "10 14:00", "14:10", "10 14:10"),
        ("10 14:05", None, "14:10", "10 14:10"),
        ("10 14:05", None, "9:00", "10 09:00"),
        ("10 14:05", "07 14:00", "14:10:30", "10 14:10:30.999"),
        ("10 14:05", "10 14:00", "2026-12-10 14:00:00Z", "10 14:00:00.999"),
        ("10 14:05", "10 14:00", "14:00:00.250", "10 14:00:00.250"),
        ("10 00:30", "09 23:00", "23:50", "09 23:50"),
        ("10 00:30", "09 23:00", "0:10", "10 00:10"),
        ("10 23:58", "10 23:53", "0:03", "11 00:03"),
        ("10 15:00", "10 14:00", "13:00", "10 13:00"),
        ("10 14:05", "10 14:00", "2026-12-11 8:00", "11 08:00"),
    ],
)
def test_the_end_of_a_period_may_be_ahead(now: str, start: str | None, given: str, end: str) -> None:
    def at(text: str) -> datetime:
        return datetime.fromisoformat(f"2026-12-{text}Z")

    assert resolve_period_end(
        PeriodEnd().convert(given, None, None), None if start is None else at(start), at(now)
    ) == at(end)


def test_the_help_names_the_value_of_each_option() -> None:
    def metavars(command: click.Command) -> set[str]:
        context = click.Context(command)
        found = {option.make_metavar(context) for option in command.params if isinstance(option, click.Option)}
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                found |= metavars(command.get_command(context, name) or click.Command(name))
        return found

    assert not metavars(raftq) & {"A", "AN", "THE", "INTEGER RANGE", "FLOAT RANGE"}
