"""Parses the dates and times that users type or paste: as raftq, its log and common tools print them.

A time without a zone is in UTC. Text that could mean two times, such as `01/02/2026` or `15.30`, is refused.
"""

import re
import time as system_time
from datetime import UTC, date, datetime, time, timedelta, timezone
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

_DAYS_FROM_TODAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
#: Zone -> its offset in hours. Names that several zones share, such as CST, BST and IST, are missing on purpose.
_ZONES: Final = {
    **dict.fromkeys(("z", "utc", "gmt", "wet"), 0),
    "west": 1,
    "cet": 1,
    "cest": 2,
    "eet": 2,
    "eest": 3,
    "msk": 3,
    "jst": 9,
    "kst": 9,
    "aest": 10,
    "aedt": 11,
    "edt": -4,
    "est": -5,
    "mdt": -6,
    "mst": -7,
    "pdt": -7,
    "pst": -8,
}
#: A date without a year may be this far in the unexpected direction before it means another year.
_YEAR_TOLERANCE: Final = timedelta(days=31)

#: Characters around a time that was copied from JSON, a log line or a sentence.
_SURROUNDING: Final = " \"'`[](),;.\u2018\u2019\u201c\u201d"
_MONTH: Final = "(?P<month>" + "|".join(f"{name}|{name[:3]}" for name in _MONTHS) + "|sept)"
_WEEKDAY: Final = r"(?:(?:mon|tues?|wed(?:nes)?|thu(?:rs)?|fri|sat(?:ur)?|sun)(?:day)?,? )?"
_DAY: Final = r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?"
_DATES: Final = (
    r"(?P<relative>yesterday|today|tomorrow)",
    rf"{_WEEKDAY}(?P<year>\d{{4}})[-/](?P<month>\d\d?)[-/](?P<day>\d\d?)",
    rf"{_WEEKDAY}{_DAY}[ /-]{_MONTH}(?:,?[ /-](?P<year>\d{{4}}))?",
    rf"{_WEEKDAY}{_MONTH} {_DAY}(?:,? (?P<year>\d{{4}}))?",
)
_CLOCK: Final = (
    r"(?P<hour>\d\d?)(?=:| ?[ap]m)(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r"(?: ?(?P<half>[ap]m))?"
    # `date` and git print the year after the time. Go and JavaScript print the zone's name after its offset.
    r"(?: ?(?P<zone>[a-z]{1,5}))?(?: (?P<late_year>\d{4}))?"
    r"(?: ?(?P<sign>[+-])(?P<offset_hours>\d\d?)(?::?(?P<offset_minutes>[0-5]\d))?(?: [a-z]{3,5}| \([^)]+)?)?"
)
_FORMS: Final = (*(rf"{day}(?:(?:,? |,? at |[t_:]){_CLOCK})?" for day in _DATES), _CLOCK)
#: The basic format of ISO 8601, such as 20261224T180000Z.
_BASIC: Final = re.compile(r"^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)(\d\d)")
#: A time before a zone such as Europe/Berlin, as systemd and schedules take it.
_REGION: Final = re.compile(r"(?P<time>.+) (?P<region>[a-z]+(?:/[a-z_-]+)+)")
#: A Unix time as `date` and journalctl take it. With 13 digits, it is in milliseconds, as in raftq's JSON.
_UNIX: Final = re.compile(r"@(?:(?P<ms>\d{13})|(?P<seconds>\d{9,10})(?:\.(?P<fraction>\d+))?)", re.ASCII)


class ParsedTime(NamedTuple):
    #: In UTC. If the text has no date, only the time of day has a meaning.
    at: datetime
    has_date: bool
    has_zone: bool
    #: Whether the text ends with whole seconds, and so stands for all of that second.
    names_second: bool


def parse_time(text: str, now: datetime, *, is_future: bool = False) -> ParsedTime | None:
    """Parse a date, a time of day, or both. Return None if the text is neither, and raise ValueError if it is invalid.

    A date without a time means 0:00. A date without a year is in the past, unless `is_future` is set.
    """
    plain = " ".join(text.lower().replace("\N{MINUS SIGN}", "-").split()).strip(_SURROUNDING)
    if unix := _UNIX.fullmatch(plain):
        ms = int(unix["ms"] or unix["seconds"] + _milliseconds(unix["fraction"]))
        at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)
        return ParsedTime(at, has_date=True, has_zone=True, names_second=not (unix["ms"] or unix["fraction"]))
    if in_region := _REGION.fullmatch(plain):
        return _in_region(text, in_region["time"], in_region["region"], now, is_future)
    plain = _BASIC.sub(r"\1-\2-\3t\4:\5:\6", plain)
    found = next((match for form in _FORMS if (match := re.fullmatch(form, plain, re.ASCII))), None)
    if found is None:
        return None
    fields = {name: value for name, value in found.groupdict().items() if value is not None}
    if "late_year" in fields and ("year" in fields or "month" not in fields):
        return None
    try:
        at = datetime.combine(_date(fields, now.astimezone(UTC).date(), is_future), _time_of_day(fields))
        at = at.astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"{text!r} is not a time: {error}") from error
    return ParsedTime(
        at,
        has_date="month" in fields or "relative" in fields,
        has_zone="zone" in fields or "sign" in fields,
        names_second="second" in fields and "fraction" not in fields,
    )


def _in_region(text: str, local_time: str, region: str, now: datetime, is_future: bool) -> ParsedTime | None:
    """Parse the local time of a region. Its offset depends on the date, and is not unique when the clocks change."""
    name = next((name for name in available_timezones() if name.lower() == region), None)
    if name is None:
        raise ValueError(f"{text!r} is not a time: its zone is unknown")
    zone = ZoneInfo(name)
    parsed = parse_time(local_time, now.astimezone(zone).replace(tzinfo=UTC), is_future=is_future)
    if parsed is None or parsed.has_zone:
        return None
    if not parsed.has_date:
        raise ValueError(f"{text!r} needs a date, on which the offset of {name} depends: begin with one, or `today`")
    at = parsed.at.replace(tzinfo=zone)
    if at.utcoffset() != at.replace(fold=1).utcoffset():
        raise ValueError(f"{text!r} is skipped or repeated when the clocks change: write its offset, such as +01:00")
    try:
        return parsed._replace(at=at.astimezone(UTC), has_zone=True)
    except OverflowError as error:
        raise ValueError(f"{text!r} is not a time: {error}") from error


def refuse_time_like_number(text: str) -> None:
    """Raise ValueError for a number that more probably means a time than a number of seconds before now."""
    number = text.strip()
    if clock := re.fullmatch(r"([01]?\d|2[0-4])\.([0-5]\d)", number):
        raise ValueError(f"{text!r} could be a time or a duration: write {clock[1]}:{clock[2]} or {number}s")
    if re.fullmatch(r"\d{8,}(\.\d+)?", number):
        unix = f"@{number} for a Unix time, " if _UNIX.fullmatch(f"@{number}") else ""
        raise ValueError(f"{text!r} could be a time or a duration: write {unix}{number}s for seconds")


def _milliseconds(fraction: str | None) -> str:
    """Return three digits. Further digits are cut off, as in the times that the cluster stores."""
    return f"{fraction or '':0<3}"[:3]


def _date(fields: dict[str, str], today: date, is_future: bool) -> date:
    if "month" not in fields:
        return today + timedelta(days=_DAYS_FROM_TODAY[fields.get("relative", "today")])
    name = fields["month"]
    day = int(fields["day"])
    month = int(name) if name.isdecimal() else [known[:3] for known in _MONTHS].index(name[:3]) + 1
    if year := fields.get("year", fields.get("late_year")):
        return date(int(year), month, day)
    if is_future:
        first = today - _YEAR_TOLERANCE
        return date(first.year + ((month, day) < (first.month, first.day)), month, day)
    last = today + _YEAR_TOLERANCE
    return date(last.year - ((month, day) > (last.month, last.day)), month, day)


def _time_of_day(fields: dict[str, str]) -> time:
    hour, minute, second = (int(fields.get(name, 0)) for name in ("hour", "minute", "second"))
    if "half" in fields:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm, the hour must be in 1..12")
        hour = hour % 12 + 12 * (fields["half"] == "pm")
    return time(hour, minute, second, int(_milliseconds(fields.get("fraction"))) * 1000, timezone(_offset(fields)))


def _offset(fields: dict[str, str]) -> timedelta:
    zone = fields.get("zone", "utc")
    if "sign" in fields:
        offset = timedelta(hours=int(fields["offset_hours"]), minutes=int(fields.get("offset_minutes", 0)))
        if _ZONES.get(zone) != 0 or offset >= timedelta(days=1):
            raise ValueError("write its offset from UTC like +01:00")
        return -offset if fields["sign"] == "-" else offset
    # `date` prints the name of this machine's zone, which is then not ambiguous.
    for name, seconds_west in zip(system_time.tzname, (system_time.timezone, system_time.altzone), strict=True):
        if name.lower() == zone and _ZONES.get(zone) != 0:
            return timedelta(seconds=-seconds_west)
    if zone not in _ZONES:
        raise ValueError(f"the zone {zone.upper()} is unknown or ambiguous: write its offset, such as +01:00")
    return timedelta(hours=_ZONES[zone])
