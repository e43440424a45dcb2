"""Checks of arguments before anything is sent: names, tokens, durations and lists. Errors say what to write instead."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import date, datetime, timedelta
from functools import lru_cache
from typing import Any, get_args

import msgspec

from raftq import units
from raftq.requests import NAME_PATTERN, When

_TOKEN = re.compile(r"rq_[0-9a-f]{12}_[A-Za-z0-9_-]{43}")
_NAME = re.compile(NAME_PATTERN)


@lru_cache(maxsize=1024)  # programs take a handle for each message
def queue_name(name: str) -> str:
    """Return the name of a queue, topic or schedule. Raises ValueError if it is invalid, and TypeError if it is not a
    string."""
    if not isinstance(name, str):
        raise TypeError(f"the name of a queue must be a string, not {name!r}")
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is not a valid name: use 1 to 128 of the characters A-Z a-z 0-9 . _ -")
    return name


def batch_name(batch: Any) -> str:
    """Return the name of a batch, which may be given as a `Batch`. Raises like `queue_name`."""
    return queue_name(getattr(batch, "name", batch))


def qualified_name(namespace: str | None, queue: str) -> str:
    """Return a name that is unique in all namespaces: `jobs` for the default one, `billing:jobs` for another. Raises
    ValueError."""
    prefix = "" if namespace is None or namespace == "default" else f"{queue_name(namespace)}:"
    return prefix + queue_name(queue)


def checked_token(text: str) -> str:
    """Return the token without surrounding blanks and quotes. Raises ValueError if it is invalid. The error does not
    show it."""
    if not isinstance(text, str):
        raise TypeError(f"a token must be a string, not {type(text).__name__}")
    token = units.strip_quotes(text)
    if not _TOKEN.fullmatch(token):
        raise ValueError("this is not a raftq token: one has the form rq_, 12 hex digits, _, and 43 more characters")
    return token


def check_seconds(**values: Any) -> None:
    """Raises TypeError for a duration that is not a number, and ValueError for one below 0. None is the default, and
    infinity means no limit."""
    for name, value in values.items():
        if value is None:
            continue
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise TypeError(f"{name} must be a number of seconds{_suggestion(name, value)}, not {value!r}")
        if not value >= 0:
            raise ValueError(f"{name} must be a number of seconds, 0 or more, not {value!r}")


def check_eta(eta: Any, delay_seconds: float | None) -> None:
    """Raises TypeError for anything but a datetime, and ValueError for one without a time zone, or next to a delay."""
    if not isinstance(eta, datetime):
        raise TypeError(f"eta must be a datetime, not {eta!r}: for a delay, use delay_seconds")
    if eta.utcoffset() is None:
        raise ValueError(f"eta has no time zone ({eta}): for local time, write eta=the_time.astimezone()")
    if delay_seconds is not None:
        raise ValueError("give either eta or delay_seconds, not both")


def check_when(when: Any) -> None:
    """Raises TypeError for a time, and ValueError for any other value that is not an outcome."""
    if when in get_args(When):
        return
    problem = f"when must be 'succeeded', 'failed' or 'always', not {when!r}"
    if isinstance(when, date | timedelta | int | float):
        raise TypeError(f"{problem}: to start at a time, pass eta to enqueue, or use delay_seconds")
    raise ValueError(problem)


def _suggestion(name: str, value: Any) -> str:
    if isinstance(value, timedelta):
        return f": write {name}={value.total_seconds():g}"
    try:
        return f": write {name}={units.seconds(value):g}" if isinstance(value, str) else ""
    except ValueError:
        return ""


def check_fields(fields: Mapping[str, Any]) -> None:
    """Call `check_seconds` for all fields of a request whose names end in `_seconds`."""
    check_seconds(**{name: value for name, value in fields.items() if name.endswith("_seconds")})


def check_list(name: str, value: Any, example: str) -> None:
    """Raises TypeError for a single item instead of a list."""
    if isinstance(value, str | bytes | Mapping | msgspec.Struct):
        raise TypeError(f"{name} must be a list: write {example}, not {str(value)[:60]!r}")


def check_attempts(retries: int | None, timeout_seconds: float | None) -> None:
    """Raises TypeError and ValueError."""
    check_count("retries", retries, 0)
    check_seconds(timeout_seconds=timeout_seconds)
    if timeout_seconds == 0:
        raise ValueError("timeout_seconds must be more than 0: leave it out for no limit")


def check_count(name: str, value: Any, minimum: int) -> None:
    """Raises TypeError and ValueError, unless the value is an integer of at least `minimum`, or None."""
    if value is not None and type(value) is not int:
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if value is not None and value < minimum:
        raise ValueError(f"{name} must be {minimum} or more, not {value}")
