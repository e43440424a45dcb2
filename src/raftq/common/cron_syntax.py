"""Validates cron expressions and time zones. Nodes, `raftq apply` and `Worker.schedule` share these rules."""

import re
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # An installation of only the client lacks cronsim. zoneinfo is imported lazily to save memory.
    from cronsim import CronSim

#: Maximum length of a cron expression.
CHARACTERS_MAX = 200
_FIELDS = "minute, hour, day of month, month and day of week"
#: Name of each cron field as cronsim's errors spell it -> the values that the field accepts.
_VALUES = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day-of-month": "a day that the month has, or L",
    "month": "1 to 12, or JAN to DEC",
    "day-of-week": "0 to 7, or MON to SUN",
}
#: Largest step (the n in */n) for each cron field, which is the field's number of values. With a larger step, cronsim
#: uses only the field's first value: */90 in the minute field would mean every hour, not every 90 minutes.
_STEPS_MAX = (60, 24, 31, 12, 7)
#: Unicode dashes that word processors substitute for "-". They are accepted as hyphens.
_DASHES = re.compile(r"[\u2010-\u2015\u2212]")
#: Shorthand names for cron expressions, as in Debian's cron.
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def normalize(cron: str) -> str:
    """Validate new times, which may be an alias such as @daily, and return them as five fields. Raises ValueError.

    The log stores only the five fields, so the state machine needs no aliases.
    """
    expression = check_values(cron)
    for days in expression.split()[-1].split(","):
        if re.fullmatch(r"\w+/\d+", days):  # cronsim reads FRI/2 as FRI-SUN/2
            raise ValueError(
                f"{cron!r} has a step after a single weekday. {days} would count days until Sunday, not weeks: list "
                "the days, as in FRI,SUN. For every second week, give an interval instead of cron"
            )
    return expression


def check_values(cron: str) -> str:
    """Like `normalize`, but accept a step after a single weekday, which a stored schedule may have."""
    expression = standard_form(cron)
    parse(expression, datetime.now(UTC))
    for field, step_max in zip(expression.split(), _STEPS_MAX, strict=True):
        for step in re.findall(r"/(\d+)", field):
            if int(step) > step_max:
                why = f"{cron!r} has the step {step} in a field of {step_max} values"
                raise ValueError(f"{why}: for a longer time, give an interval instead of cron")
    return expression


def standard_form(cron: str) -> str:
    """Like `normalize`, but without the checks of the fields' values, which need cronsim."""
    if (name := cron.strip().lower()).startswith("@"):
        if name == "@reboot":
            raise ValueError(
                "'@reboot' is not supported, because a cluster keeps running when its nodes restart: give @daily, or "
                "five fields"
            )
        if name not in _ALIASES:
            raise ValueError(f"{cron[:60]!r} is unknown: give {', '.join(_ALIASES)}, or five fields such as 30 2 * * *")
        return _ALIASES[name]
    if len(cron) > CHARACTERS_MAX or len(cron.split()) != 5:
        raise ValueError(
            f"{cron[:60]!r} must be five fields ({_FIELDS}) with spaces between, in at most {CHARACTERS_MAX} "
            "characters, or a name such as @daily"
        )
    expression = _DASHES.sub("-", cron.strip())
    # A range must not end before its start. Sunday is both 0 and 7, so use 7 unless the range also starts on Sunday.
    return re.sub(r"(?i)\b(?!(?:sun|0+)-)(\w+)-sun\b", r"\1-7", expression)


def parse(cron: str, after: datetime) -> CronSim:
    from cronsim import CronSim, CronSimError

    try:
        return CronSim(cron, after)
    except CronSimError as error:
        field = str(error).removeprefix("Bad ")
        values = _VALUES.get(field, "another one")
        raise ValueError(
            f"{cron!r} has a bad {field}: give {values}, in ranges that rise. The fields are {_FIELDS}"
        ) from None


@lru_cache(1024)
def load_zone(name: str) -> tzinfo:
    """Return a time zone of the IANA database. Raises ValueError."""
    if name == "UTC":
        return UTC  # cronsim is several times faster with datetime.UTC than with ZoneInfo("UTC").
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(f"there is no time zone {name[:60]!r}: give one such as Europe/Berlin, or UTC") from None


def check_zone(name: str) -> None:
    """Raise ValueError unless a new schedule may use this time zone."""
    if name == "localtime":
        raise ValueError("'localtime' may differ from node to node: give one such as Europe/Berlin, or UTC")
    load_zone(name)
