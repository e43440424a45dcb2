"""Click parameter types: numbers, durations such as 5m, times, sizes such as 16MiB, and paths."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, time, timedelta
from pathlib import Path
from typing import Any

import click

from raftq.cli.common.times import ParsedTime, parse_time, refuse_time_like_number
from raftq.common import text_files, units

#: Added to an end that names a second, so that the period includes that second. The cluster stores milliseconds.
REST_OF_SECOND = timedelta(milliseconds=999)
_DAY = timedelta(days=1)


class Number(click.IntRange):
    """Click type for an integer."""

    #: Converts the option's text to an integer. Raises ValueError.
    parse: Callable[[Any], int] = staticmethod(units.integer)

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "NUMBER"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            return int(super().convert(self.parse(value), param, ctx))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Rate(click.FloatRange):
    """Click type for a rate in messages per second, which may have decimals."""

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "NUMBER"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            return float(super().convert(units.number(value), param, ctx))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Duration(click.FloatRange):
    """Click type for a duration: a number of seconds, or text like 30s, 5m or 7d."""

    name = "duration"

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "DURATION"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = units.seconds(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if self.min is not None and seconds < self.min:
            self.fail(f"{value} is too short: give {self.min:g} seconds or more", param, ctx)
        if self.max is not None and seconds > self.max:
            self.fail(f"{value} is too long: give {self.max:g} seconds or less", param, ctx)
        return float(super().convert(seconds, param, ctx))


class DurationOrTime(Duration):
    """Click type for a duration, or a future time such as tomorrow or 2026-12-24 18:00.

    Both become seconds from now.
    """

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "DURATION|TIME"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        now = datetime.now(UTC)
        try:
            timestamp = _future_time(value, now) if isinstance(value, str) else None
            seconds = units.seconds(value) if timestamp is None else (timestamp - now).total_seconds()
        except ValueError as error:
            self.fail(f"{error}; or a time, as tomorrow, 'tomorrow 9:00' or '2026-12-24 18:00' (UTC)", param, ctx)
        if timestamp is not None and seconds <= 0:
            self.fail(f"{value!r} has passed: it is {now:%Y-%m-%d %H:%M} UTC", param, ctx)
        return super().convert(seconds, param, ctx)


def _future_time(text: str, now: datetime) -> datetime | None:
    """Return the time that the text names, or None. `18:00` alone could be a duration, so it needs a date or a zone."""
    parsed = parse_time(text, now, is_future=True)
    if parsed is None or not (parsed.has_date or parsed.has_zone):
        return None
    return parsed.at if parsed.has_date else now + (parsed.at - now) % _DAY


class PastTime(click.DateTime):
    """Click type for a time in the past: 14:00, 14:00+01:00, yesterday 14:00, 2026-12-24, now, or a duration."""

    name = "time"

    def __init__(self, *, keeps_duration: bool = False) -> None:
        """With `keeps_duration`, a duration needs a unit, and becomes a timedelta, which is the same in each run."""
        super().__init__()
        self._keeps_duration = keeps_duration

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "TIME|DURATION"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, datetime | timedelta):
            return value
        now = datetime.now(UTC)
        try:
            if (parsed := parse_time(value, now)) is not None:
                return self._from_parsed(parsed, now)
            refuse_time_like_number(value)
            if self._keeps_duration and value.strip().isdecimal():
                raise ValueError(f"{value!r} could be a time or a duration: add a unit, as in 90s or 2h")
            duration = re.sub(r"\s+ago$", "", value.strip(), flags=re.IGNORECASE)
            seconds = 0 if duration.lower() == "now" else units.seconds(duration)
            timestamp = now - timedelta(seconds=seconds)
            return now - timestamp if self._keeps_duration else timestamp
        except (ValueError, OverflowError) as error:
            self.fail(
                f"{error}; or a time, as 14:00 (UTC), 14:00+01:00, 'yesterday 9:00' or '2026-12-24 18:00'", param, ctx
            )

    def _from_parsed(self, parsed: ParsedTime, now: datetime) -> datetime | time:
        return parsed.at if parsed.has_date else now - (now - parsed.at) % _DAY


class PeriodEnd(PastTime):
    """Click type for the end of a time period. An end that names a second includes all of that second.

    A bare time of day is returned without a date: `resolve_period_end` chooses the date.
    """

    def _from_parsed(self, parsed: ParsedTime, now: datetime) -> datetime | time:  # noqa: ARG002
        end = parsed.at + REST_OF_SECOND * parsed.names_second
        return end if parsed.has_date else end.timetz()


def resolve_period_end(end: datetime | time, start: datetime | None, now: datetime) -> datetime:
    """Return the end of a period as a datetime.

    A bare time of day means today, unless the period started within the last 24 hours. Then it means the first such
    time after the start, provided that this is today or at most 12 hours ahead.
    """
    if isinstance(end, datetime):
        return end
    day = timedelta(days=1)
    today = datetime.combine(now.astimezone(UTC), end)
    if start is None or start < now - day:
        return today
    if today - day >= start:
        return today - day
    return today + day if today < start and today + day <= now + day / 2 else today


def resolve_period(since: datetime | None, end: datetime | time | None) -> datetime | None:
    """Return the end of the period that --since and --until give. Raises UsageError if it is before the start."""
    until = None if end is None else resolve_period_end(end, since, datetime.now(UTC))
    if since is not None and until is not None and until < since:
        times = [f"{timestamp:%Y-%m-%d %H:%M:%SZ}" for timestamp in (until, since)]
        raise click.UsageError(f"--until ({times[0]}) is before --since ({times[1]}): swap them, or add the dates")
    return until


class Size(Number):
    """Click type for a size: a number of bytes, or text like 16MB or 16MiB."""

    name = "size"
    parse = staticmethod(units.size)

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002
        return "SIZE"


class _Path(click.Path):
    """Click type for a path that expands a leading ~, because shells do not expand it in --data=~/raftq."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "-" and not self.allow_dash:
            self.fail("- stands for standard input or output, which this command does not use: name a file", param, ctx)
        return super().convert(text_files.expand_path(value) if isinstance(value, str) else value, param, ctx)


PATH = _Path(path_type=Path)
FILE = _Path(path_type=Path, dir_okay=False)
FILE_OR_STREAM = _Path(path_type=Path, dir_okay=False, allow_dash=True)
EXISTING_FILE = _Path(path_type=Path, dir_okay=False, exists=True)
FOLDER = _Path(path_type=Path, file_okay=False)
