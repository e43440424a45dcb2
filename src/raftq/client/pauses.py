"""The exception `PauseQueue`, and the conversion of a `Retry-After` value to the length of a pause."""

import math
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from raftq.client.log import Log, RateLimitedLog
from raftq.common import units
from raftq.requests import WORKER_PAUSE_SECONDS_MAX

#: The length of a pause: seconds, a duration, an end time, or the text of a `Retry-After` header.
PauseLength = float | str | bytes | timedelta | datetime

#: Length of a pause whose value is missing or unreadable.
DEFAULT_SECONDS = 60.0
#: Length of the pause if the requested length is 0 or its end time is in the past. Without any pause, workers would at
#: once call the service that has just asked them to back off.
ELAPSED_SECONDS = 1.0
#: A longer pause, of more than 30 years, is probably a Unix time.
_UNIX_TIME_MIN = 1e9

_log = RateLimitedLog(Log("raftq.worker"))
_unpaused_group_warnings: set[tuple[str, str]] = set()
#: Maximum size of `_unpaused_group_warnings`.
_WARNINGS_MAX = 10_000


class PauseQueue(Exception):
    """Raise this in a handler to release its message and pause its queue for all workers. No failure is counted.

    Args:
        seconds: How long, at most an hour. A `Retry-After` header can be passed as it is, with seconds or with a
            date. 0 pauses for a second, and None or an unreadable value for a minute.
        group: Pause only the message's group. The queue needs `max_leased_per_group`. Without it, or without a group
            key, only this message is delayed, and a warning is logged once.

    Example::

        if response.status_code == 429:
            raise PauseQueue(response.headers.get("Retry-After"))
    """

    #: The length of the pause, after conversion. The default applies to a subclass that does not call `__init__`.
    seconds = DEFAULT_SECONDS
    #: The argument `group`. A subclass may use the name `group` for its own purposes.
    _only_group = False

    def __init__(self, seconds: PauseLength | None = None, *, group: bool = False) -> None:
        self.seconds = pause_length_seconds(seconds)
        self._only_group = bool(group)
        super().__init__(f"pause the {'group' if group else 'queue'} for {self.seconds:g} s")

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the exception as a plain `PauseQueue`.

        A handler in a child process sends its exception to the worker, where a subclass with other constructor
        arguments could not be unpickled.
        """
        return partial(PauseQueue, group=self._only_group), (self.seconds,)


def requested_pause_seconds(error: BaseException) -> float | None:
    """Return the length of the pause that a job's exception asks for, or None if the exception is a failure.

    An exception group, as from `asyncio.TaskGroup`, asks for its longest pause if it contains nothing but pauses.
    """
    if isinstance(error, BaseExceptionGroup):
        pauses = [requested_pause_seconds(inner) for inner in error.exceptions]
        return None if None in pauses else max(filter(None, pauses))
    return pause_length_seconds(error.seconds) if isinstance(error, PauseQueue) else None


def contains_pause(error: BaseException) -> bool:
    """Return whether a job's exception is a pause, or a group that has one, perhaps beside failures."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(contains_pause, error.exceptions))
    return isinstance(error, PauseQueue)


def asks_for_group_pause(error: BaseException) -> bool:
    """Return whether a job's exception asks for nothing but a pause of its message's group."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(asks_for_group_pause, error.exceptions))
    return isinstance(error, PauseQueue) and error._only_group


def pause_fields(
    queue: str, group: str | None, delay_seconds: float | None, pause_seconds: float | None, *, pause_group: bool
) -> dict[str, Any]:
    """Return the fields for the release of a message with the group key `group`. Raises ValueError."""
    fields = {"delay_seconds": delay_seconds, "pause_seconds": pause_seconds}
    if not pause_group:
        return fields
    if pause_seconds is None:
        raise ValueError("pause_group needs pause_seconds")
    if group:
        return {**fields, "pause_group": group}
    warn_of_unpaused_group(queue, "the message has no group key")
    return {"delay_seconds": max(delay_seconds or 0, pause_seconds)}


def warn_of_unpaused_group(queue: str, reason: str) -> None:
    """Log, once for each queue and reason, that a release has only delayed its messages."""
    if (queue, reason) not in _unpaused_group_warnings:
        if len(_unpaused_group_warnings) >= _WARNINGS_MAX:
            _unpaused_group_warnings.clear()
        _unpaused_group_warnings.add((queue, reason))
        _log.warning(f"cannot pause a group of {queue}, so only the message is delayed: {reason}")


def pause_length_seconds(value: PauseLength | None) -> float:
    """Convert the value to the length of a pause in seconds, within the allowed limits.

    Never raises for an invalid value. The value often comes from another server's `Retry-After` header, and an
    exception here would count as a failure of the message.
    """
    try:
        seconds = DEFAULT_SECONDS if value is None else _to_seconds(value)
    except TypeError, ValueError, OverflowError:
        seconds = math.nan
    if math.isnan(seconds):
        _log.warning(f"cannot read {value!r:.100} as the length of a pause: pausing for {DEFAULT_SECONDS:g} s")
        return DEFAULT_SECONDS
    if seconds > WORKER_PAUSE_SECONDS_MAX:
        text = f"a pause of {seconds:.0f} s is cut to {WORKER_PAUSE_SECONDS_MAX:g} s, the longest pause of a worker"
        if _UNIX_TIME_MIN <= seconds < math.inf:
            text += ". If the value is a Unix time in seconds, pass datetime.fromtimestamp(value, UTC) instead"
        _log.warning(text)
    return ELAPSED_SECONDS if seconds < 0.001 else min(seconds, WORKER_PAUSE_SECONDS_MAX)


def _to_seconds(value: PauseLength) -> float:
    if isinstance(value, bytes):
        value = value.decode()
    if isinstance(value, str):
        for parse in (float, units.seconds):
            with suppress(ValueError):
                return float(parse(value))
        from email.utils import parsedate_to_datetime  # slow to import

        value = parsedate_to_datetime(value)
        value = value if value.tzinfo else value.replace(tzinfo=UTC)  # HTTP dates are in UTC, even without a zone
    if isinstance(value, datetime):
        return value.timestamp() - datetime.now(UTC).timestamp()
    return value.total_seconds() if isinstance(value, timedelta) else float(value)
