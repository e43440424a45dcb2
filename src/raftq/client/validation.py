"""Validates arguments before a request is sent: names, tokens, durations and lists.

Each error says what to write instead.
"""

import math
import re
import time
from collections.abc import AsyncIterable, Iterable, Mapping
from datetime import date, datetime, timedelta
from functools import lru_cache
from typing import Any, cast, get_args

import msgspec

from raftq.common import units
from raftq.requests import NAME_PATTERN, When

_TOKEN = re.compile(r"rq_[0-9a-f]{12}_[A-Za-z0-9_-]{43}")
_NAME = re.compile(NAME_PATTERN)


@lru_cache(maxsize=1024)  # cached, because programs often call `client.queue(name)` for each message
def queue_name(name: str) -> str:
    """Validate the name of a queue, topic or schedule, and return it.

    Raises ValueError if it is invalid, and TypeError if it is not a string.
    """
    if not isinstance(name, str):
        raise TypeError(f"the name of a queue must be a string, not {name!r}")
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is not a valid name: use 1 to 128 of the characters A-Z a-z 0-9 . _ -")
    return name


def checked_namespace(name: str) -> str:
    """Return the name of a namespace. Raises ValueError if it is invalid."""
    try:
        return queue_name(name)
    except ValueError as error:
        raise ValueError(f"the namespace {error}") from None


def batch_name(batch: Any) -> str:
    """Return the validated name of a batch, given as a string or a `Batch`. Raises the same errors as `queue_name`."""
    return queue_name(getattr(batch, "name", batch))


def qualified_name(namespace: str | None, queue: str) -> str:
    """Return the queue name qualified with its namespace: `jobs` in the default namespace, `billing:jobs` in another.

    Raises ValueError for an invalid name.
    """
    prefix = "" if namespace is None or namespace == "default" else f"{queue_name(namespace)}:"
    return prefix + queue_name(queue)


class _SecretText(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "'...'"


def hidden[T](token: T) -> T:
    """Return an equal text whose repr hides it, or any other value as it is. msgspec cannot encode such a text.

    Sentry, for example, sends the repr of each variable in the frames of an error, also from within dicts and tuples.
    """
    return cast("T", _SecretText(token)) if isinstance(token, str) else token


def checked_token(text: str) -> str:
    """Return the token without surrounding whitespace and quotes.

    Raises ValueError if it is malformed. The error message never contains the token.
    """
    if not isinstance(text, str):
        raise TypeError(f"a token must be a string, not {type(text).__name__}")
    token = hidden(units.strip_quotes(text))
    if not _TOKEN.fullmatch(token):
        raise ValueError("this is not a raftq token: one has the form rq_, 12 hex digits, _, and 43 more characters")
    return token


def check_seconds(**values: Any) -> None:
    """Validate durations. Raises TypeError for a value that is not a number, and ValueError for a negative number.

    None (the default) and infinity (no limit) are valid.
    """
    for name, value in values.items():
        if value is None:
            continue
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise TypeError(f"{name} must be a number of seconds{_suggestion(name, value)}, not {value!r}")
        if not value >= 0:
            raise ValueError(f"{name} must be a number of seconds, 0 or more, not {value!r}")


def check_wait(wait_seconds: Any) -> None:
    """Like `check_seconds`, for a wait that does not accept None."""
    if wait_seconds is None:
        raise TypeError("wait_seconds must be a number of seconds, not None: pass math.inf to wait without a limit")
    check_seconds(wait_seconds=wait_seconds)


def check_eta(eta: Any, delay_seconds: float | None) -> None:
    """Raises TypeError if `eta` is not a datetime, and ValueError if it has no time zone or is combined
    with a delay.
    """
    if not isinstance(eta, datetime):
        raise TypeError(f"eta must be a datetime, not {eta!r}: for a delay, use delay_seconds")
    if eta.utcoffset() is None:
        raise ValueError(f"eta has no time zone ({eta}): for local time, write eta=the_time.astimezone()")
    if delay_seconds is not None:
        raise ValueError("give either eta or delay_seconds, not both")


def check_when(when: Any) -> None:
    """Validate the `when` of a follow-up message.

    Raises TypeError for a time or duration, and ValueError for any other value than `succeeded`, `failed` or `always`.
    """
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
    """Raises TypeError if a single item was passed where a list is expected."""
    if isinstance(value, str | bytes | Mapping | msgspec.Struct):
        raise TypeError(f"{name} must be a list: write {example}, not {str(value)[:60]!r}")


def check_message_id(value: Any) -> None:
    """Raises TypeError for anything but text, such as the object that `enqueue` returns."""
    if not isinstance(value, str | bytes):
        raise TypeError(f"the id of a message must be a string: write message.id, not {repr(value)[:60]}")


async def read_ids(ids: Iterable[str]) -> list[str]:
    """Return the message ids as a list. Raises TypeError.

    In an event loop, a query set of Django can be read only with `async for`.
    """
    check_list("ids", ids, "[message.id]")
    listed = [each async for each in ids] if isinstance(ids, AsyncIterable) else list(ids)
    for message_id in listed:
        check_message_id(message_id)
    return listed


def check_attempts(retries: int | None, timeout_seconds: float | None) -> None:
    """Validate a handler's `retries` and `timeout_seconds`. Raises TypeError or ValueError."""
    check_count("retries", retries, 0)
    check_seconds(timeout_seconds=timeout_seconds)
    if timeout_seconds == 0:
        raise ValueError("timeout_seconds must be more than 0: leave it out for no limit")


def check_circuit_breaker(seconds: float | None) -> None:
    """Validate a handler's `circuit_breaker_seconds`. Raises TypeError or ValueError."""
    check_seconds(circuit_breaker_seconds=seconds)
    if seconds == math.inf:
        raise ValueError(
            "circuit_breaker_seconds must be finite, or poison messages could be retried forever: "
            "give the longest outage that you expect, such as 3600"
        )


def check_count(name: str, value: Any, minimum: int) -> None:
    """Raises TypeError or ValueError unless the value is None or an integer of at least `minimum`."""
    if value is not None and type(value) is not int:
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if value is not None and value < minimum:
        raise ValueError(f"{name} must be {minimum} or more, not {value}")


def early_expiry(expires_seconds: float, delay_seconds: float | None, eta: datetime | None) -> str | None:
    """Return an explanation if the message would expire before it is due, or else None."""
    if eta is not None:
        delay_seconds = eta.timestamp() - time.time()
    if not delay_seconds or expires_seconds > delay_seconds:
        return None

    return (
        f"a message expires after {expires_seconds:g} s, but is due only after {delay_seconds:g} s, so it will "
        "never be delivered: expires_seconds counts from the enqueue, so add the delay to it"
    )
